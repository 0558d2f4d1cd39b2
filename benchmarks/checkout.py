"""Runs the code of a checkout, whichever disttrain is installed, and names its version."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path

from dev.access import REPOSITORY

_ROOTS = ("operator", "trainer_image")


def build_environment(checkout: Path) -> dict[str, str]:
    """Return an environment in which Python imports disttrain from the checkout."""
    roots = [str(checkout / root) for root in ("", *_ROOTS)]
    path = os.pathsep.join(filter(None, [*roots, os.environ.get("PYTHONPATH")]))
    return {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


def name_version() -> str:
    """Return the short ID of HEAD, with a digest of any uncommitted changes to the product."""
    name = _run_git("rev-parse", "--short=8", "HEAD")
    new_files = _run_git("ls-files", "--others", "--exclude-standard", *_ROOTS).splitlines()
    changes = _run_git("diff", "HEAD", "--", *_ROOTS).encode()
    changes += b"".join((REPOSITORY / file).read_bytes() for file in new_files)
    return f"{name}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else name


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()
