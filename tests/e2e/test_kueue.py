"""A job of high priority preempts a Hugging Face Trainer job through the real Kueue controller."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.access import environment, image
from dev.cluster import addresses, network
from dev.cluster.paths import current_paths
from support.harness.cluster import Cluster, Job, job
from support.harness.kueue import make, make_queue, run_kueue

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(2400)]  # The first run compiles Kueue.

SCRIPTS = Path(__file__).parents[1] / "support" / "scripts"
STEPS = 120


@pytest.fixture
def queue(cluster: Cluster, tmp_path: Path) -> Iterator[str]:
    """A queue with room for two pods, and a priority class of the same name."""
    if cluster.kubeconfig != current_paths().kubeconfig:
        pytest.skip("only the API server of the local cluster can reach webhooks on this machine")
    name = cluster.namespace
    prefix = network.inside(addresses.CONTROL_PLANE_NAMESPACE)
    with run_kueue(cluster.kubeconfig, tmp_path, cluster.namespace, prefix=prefix):
        cluster.apply(*make_queue(name, cluster.namespace, 2), make("WorkloadPriorityClass", name, value=100))
        yield name
        # Kueue must still run to remove its finalizers.
        cluster.kubectl("delete", "dtj,workloads,localqueues", "--all", timeout=120)
        cluster.kubectl("delete", "clusterqueue,resourceflavor,workloadpriorityclass", name, timeout=120)


def read_digests(train: Job) -> set[str]:
    train.wait("Succeeded", timeout=400)
    return {digest for worker in (0, 1) for digest in re.findall(r"digest=(\w+)", train.wait_logs(worker, "digest="))}


def test_preempted_trainer_job_ends_with_the_same_weights(cluster: Cluster, queue: str) -> None:
    files = {name: (SCRIPTS / name).read_text() for name in ("hf_trainer.py", "with_fault.py")}
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files})
    # The script saves only at its end, so the checkpoint from which it resumes is due to the preemption.
    script = [
        "/code/hf_trainer.py",
        f"--steps={STEPS}",
        f"--save-steps={STEPS}",
        "--output-dir=$(DISTTRAIN_JOB_DIR)/out",
    ]
    spec = {
        "image": image("stock", environment()),
        "workers": 2,
        "queueName": queue,
        "checkpoint": {"volume": {"size": "256Mi"}},
        "volumes": [{"name": "code", "configMap": {"name": "code"}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
    slowed = ["python", "/code/with_fault.py", "none", "0", "0", *script]
    cluster.apply(job("low", command=slowed, env=[{"name": "STEP_SECONDS", "value": "0.4"}], **spec))
    low, high = cluster.job("low"), cluster.job("high")
    reached = low.wait_step(5)

    urgent = job("high", command=["python", *script], **spec)  # It is also the undisturbed run.
    urgent["metadata"]["labels"] = {"kueue.x-k8s.io/priority-class": queue}
    cluster.apply(urgent)
    high.wait("Running")
    preempted = low.status
    saved = preempted["checkpoint"]["lastCommitted"]["step"]
    assert preempted["state"] == "Preempted" and not low.pods()
    assert reached <= saved == preempted["progress"]["step"] < STEPS

    expected = read_digests(high)
    assert len(expected) == 1 and read_digests(low) == expected
    assert low.status["incarnation"] == 2 and not low.status.get("recovery", {}).get("count")
    assert f"step {saved}" in low.status["recovery"]["restoreMessage"]
