"""The console scripts. pip installs them even without the extra `cli`, so this module imports no dependency."""

from __future__ import annotations

import gc
import sys

from disttrain.cli.exits import CliExitCode

_OBJECTS_PER_COLLECTION = 50_000
"""A command's imports create many objects and no garbage. With Python's default, it spends much of its time on them."""
_READING_COMMANDS = frozenset({"list", "get", "describe", "logs"})
"""These spend most of their time on imports. Others run for long, and should not import code in the middle of a job."""
_LAZY_IMPORTERS = ("disttrain", "kubernetes", "rich")
"""The packages whose imports have no effect that another module relies on."""


def main() -> None:
    """Run `disttrain` or `kubectl-disttrain`."""
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    if _READING_COMMANDS.intersection(sys.argv[1:2]):
        sys.set_lazy_imports_filter(lambda importer, *_: (importer or "").startswith(_LAZY_IMPORTERS))
        sys.set_lazy_imports("all")
    try:
        from disttrain.cli.main import run
    except ModuleNotFoundError as error:
        sys.exit(report_missing_package(error))
    code = run(sys.argv[1:])
    gc.freeze()  # The interpreter would otherwise search all objects several times while it exits.
    sys.exit(code)


def report_missing_package(error: ModuleNotFoundError) -> int:
    """Print how to install the dependencies of the CLI, and return the exit code."""
    print(f"error: the disttrain command needs the extra `cli`, but {error.name} is not installed", file=sys.stderr)
    print("  → repeat the installation with that extra, as in pip install 'PATH_OF_THE_WHEEL[cli]'", file=sys.stderr)
    return CliExitCode.REFUSED
