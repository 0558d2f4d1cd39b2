"""Chooses the time between checkpoints for a job that loses the steps since its last one at each failure.

Rank zero keeps a `FailureHistory` in the job's directory, and `CheckpointStore.is_due` passes it to `choose_interval`.
"""

from __future__ import annotations

import json
import math
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from disttrain_contract import paths

PRIOR_SECONDS = 4 * 3600.0
"""A job is treated as if it had trained this long before its start, with one failure."""
MIN_SECONDS = 10.0
MAX_SECONDS = 1800.0
MAX_SAVE_FRACTION = 0.1
"""The fraction of the time that training may wait for time-based checkpoints. Slow saves become less frequent."""
_HISTORY_FILE = Path(paths.LOGS, paths.SAVE_RECORDS, "interval.json")


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureHistory:
    """What a job has measured in all of its incarnations."""

    job_uid: str
    failures: int = 0
    """How often training has ended without a last save. A suspension or an eviction with notice does not count."""
    trained_seconds: float = 0.0
    save_seconds: float = 0.0
    """How long training waited for the last save, or 0 before the first one."""
    is_training: bool = False

    @property
    def seconds_between_failures(self) -> float:
        """The estimate of the mean time between failures."""
        return (PRIOR_SECONDS + self.trained_seconds) / (1 + self.failures)


def choose_interval(history: FailureHistory) -> float:
    """Return the seconds from the start of one save to the next that minimize the time for saves and repeated steps.

    This is the first-order optimum of Young (1974) and Daly (2006). `MAX_SAVE_FRACTION` overrides `MAX_SECONDS`.
    """
    optimum = math.sqrt(2 * history.save_seconds * history.seconds_between_failures)
    return max(min(optimum, MAX_SECONDS), MIN_SECONDS, history.save_seconds / MAX_SAVE_FRACTION)


def read_history(job_dir: Path, job_uid: str) -> FailureHistory:
    """Return the job's history, with one more failure if the process that wrote it has not ended its training."""
    with suppress(OSError, ValueError, TypeError):
        history = FailureHistory(**json.loads((job_dir / _HISTORY_FILE).read_text()))
        if history.job_uid == job_uid:
            return replace(history, failures=history.failures + history.is_training, is_training=False)
    return FailureHistory(job_uid=job_uid)


def write_history(job_dir: Path, history: FailureHistory) -> None:
    """Store the history. It only improves an estimate, so errors of the volume are ignored."""
    path = job_dir / _HISTORY_FILE
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".tmp").write_text(json.dumps(asdict(history)))
        path.with_suffix(".tmp").replace(path)
