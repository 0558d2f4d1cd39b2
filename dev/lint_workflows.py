"""Check the GitHub workflows with actionlint, and their shell scripts with ShellCheck (part of `make check`)."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from dev.cluster import prebuilt
from dev.cluster.command import ClusterError
from dev.cluster.paths import REPOSITORY, current_paths
from dev.cluster.versions import LINT_BUNDLE

WORKFLOWS = REPOSITORY / ".github" / "workflows"


def lint_workflows(files: Sequence[Path]) -> int:
    """Install the pinned tools if needed, print their findings and return actionlint's exit code."""
    programs = prebuilt.install(current_paths(), LINT_BUNDLE)
    # Without explicit paths, actionlint would use whatever is on PATH and silently skip what is not.
    command = [str(programs["actionlint"]), f"-shellcheck={programs['shellcheck']}", "-pyflakes=", *map(str, files)]
    return subprocess.run(command, cwd=REPOSITORY, check=False).returncode


def main() -> int:
    """Check all workflows of the repository."""
    if not prebuilt.is_supported():
        print("The workflows are not checked, because actionlint is pinned only for Linux on x86-64.")
        return 0
    try:
        return lint_workflows(sorted(WORKFLOWS.iterdir()))
    except ClusterError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    sys.exit(main())
