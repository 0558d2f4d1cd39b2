"""The record of a job with `resume: Never` about the saves of earlier jobs that were not moved. Does not import torch.

Saves outside the job's directory stay where they are, because other programs may use them. A script that passes one to
Trainer or Lightning as its own last checkpoint must nevertheless start from step 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain_contract import paths
from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_runtime.system.durable import replace_file

_RECORD = f"{paths.PREPARATION}/fresh-start.json"


def record_fresh_start(job_dir: Path, job_uid: str, saves: Iterable[Path]) -> None:
    """Record the times of these files and of those in these folders, besides the earlier ones. Raises OSError."""
    times = dict(_read(job_dir).get("saves", {}))
    for save in saves:
        with suppress(OSError):
            times |= {str(path): path.stat().st_mtime_ns for path in (save, *save.glob("*")) if path.is_file()}
    current = {name: time for name, time in times.items() if _is_unchanged(Path(name), time)}
    replace_file(job_dir / _RECORD, encode_versioned({"job_uid": job_uid, "saves": current}))


def has_started_fresh(job_dir: Path, job_uid: str) -> bool:
    """Return whether `record_fresh_start` has run for this job. Raises OSError."""
    return _read(job_dir).get("job_uid") == job_uid


def is_earlier_save(job_dir: Path, job_uid: str, checkpoint: Path) -> bool:
    """Return whether a file or a folder is still as an earlier job has saved it. Raises OSError."""
    record = _read(job_dir)
    if record.get("job_uid") != job_uid:
        return False
    root = checkpoint.resolve()
    files = {Path(name): time for name, time in record["saves"].items() if Path(name).is_relative_to(root)}
    return bool(files) and all(_is_unchanged(path, time) for path, time in files.items())


def _is_unchanged(path: Path, time: int) -> bool:
    with suppress(OSError):
        return path.stat().st_mtime_ns == time
    return False


def _read(job_dir: Path) -> dict[str, Any]:
    with suppress(FileNotFoundError, ValueError):
        return parse_versioned((job_dir / _RECORD).read_bytes())
    return {}
