"""What only time tells of a pod."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_operator.core.model import Pod
from disttrain_operator.kube.pod_timers import PodTimers
from support.snapshots import NOW, at_work, dead, done, later


@pytest.mark.parametrize("pod", [at_work(0), dead(0, 143), done(0)], ids=["silent", "ended", "ended well"])
def test_a_deleted_pod_that_does_not_go_is_lost_whether_or_not_its_container_has_ended(pod: Pod) -> None:
    """`kubectl delete pod`, and the kubelet hangs in an unmount: the name must become free."""
    going, sights = replace(pod, deleting=True, grace_seconds=5.0), PodTimers()
    sights.aged([going], NOW)
    assert [p.lost for p in sights.aged([going], later(35))] == [None] and sights.next is not None
    (lost,) = sights.aged([going], later(36))
    assert lost.lost is not None and "mnist-0 was deleted" in lost.lost
    assert lost.node_at_fault and not going.node_at_fault, "who tolerates every taint could be placed there again"
    assert lost.exited_seconds == (0.0 if pod.exit is None else 36.0)
