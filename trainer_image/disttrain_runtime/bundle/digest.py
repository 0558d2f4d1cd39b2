"""Identifies the build of the runtime, for the agent's reports.

Two builds can share a version number or an image tag, and one build has an image digest for each architecture.
"""

from __future__ import annotations

import hashlib
from pathlib import Path


def compute_runtime_digest(root: Path = Path(__file__).parents[2]) -> str:
    """Return a digest of the source files of the runtime's two packages, which are in `root`."""
    digest = hashlib.sha256()
    for package in ("disttrain_contract", "disttrain_runtime"):
        for file in sorted((root / package).rglob("[!.]*.py"), key=str):
            digest.update(file.read_bytes() + b"\0")
    return digest.hexdigest()[:16]
