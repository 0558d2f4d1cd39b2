"""Locates the files in which the instrumentation remembers things for later incarnations of the job."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from disttrain_contract import env, paths


def get_records_directory() -> Path:
    """Return the directory, which may not exist yet. Without a volume, it lasts only as long as the pod."""
    if job_directory := os.environ.get(env.JOB_DIR):
        return Path(job_directory, paths.LOGS, paths.SAVE_RECORDS)
    return Path(tempfile.gettempdir(), f"disttrain-{get_job_uid()}")


def replace_record(path: Path, text: str) -> None:
    """Write a file so that a kill leaves its old or its new contents. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_text(text)
    path.with_suffix(".tmp").replace(path)


def get_job_uid() -> str:
    """Return the UID of this process's job."""
    return os.environ.get(env.PREFIX + "JOB_UID", "")


def get_incarnation() -> int:
    """Return the incarnation of this process."""
    return int(os.environ.get(env.INCARNATION, "1"))


def get_rank() -> int:
    """Return the rank of this process."""
    return int(os.environ.get("RANK", "0"))
