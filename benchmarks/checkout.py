"""Runs the code of another commit in this Python environment."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("", "operator", "trainer_image"))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


@contextmanager
def check_out(commit: str) -> Iterator[Path]:
    """Extract the files of a commit into a temporary directory."""
    with tempfile.TemporaryDirectory() as directory:
        archive = subprocess.check_output(["git", "archive", commit], cwd=Path(__file__).parents[1])
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        yield Path(directory)
