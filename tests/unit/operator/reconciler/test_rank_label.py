"""The label of rank 0 and the selector of the scale subresource."""

from __future__ import annotations

from disttrain_contract import labels
from disttrain_operator.kube.kinds import JOBS, PODS
from support.harness.cluster_simulator import ClusterSimulator, delete_pod_fault


def list_labeled(sim: ClusterSimulator) -> list[str]:
    return [name for name, pod in sim.kube.named(PODS).items() if labels.RANK_ZERO in pod["metadata"]["labels"]]


async def test_healthy_job_has_the_label_without_an_update() -> None:
    sim = ClusterSimulator(template={"metadata": {"labels": {labels.RANK_ZERO: "true"}}})
    await sim.until(lambda sim: sim.finished)
    assert list_labeled(sim) == ["mnist-0"]
    assert not [write for write in sim.kube.writes if (write.verb, write.kind) == ("update", "pods")]
    assert sim.kube.named(JOBS)["mnist"]["status"]["selector"] == f"{labels.JOB}=mnist"


async def test_label_moves_to_the_standby_that_takes_over() -> None:
    sim = ClusterSimulator(workers=2, faults={5: delete_pod_fault(0)}, standby=1)
    await sim.until(lambda sim: sim.training.incarnation == 2 and "mnist-0" in sim.kube.named(PODS))
    assert sim.status.members == (2, 1) and list_labeled(sim) == ["mnist-2"]


async def test_wrong_labels_are_corrected() -> None:
    """The pods of version 0.6.0 have none."""
    sim = ClusterSimulator()
    await sim.until(lambda sim: sim.training.step > 1)
    sim.kube.change(PODS, "team", "mnist-0", lambda pod: pod["metadata"]["labels"].pop(labels.RANK_ZERO))
    sim.kube.change(PODS, "team", "mnist-1", lambda pod: pod["metadata"]["labels"].update({labels.RANK_ZERO: "true"}))
    await sim.round()
    assert list_labeled(sim) == ["mnist-0"] and sim.status.incarnation == 1
