"""The console scripts. pip installs them even without the extra `cli`, so this module imports no dependency."""

from __future__ import annotations

import sys

from disttrain.cli.exits import CliExitCode


def main() -> None:
    """Run `disttrain` or `kubectl-disttrain`."""
    try:
        from disttrain.cli.main import run
    except ModuleNotFoundError as error:
        sys.exit(report_missing_package(error))
    sys.exit(run(sys.argv[1:]))


def report_missing_package(error: ModuleNotFoundError) -> int:
    """Print how to install the dependencies of the CLI, and return the exit code."""
    print(f"error: the disttrain command needs the extra `cli`, but {error.name} is not installed", file=sys.stderr)
    print("  → repeat the installation with that extra, as in pip install 'PATH_OF_THE_WHEEL[cli]'", file=sys.stderr)
    return CliExitCode.REFUSED
