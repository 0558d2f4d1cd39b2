"""What only time tells of a pod: for how long it runs, how long ago it ended, and that it should be gone by now.

By this process's own clock, from the moment in which it was seen: a node's clock may be another.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_operator.core.model import Pod
from disttrain_operator.core.timing import earliest

OVERDUE = timedelta(seconds=30)
"""A kubelet that lives removes a pod within seconds of its grace period. One that hangs in an unmount does not, though all containers have ended."""
MOMENT = timedelta(milliseconds=1)


@dataclass(slots=True)
class Sights:
    """Of one job's pods. All of it may be lost: then it begins anew."""

    _ended: dict[str, datetime] = field(default_factory=dict)
    _going: dict[str, datetime] = field(default_factory=dict)
    _running: dict[str, datetime] = field(default_factory=dict)
    next: datetime | None = None
    """When a pod will be overdue. No event will announce it."""

    def aged(self, pods: Sequence[Pod], now: datetime) -> tuple[Pod, ...]:
        """The pods as they are now."""
        self._ended = {p.uid: self._ended.get(p.uid, now) for p in pods if p.exit is not None}
        self._running = {p.uid: self._running.get(p.uid, now) for p in pods if p.running_seconds is not None}
        self._going = {p.uid: self._going.get(p.uid, now) for p in pods if p.deleting}
        due = {
            p.uid: self._going[p.uid] + timedelta(seconds=p.grace_seconds) + OVERDUE
            for p in pods
            if p.uid in self._going
        }
        self.next = earliest(*(at + MOMENT for at in due.values() if at >= now))
        aged = (self._aged(p, now) for p in pods)
        return tuple(_overdue(p) if due.get(p.uid, now) < now else p for p in aged)

    def _aged(self, pod: Pod, now: datetime) -> Pod:
        if (since := self._running.get(pod.uid)) is not None:
            pod = replace(pod, running_seconds=(now - since).total_seconds())
        ended = self._ended.get(pod.uid)
        return replace(pod, ended_seconds=(now - ended).total_seconds()) if ended is not None else pod


def _overdue(pod: Pod) -> Pod:
    sentence = f"pod {pod.name} was deleted, and its node {pod.node or '?'} does not say that it is gone"
    return replace(pod, lost=pod.lost or sentence, node_at_fault=True)
