"""The snapshots that agents store on the volume before they drop them. This module does not import torch."""

from __future__ import annotations

from pathlib import Path

STORED_PREFIX = "snapshot-"


def get_part_path(directory: Path, part: int) -> Path:
    """Return the file of a stored snapshot that has a part, with its label."""
    return directory / f"part{part:+d}"
