"""Detects that many jobs are starting at once, so that the reconciler can create their pods before anything else.

The API server limits how fast pods can be created. Until an agent connects, a job needs neither its Service, nor its
events, nor a status that says that it is waiting for workers. During a burst these writes are postponed.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from disttrain_operator.core.model import Status

BURST_JOBS, BURST_WINDOW = 5, timedelta(seconds=3)
"""A burst lasts as long as this many jobs have started within this time."""
RECHECK_INTERVAL = timedelta(seconds=2)
MAX_DELAY = timedelta(seconds=30)
"""How long after its start a job's writes may be postponed."""


class StartBurst:
    """The times at which the latest jobs started."""

    def __init__(self) -> None:
        self._starts: dict[str, datetime] = {}

    def record_start(self, uid: str, now: datetime) -> None:
        """Record that a job has been admitted or has created its first pods."""
        others = [start for start in self._starts.items() if start[0] != uid]
        self._starts = dict([*others, (uid, now)][-BURST_JOBS:])

    def may_postpone(self, status: Status, now: datetime) -> bool:
        """Return whether there is a burst, and the job is new and has nothing to report."""
        if len(self._starts) < BURST_JOBS or now - min(self._starts.values()) > BURST_WINDOW:
            return False
        is_recent = status.start_time is None or abs(now - status.start_time) < MAX_DELAY
        return is_recent and status.incarnation <= 1 and status.first_run is None and status.state in (None, "Starting")
