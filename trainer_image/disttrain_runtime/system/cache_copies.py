"""Deletes the volume's copies of the pods' caches.

Any process that lacks room for a save may do so at any time.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from disttrain_contract import env, paths


def delete_cache_copies(job_dir: Path) -> bool:
    """Delete the archives of `optional.caches`, and return whether there were any."""
    has_deleted = False
    with suppress(OSError):
        for path in list((job_dir / paths.CACHES).glob("*.zip")):
            with suppress(OSError), os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
                path.unlink()
                has_deleted = True
                file.truncate()  # A pod that has the file open would keep its blocks.
    return has_deleted


def has_copies(job_dir: Path) -> bool:
    """Return whether a job's directory has, or has had, anything for `delete_cache_copies`."""
    return (job_dir / paths.CACHES).exists()


def find_job_dir_with_copies(path: Path) -> Path | None:
    """Return this process's job directory if it has, or has had, copies on the same volume as a file."""
    with suppress(OSError, KeyError):
        job_dir = Path(os.environ[env.JOB_DIR])
        if has_copies(job_dir) and job_dir.stat().st_dev == path.resolve().parent.stat().st_dev:
            return job_dir
    return None


def free_room_for(path: Path) -> bool:
    """Delete the copies if they are on the volume of a file, and return whether that has freed anything."""
    job_dir = find_job_dir_with_copies(path)
    return job_dir is not None and delete_cache_copies(job_dir)
