"""Checks that the disk has space for the virtual environment. Runs before it exists, so it needs no packages."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

from dev.cluster import budget

REPOSITORY = Path(__file__).resolve().parents[1]


def describe_shortage(checkout: Path) -> str | None:
    """Return an error message if there is too little free space, otherwise None."""
    free = shutil.disk_usage(checkout).free // 1_000_000
    return budget.describe_shortage(
        free,
        budget.VENV_MEGABYTES,
        str(checkout / ".venv"),
        "move the checkout to a larger disk; `uv cache clean` may help",
    )


if __name__ == "__main__":
    sys.exit(f"error: {text}" if (text := describe_shortage(REPOSITORY)) else 0)
