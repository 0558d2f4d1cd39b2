"""Chooses the time between checkpoints for a job that sets no interval. The first one comes after a minute.

Rank zero keeps a `FailureHistory` in the job's directory, and `CheckpointStore.is_due` passes it to `choose_interval`.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.formats import encode_versioned, parse_versioned

logger = logging.getLogger(__name__)

PRIOR_SECONDS = 4 * 3600.0
PRIOR_FAILURES = 1 / 6
"""A job starts with an estimate of one failure a day, which has the weight of only four hours of its own history."""
MIN_SECONDS = 60.0
MAX_SECONDS = 1800.0
CHEAP_SAVE_FRACTION = 0.005
"""`MAX_SECONDS` applies only if training then waits for no more than this fraction of the time."""
MAX_SAVE_FRACTION = 0.1
"""The fraction of the time that training may wait for time-based checkpoints. Slow saves become less frequent."""
_HISTORY_FILE = Path(paths.LOGS, paths.SAVE_RECORDS, "interval.json")


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureHistory:
    """A job's measurements in all of its incarnations."""

    job_uid: str
    failures: int = 0
    """How often training has needed a checkpoint after a failure. A stop or a recovery from memory does not count."""
    trained_seconds: float = 0.0
    save_seconds: float = 0.0
    """How long training waited for the last save, or 0 before the first one."""
    is_training: bool = False

    @property
    def seconds_between_failures(self) -> float:
        """The estimate of the mean time between failures."""
        return (PRIOR_SECONDS + self.trained_seconds) / (PRIOR_FAILURES + self.failures)


def choose_interval(history: FailureHistory) -> float:
    """Return the seconds from the start of one save to the next that minimize the time for saves and repeated steps.

    This is the first-order optimum of Young (1974) and Daly (2006).
    """
    optimum = math.sqrt(2 * history.save_seconds * history.seconds_between_failures)
    longest = max(MAX_SECONDS, history.save_seconds / CHEAP_SAVE_FRACTION)
    return max(min(optimum, longest), MIN_SECONDS, history.save_seconds / MAX_SAVE_FRACTION)


def read_history(job_dir: Path, job_uid: str, *, has_lost_state: bool) -> FailureHistory:
    """Return the job's history for a process that starts to train.

    Args:
        job_dir: The job's directory.
        job_uid: The job.
        has_lost_state: Whether the job has restarted without state in memory. That is a failure, unless the history
            shows that training had ended. Without a volume, the history may have been lost with its pod.
    """
    with suppress(OSError, ValueError, TypeError):
        history = FailureHistory(**parse_versioned((job_dir / _HISTORY_FILE).read_text()))
        if history.job_uid == job_uid:
            return replace(history, failures=history.failures + (history.is_training and has_lost_state))
    return FailureHistory(job_uid=job_uid, failures=int(has_lost_state))


def write_history(job_dir: Path, history: FailureHistory) -> None:
    """Store the history. It only improves an estimate, so errors of the volume are ignored."""
    path = job_dir / _HISTORY_FILE
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".tmp").write_bytes(encode_versioned(asdict(history)))
        path.with_suffix(".tmp").replace(path)


class IntervalTuner:
    """Keeps the `history` of a job up to date. It does nothing without `job_dir`, or before `start`."""

    def __init__(self, job_dir: Path | None) -> None:
        self._job_dir = job_dir
        self.history: FailureHistory | None = None
        self._updated_at = 0.0
        self._logged_interval = MIN_SECONDS

    def start(self, job_uid: str, now: float, *, has_lost_state: bool) -> None:
        """Record that training starts at the monotonic time `now`. See `read_history`."""
        if self._job_dir is not None:
            self._updated_at = now
            self.history = read_history(self._job_dir, job_uid, has_lost_state=has_lost_state)
            self.update(now)
            self.write()

    def write(self) -> None:
        """Store the history on the volume."""
        if self._job_dir is not None and (history := self.history) is not None:
            write_history(self._job_dir, history)

    def update(self, now: float, save_seconds: float = 0.0, *, is_training: bool = True) -> bool:
        """Add the time trained and the duration of a new save, and return whether the job has a history."""
        if (history := self.history) is None:
            return False
        history = replace(
            history,
            trained_seconds=history.trained_seconds + now - self._updated_at,
            save_seconds=save_seconds or history.save_seconds,
            is_training=is_training,
        )
        self.history = history
        self._updated_at = now
        interval = choose_interval(history)
        if history.save_seconds and not math.isclose(interval, self._logged_interval, rel_tol=0.25):
            self._logged_interval = interval
            logger.info(
                "saving every %.0f s, because a save takes %.2f s and a failure that needs a checkpoint is expected "
                "every %.1f hours (%d so far)",
                interval,
                history.save_seconds,
                history.seconds_between_failures / 3600,
                history.failures,
            )
        return True
