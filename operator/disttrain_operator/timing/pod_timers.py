"""Adds durations to a job's pods: how long each has been unable to start or running, and how long ago it exited.

It also marks a pod as lost if it is *overdue*: still terminating `DELETION_TIMEOUT` after the end of its grace period.
It drops a device's fault once the pod has trained on, because a device plugin may never withdraw such a report.
The reconciler measures these times on its own clock from the first observation, because a node's clock may differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_operator.core.lifecycle.startup import COUNTED_BY_ATTEMPT, continues_wait
from disttrain_operator.core.model import Pod
from disttrain_operator.core.pod_problems import PodWait
from disttrain_operator.core.timing import earliest

DELETION_TIMEOUT = timedelta(seconds=30)
"""How long after its grace period a terminating pod counts as lost.

A healthy kubelet removes it within seconds. One that hangs in an unmount does not, even if all containers have exited.
"""
_MAX_ATTEMPT_TIME = timedelta(minutes=3)
"""How much of the time between two failed attempts counts as waiting. The rest may have been a slow download."""
_REPORT_DELAY = timedelta(seconds=10)
"""How long after a device's fault the last step before it may still be reported."""
_EPSILON = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True)
class _Wait:
    """Since when a pod has been unable to start for one cause, and when its reason or message last changed."""

    node: str | None
    waiting: PodWait
    since: datetime
    changed: datetime


@dataclass(frozen=True, slots=True)
class _DeviceFault:
    """When a fault of a pod's device was first observed, and the pod's step once `_REPORT_DELAY` had passed."""

    message: str
    since: datetime
    step: int | None = None
    is_outlived: bool = False


@dataclass(slots=True)
class PodTimers:
    """When the state changes of one job's pods were first observed. The timers restart with the operator."""

    _exited_since: dict[str, datetime] = field(default_factory=dict)
    _deleting_since: dict[str, datetime] = field(default_factory=dict)
    _running_since: dict[str, datetime] = field(default_factory=dict)
    _waits: dict[str, _Wait] = field(default_factory=dict)
    _faults: dict[str, _DeviceFault] = field(default_factory=dict)
    next_deadline: datetime | None = None
    """When the next terminating pod becomes overdue. The job must be reconciled again then."""

    def update(self, pods: Sequence[Pod], now: datetime) -> tuple[Pod, ...]:
        """Return the pods with their durations set, and with overdue pods marked as lost."""
        self._exited_since = {p.uid: self._exited_since.get(p.uid, now) for p in pods if p.exit is not None}
        self._running_since = {
            p.uid: self._running_since.get(p.uid, now) for p in pods if p.running_seconds is not None
        }
        self._deleting_since = {p.uid: self._deleting_since.get(p.uid, now) for p in pods if p.deleting}
        self._waits = {p.uid: self._continue_wait(p, p.waiting, now) for p in pods if p.waiting is not None}
        self._faults = {p.uid: self._continue_fault(p, p.device_fault, now) for p in pods if p.device_fault}
        deadlines = {
            p.uid: self._deleting_since[p.uid] + timedelta(seconds=p.grace_seconds) + DELETION_TIMEOUT
            for p in pods
            if p.uid in self._deleting_since
        }
        self.next_deadline = earliest(*(at + _EPSILON for at in deadlines.values() if at >= now))
        timed = (self._set_durations(p, now) for p in pods)
        return tuple(_mark_lost(p) if deadlines.get(p.uid, now) < now else p for p in timed)

    def _continue_wait(self, pod: Pod, waiting: PodWait, now: datetime) -> _Wait:
        wait = self._waits.get(pod.uid)
        if wait is None or wait.node != pod.node or not continues_wait(wait.waiting, waiting):
            return _Wait(pod.node, waiting, now, now)
        if wait.waiting == waiting:
            return wait
        excess = now - wait.changed - _MAX_ATTEMPT_TIME if waiting.reason in COUNTED_BY_ATTEMPT else timedelta(0)
        return _Wait(pod.node, waiting, wait.since + max(excess, timedelta(0)), now)

    def _continue_fault(self, pod: Pod, message: str, now: datetime) -> _DeviceFault:
        fault = self._faults.get(pod.uid)
        if fault is None or fault.message != message:
            return _DeviceFault(message, now)
        step = pod.report.progress.step if pod.report is not None and pod.report.progress is not None else 0
        if fault.step is None:
            return replace(fault, step=step) if now - fault.since >= _REPORT_DELAY else fault
        return replace(fault, is_outlived=True) if step not in (0, fault.step) else fault

    def _set_durations(self, pod: Pod, now: datetime) -> Pod:
        if (fault := self._faults.get(pod.uid)) is not None and fault.is_outlived:
            pod = replace(pod, device_fault=None)
        if (wait := self._waits.get(pod.uid)) is not None:
            end = wait.changed if wait.waiting.reason in COUNTED_BY_ATTEMPT else now
            pod = replace(pod, waiting_seconds=(end - wait.since).total_seconds())
        if (since := self._running_since.get(pod.uid)) is not None:
            pod = replace(pod, running_seconds=(now - since).total_seconds())
        if (since := self._deleting_since.get(pod.uid)) is not None:
            pod = replace(pod, deleting_seconds=(now - since).total_seconds())
        exited = self._exited_since.get(pod.uid)
        return replace(pod, exited_seconds=(now - exited).total_seconds()) if exited is not None else pod


def _mark_lost(pod: Pod) -> Pod:
    message = f"pod {pod.name} was deleted, but node {pod.node or '?'} has not confirmed its termination"
    return replace(pod, lost=pod.lost or message, node_at_fault=True)
