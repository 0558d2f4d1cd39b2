"""Writes Kubernetes Events for `kubectl describe`, and logs them.

Events are best effort. One that cannot be written is only logged, because the conditions contain the same information.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable
from datetime import datetime

from disttrain_operator.core.actions import Event
from disttrain_operator.core.model import Job
from disttrain_operator.kube.errors import AlreadyExists, ClusterError
from disttrain_operator.kube.kinds import CORE_EVENTS, Api
from disttrain_operator.manifests.event import build_event
from disttrain_operator.timing.rate_limit import BURST, TokenBucket

logger = logging.getLogger(__name__)

MAX_ENTRIES = 4096
"""The limit on remembered warnings and on rate limiters, over all jobs."""


class Recorder:
    """Records each event once, with a rate limit per job. `reporter` is the name of the operator's pod."""

    def __init__(self, api: Api, reporter: str) -> None:
        self._api = api
        self._reporter = reporter
        self._recorded: OrderedDict[tuple[str, Event], None] = OrderedDict()
        self._limiters: OrderedDict[str, TokenBucket] = OrderedDict()
        """The rate limiters by job UID, least recently used first."""

    async def record_transition(self, job: Job, events: Iterable[Event], version: str, now: datetime) -> None:
        """Record the events of the status write that produced resourceVersion `version`."""
        for index, event in enumerate(deduplicate(events)):
            logger.log(logging.WARNING if event.warning else logging.INFO, "%s: %s", event.reason, event.message)
            await self._post(job, event, version, now, index)

    async def record_warning(self, job: Job, reason: str, message: str, now: datetime) -> None:
        """Record a warning that has no condition, unless this process has already recorded it for the job."""
        await self.record_once(job, Event(reason, message, warning=True), now)

    async def record_once(self, job: Job, event: Event, now: datetime) -> None:
        """Record an event that no status write has caused, unless this process has already recorded it for the job."""
        if (job.uid, event) in self._recorded:
            return
        self._recorded[job.uid, event] = None
        while len(self._recorded) > MAX_ENTRIES:
            self._recorded.popitem(last=False)
        logger.log(logging.WARNING if event.warning else logging.INFO, "%s: %s", event.reason, event.message)
        await self._post(job, event, f"generation {job.generation}", now)

    def _may_post(self, uid: str, now: datetime) -> bool:
        self._limiters[uid] = limiter = self._limiters.pop(uid, TokenBucket())
        while len(self._limiters) > MAX_ENTRIES:
            self._limiters.popitem(last=False)
        return limiter.try_acquire(now)

    async def _post(self, job: Job, event: Event, transition: str, now: datetime, index: int | None = None) -> None:
        if not self._may_post(job.uid, now):
            logger.debug("dropped an event because job %s has exceeded its burst of %d", job.name, BURST)
            return
        try:
            body = build_event(job, event, transition=transition, reporter=self._reporter, now=now, index=index)
            await self._api.create(CORE_EVENTS, body)
        except AlreadyExists:
            pass  # It was recorded before a crash.
        except ClusterError as error:
            logger.warning("cannot write event: %s", error)


def deduplicate(events: Iterable[Event]) -> list[Event]:
    """Merge events with the same reason and message, as two conditions can produce. A Warning takes precedence."""
    unique: dict[tuple[str, str], Event] = {}
    for event in events:
        known = unique.get((event.reason, event.message))
        unique[event.reason, event.message] = event if known is None or event.warning else known
    return list(unique.values())
