"""Tests the timeout for terminating pods."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_operator.core.model import Pod
from disttrain_operator.timing.pod_timers import PodTimers
from support.snapshots import NOW, active, dead, done, later


@pytest.mark.parametrize("pod", [active(0), dead(0, 143), done(0)], ids=["silent", "failed", "succeeded"])
def test_overdue_terminating_pod_is_lost(pod: Pod) -> None:
    """If the kubelet hangs in an unmount, the pod's name must still become free."""
    terminating, timers = replace(pod, deleting=True, grace_seconds=5.0), PodTimers()
    timers.update([terminating], NOW)
    assert [p.lost for p in timers.update([terminating], later(35))] == [None] and timers.next_deadline is not None
    (lost,) = timers.update([terminating], later(36))
    assert lost.lost is not None and "mnist-0 was deleted" in lost.lost
    assert lost.node_at_fault and not terminating.node_at_fault, (
        "a pod that tolerates every taint could be scheduled there again"
    )
    assert lost.exited_seconds == (0.0 if pod.exit is None else 36.0)


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ((5, 6, 6, 6), "unhealthy"),
        ((5, 6, None, None), "unhealthy"),
        ((5, 6, 7, None), None),
        ((None, None, 1, 1), None),
    ],
    ids=["late-report", "restart", "trains-on", "marked-before-start"],
)
def test_device_fault_beside_which_a_pod_trains_is_dropped(steps: tuple[int | None, ...], expected: str | None) -> None:
    timers = PodTimers()
    for minute, step in enumerate(steps):
        (pod,) = timers.update([active(0, step=step, device_fault="unhealthy")], later(60 * minute))
    assert pod.device_fault == expected
