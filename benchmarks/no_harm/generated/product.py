"""Copies the code of disttrain, and shortens the time limits in the copy.

`spec.recovery.hangTimeoutSeconds` would not do, because it also permits restarts that the defaults do not.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from benchmarks.checkout import compile_sources
from benchmarks.no_harm.generated.recipes import TIME_SCALE
from dev.access import REPOSITORY

CACHE = REPOSITORY / "build/no-harm"
ROOTS = ("operator", "trainer_image")
LIMITS = {
    "trainer_image/disttrain_runtime/agent/watchdog/detection.py": "WARNING_SECONDS, HANG_SECONDS, BUSY_SECONDS",
    "operator/disttrain_operator/core/diagnosis/findings.py": "LONG_PAUSE",
    "operator/disttrain_operator/parsing/observe_spec.py": "DEFAULT_EVERY_SECONDS",
}
"""The assignments to scale. Limits on starts and heartbeats stay, because imports and the scheduler are no faster."""


def ensure_product() -> Path:
    """Return a copy of the code of the working tree. Later runs of that version use it again."""
    folder = CACHE / name_version()
    if not folder.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as partial:
            export_product(Path(partial) / "product").rename(folder)
    return folder


def export_product(folder: Path) -> Path:
    """Write the code of the working tree into a new folder, and return that."""
    for root in ROOTS:
        shutil.copytree(REPOSITORY / root, folder / root, ignore=shutil.ignore_patterns("__pycache__"))
    for name, constants in LIMITS.items():
        (folder / name).write_text(scale_constants((folder / name).read_text(), constants))
    compile_sources(folder)
    return folder


def scale_constants(source: str, constants: str) -> str:
    """Multiply each value in the line `constants = ...` by `TIME_SCALE`."""

    def scale(match: re.Match[str]) -> str:
        return f"{constants} = " + ", ".join(f"{TIME_SCALE} * ({value})" for value in match[1].split(", "))

    scaled, count = re.subn(rf"^{constants} = ([^#\n]+)", scale, source, flags=re.MULTILINE)
    if count != 1:
        raise ValueError(f"Expected one assignment to {constants}, but found {count}. Update LIMITS in {__name__}.")
    return scaled


def name_version() -> str:
    """Return the short ID of HEAD, with a digest of any uncommitted changes to the product."""
    name = _run_git("rev-parse", "--short=8", "HEAD")
    new_files = _run_git("ls-files", "--others", "--exclude-standard", *ROOTS).splitlines()
    changes = _run_git("diff", "HEAD", "--", *ROOTS).encode()
    changes += b"".join((REPOSITORY / file).read_bytes() for file in new_files)
    return f"{name}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else name


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()
