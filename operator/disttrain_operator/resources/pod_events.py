"""Finds out why a scheduled pod has no sandbox. A failure to mount a volume is published only as an event."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from disttrain_operator.core.lifecycle.startup import FAILED_ATTACH, FAILED_MOUNT, FAILED_SANDBOX
from disttrain_operator.core.model import Pod
from disttrain_operator.core.pod_problems import classify_wait
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import EVENTS, Kind, Raw
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.parsing.observe_pod import MAX_MESSAGE

logger = logging.getLogger(__name__)

ListObjects = Callable[[Kind, str, dict[str, str]], AsyncIterator[Raw]]
ReadEvents = Callable[[str, str], Awaitable[list[Raw]]]
"""Returns the events of a pod, given its namespace and UID."""

READ_INTERVAL = timedelta(seconds=35)
"""A pod normally has its sandbox much sooner, so most jobs cost no request."""
_PROGRESS_REASONS = ("SuccessfulAttachVolume", "Pulling", "Pulled")
_SUMMARY = "Unable to attach or mount volumes"
"""Starts the kubelet's periodic message, which names no cause and also appears while a large volume is prepared."""


@dataclass(frozen=True, slots=True)
class SandboxFailure:
    """The latest failure of a pod, and for how long failures of its reason have occurred."""

    reason: str
    message: str
    seconds: float


@dataclass(slots=True)
class SandboxWatch:
    """Reads the events of one pod of a job at a time, because its pods usually wait for the same cause."""

    next_read: datetime | None = None
    _uid: str = ""
    _failure: SandboxFailure | None = None

    async def update(self, pods: Sequence[Pod], namespace: str, read: ReadEvents, now: datetime) -> tuple[Pod, ...]:
        """Return the pods, with the cause in `waiting` if it is known."""
        candidates = (p for p in pods if p.lacks_sandbox and not (p.foreign or p.deleting or p.exit or p.lost))
        pod = min(candidates, key=lambda p: p.index, default=None)
        if pod is None or pod.uid != self._uid:
            self._uid = pod.uid if pod is not None else ""
            self._failure = None
            self.next_read = now + READ_INTERVAL if pod is not None else None
        elif self.next_read is not None and self.next_read <= now:
            self._failure = find_failure(await read(namespace, pod.uid), now)
            self.next_read = now + READ_INTERVAL
        if (found := self._failure) is None:
            return tuple(pods)
        waiting = classify_wait(found.reason, found.message)
        return tuple(replace(p, waiting=waiting, waiting_seconds=found.seconds) if p is pod else p for p in pods)


async def read_pod_events(list_objects: ListObjects, namespace: str, uid: str) -> list[Raw]:
    """Return the events of a pod, or none if they cannot be read. The job must be reconciled without them too."""
    try:
        return [event async for event in list_objects(EVENTS, namespace, {"fieldSelector": f"regarding.uid={uid}"})]
    except ClusterError as error:
        logger.warning("cannot list events, so a volume that does not mount is not reported: %s", error)
        return []


def find_failure(events: Sequence[Raw], now: datetime) -> SandboxFailure | None:
    """Return the latest failure in a pod's events, unless the pod has made progress since."""
    reasons = (FAILED_MOUNT, FAILED_ATTACH, FAILED_SANDBOX, *_PROGRESS_REASONS)
    entries = [
        (last, reason in _PROGRESS_REASONS, first, reason, note)
        for event in events
        if (reason := raw.text(event, "reason") or "") in reasons
        and not (note := raw.text(event, "note") or "").startswith(_SUMMARY)
        and (first := parse_time(event.get("deprecatedFirstTimestamp") or event.get("eventTime")))
        and (last := parse_time(get_last_time(event)) or first)
    ]
    if not entries:
        return None
    last, is_progress, _, reason, note = max(entries)
    if is_progress:
        return None
    since = min(entry[2] for entry in entries if entry[3] == reason)
    since = max([since, *(entry[0] for entry in entries if entry[1])])  # Failures before any progress are over.
    # The kubelet repeats an event while the failure lasts. That a volume is in use elsewhere is reported only once.
    end = now if reason == FAILED_ATTACH else last
    return SandboxFailure(reason, note[:MAX_MESSAGE], (end - since).total_seconds())


def get_last_time(event: Raw) -> object:
    """Return the unparsed time at which an event last occurred."""
    return raw.obj(event, "series").get("lastObservedTime") or event.get("deprecatedLastTimestamp")
