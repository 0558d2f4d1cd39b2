"""Runs the code of a checkout, whichever disttrain is installed."""

from __future__ import annotations

import compileall
import os
from pathlib import Path


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("", "operator", "trainer_image"))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def compile_sources(checkout: Path) -> None:
    """Write the bytecode that an installed disttrain has, so that a timed start does not include its compilation."""
    for root in ("operator", "trainer_image"):
        compileall.compile_dir(checkout / root, quiet=1)
