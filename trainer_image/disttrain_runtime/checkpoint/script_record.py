"""The record of the script's own checkpoints of a training call that the runtime resumes by itself.

A restart of that call loads none of them. The script may still look at the newest ones before the call, and rank zero
rotates them and keeps the best. In a job without a volume, the other pods therefore need not download the older ones,
which they would not have had without the restart either. The record is deleted when the call has finished.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_runtime.system.durable import replace_file

SCRIPT_RECORD = "script-checkpoints.json"
"""The name of the record in the directory of the call."""
NEEDED_CHECKPOINTS = 2
"""The newest one may be incomplete in the bucket."""


def add_checkpoint(record: Path, job_uid: str, job_dir: Path, checkpoint: Path) -> None:
    """Record a file or folder that the script has just saved, if it is in `job_dir`. Errors are ignored."""
    with suppress(OSError, ValueError):
        name = str(checkpoint.resolve().relative_to(job_dir.resolve()))
        earlier = _decode(record.read_bytes(), job_uid) if record.exists() else {}
        saves = {path: saved for path, saved in earlier.items() if path != name and (job_dir / path).exists()}
        saves[name] = time.time_ns()
        replace_file(record, encode_versioned({job_uid: saves}))


def list_older_checkpoints(data: bytes, job_uid: str) -> dict[str, int]:
    """Return the checkpoints that only rank zero can need, each with the time in nanoseconds when it was complete."""
    return dict(list(_decode(data, job_uid).items())[:-NEEDED_CHECKPOINTS])


def _decode(data: bytes, job_uid: str) -> dict[str, int]:
    """Return the entries of this job. A later job may name any checkpoint of an earlier one."""
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        return {name: int(saved) for name, saved in parse_versioned(data)[job_uid].items()}
    return {}
