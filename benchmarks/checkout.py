"""Runs the code of a checkout, whichever disttrain is installed."""

from __future__ import annotations

import os
from pathlib import Path


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    path = os.pathsep.join(str(checkout / root) for root in ("", "operator", "trainer_image"))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
