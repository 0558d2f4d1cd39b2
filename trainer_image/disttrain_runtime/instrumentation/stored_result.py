"""Finds out whether a script whose last checkpoint has failed has saved its result itself. `observer` calls it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from disttrain_contract import paths
from disttrain_runtime.instrumentation.files.journal import is_log_or_cache, is_state

_OWN_FOLDERS = frozenset({paths.CHECKPOINTS, paths.LOGS, paths.TENSORBOARD, paths.TRANSFERS, paths.PACKAGES})
_TIME_RESOLUTION_SECONDS = 0.02
"""The kernel gives a file the time of its last tick."""


def has_state_since(job_dir: str, seconds: float) -> bool:
    """Return whether the script has a file that may hold tensors, written after a time in seconds since the epoch."""
    for folder, subfolders, names in os.walk(job_dir):
        if folder == job_dir:
            subfolders[:] = set(subfolders) - _OWN_FOLDERS
        for path in (Path(folder, name) for name in names):
            with suppress(OSError):
                status = path.stat()
                is_new = status.st_size > 0 and status.st_mtime >= seconds - _TIME_RESOLUTION_SECONDS
                if is_new and is_state(str(path)) and not is_log_or_cache(str(path.relative_to(job_dir))):
                    return True
    return False
