"""Runs the code of a checkout, whichever disttrain is installed."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from dev.access import REPOSITORY


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("", "operator", "trainer_image"))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def export_commit(commit: str, folder: Path) -> Path:
    """Write the files of a commit into a new folder, and return that folder."""
    archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        raise SystemExit(f"The commit {commit} is not in this repository. Fetch the whole history.")
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
