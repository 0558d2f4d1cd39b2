"""Tests a pod whose sandbox cannot be created. The kubelet retries, and the pod's status shows no reason."""

from __future__ import annotations

from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.kube.kinds import PODS, Raw
from support.harness.cluster_simulator import ClusterSimulator
from support.raw_objects import waiting


class NoSandbox(ClusterSimulator):
    """Leaves the pod of worker 1 in ContainerCreating while `broken` is set."""

    broken = True

    def _kubelet(self, name: str, pod: Raw) -> None:
        if name != "mnist-1" or not self.broken or "deletionTimestamp" in pod["metadata"]:
            super()._kubelet(name, pod)
        elif "containerStatuses" not in pod["status"]:
            stuck = {
                "conditions": [
                    {"type": "PodScheduled", "status": "True"},
                    {"type": "PodReadyToStartContainers", "status": "False"},
                ],
                "containerStatuses": [{"name": "trainer", "ready": False, "state": waiting("ContainerCreating")}],
            }
            self.kube.change(PODS, "team", name, lambda found: found["status"].update(stuck))


async def test_training_starts_once_sandbox_is_created() -> None:
    sim = NoSandbox()
    for _ in range(30):
        await sim.round()
    ready = find(sim.status.conditions, ConditionType.WORKERS_READY)
    assert ready is not None and (ready.status, ready.message) == ("False", "2 of 3 workers are connected")
    assert sim.training.step == 0
    sim.broken = False
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.status.incarnation == 1


async def test_startup_deadline_ends_the_wait() -> None:
    sim = NoSandbox(startupDeadlineSeconds=60)
    await sim.until(lambda w: w.finished, rounds=70)
    failed = find(sim.status.conditions, ConditionType.FAILED)
    assert failed is not None and failed.reason == "StartupDeadlineExceeded"
    assert "2 of 3 workers are connected" in failed.message
