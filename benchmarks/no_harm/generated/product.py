"""Names the version of disttrain, and copies its code so that an edit during a long run cannot change the verdicts."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from benchmarks.checkout import compile_sources
from dev.access import REPOSITORY

CACHE = REPOSITORY / "build/no-harm"
ROOTS = ("operator", "trainer_image")


def ensure_product() -> Path:
    """Return a copy of the code of the working tree. Later runs of that version use it again."""
    folder = CACHE / name_version()
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as partial:
            copy = Path(partial) / "product"
            for root in ROOTS:
                shutil.copytree(REPOSITORY / root, copy / root, ignore=shutil.ignore_patterns("__pycache__"))
            compile_sources(copy)
            copy.rename(folder)
    return folder


def name_version() -> str:
    """Return the short ID of HEAD, with a digest of any uncommitted changes to the product."""
    name = _run_git("rev-parse", "--short=8", "HEAD")
    new_files = _run_git("ls-files", "--others", "--exclude-standard", *ROOTS).splitlines()
    changes = _run_git("diff", "HEAD", "--", *ROOTS).encode()
    changes += b"".join((REPOSITORY / file).read_bytes() for file in new_files)
    return f"{name}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else name


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()
