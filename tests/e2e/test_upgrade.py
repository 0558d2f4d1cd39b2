"""An upgrade and a rollback of the chart cost a running job no step, and never its checkpoints."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest

from dev.access import environment, image
from dev.cluster.command import run
from dev.cluster.images import load, storage
from dev.cluster.images.build import Buildah
from dev.cluster.paths import REPOSITORY, current_paths
from disttrain_contract import paths
from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, create_endless_job, job
from support.helm import CHART, Helm

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.disruptive, pytest.mark.timeout(900)]

WAIT = ("--wait", "--timeout", "180s")
RELEASE_0_3_0 = "123cfcef"
RELEASE_INSTRUCTIONS = """
USER 0
RUN rm -r /opt/disttrain /opt/bundle/lib/disttrain_runtime /opt/bundle/lib/disttrain_contract
COPY operator /opt/disttrain
COPY trainer_image/disttrain_contract /opt/disttrain/disttrain_contract
COPY trainer_image/disttrain_contract /opt/bundle/lib/disttrain_contract
COPY trainer_image/disttrain_runtime /opt/bundle/lib/disttrain_runtime
RUN python -m compileall -q --invalidation-mode checked-hash /opt/disttrain /opt/bundle/lib
RUN chmod -R a+rX /opt/disttrain /opt/bundle/lib
USER 1000:1000
"""
"""Puts the code of that release into the operator's image, whose packages have not changed since."""
LOOP = """
import time
import torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1_000_000):
    time.sleep(0.2)
    optimizer.zero_grad()
    model(torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
"""


def list_operators(system: Cluster) -> set[str]:
    pods = system.list("pods", "app.kubernetes.io/component=operator")
    return {pod["metadata"]["uid"] for pod in pods if pod["status"]["phase"] == "Running"}


def test_upgrade_and_rollback_lose_no_step(cluster: Cluster, system: Cluster) -> None:
    helm = Helm(system.kubeconfig, system.namespace)
    revision = json.loads(helm("status", "disttrain", "--output", "json"))["version"]
    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 50}
    cluster.apply(
        job(
            "train",
            workers=2,
            args=["--epochs", "9999"],
            checkpoint=checkpoint,
            recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1},
        )
    )
    train = cluster.job("train")
    train.wait_checkpoint(10)

    def change_release(*command: str) -> None:
        """Run helm, and check that the job is undisturbed and that the new operator recovers it."""
        operators, pods, before = list_operators(system), train.uids(), train.status
        helm(*command, *WAIT)
        system.until("the old operators are gone", lambda: operators.isdisjoint(list_operators(system)))
        train.wait_step(train.status["progress"]["step"] + 10)
        assert (train.uids(), train.status["incarnation"]) == (pods, before["incarnation"])

        def find_recovery() -> dict[str, object] | None:
            recovery = train.status["recovery"]
            is_new = recovery["count"] == before["recovery"]["count"] + 1
            return recovery["last"] if is_new and "recoverSeconds" in recovery["last"] else None

        cluster.kubectl("delete", "pod", "train-1", "--grace-period=0", "--force")
        recovery = cluster.until("the job has recovered", find_recovery)
        assert recovery["source"] == "memory" and recovery["lostSteps"] in (0, 1)

    try:
        change_release("upgrade", "disttrain", str(CHART), "--reuse-values", "--set", "podAnnotations.upgraded=yes")
    except BaseException:
        helm("rollback", "disttrain", str(revision), *WAIT)
        raise
    change_release("rollback", "disttrain", str(revision))


def load_other_build(system: Cluster, directory: Path) -> str:
    """Load an operator image with the same version whose ranks reject those of this one, and return its tag."""
    module = "disttrain_runtime/distributed/handshake.py"
    source = (REPOSITORY / "trainer_image" / module).read_text()
    (directory / "handshake.py").write_text(source.replace("disttrain client", "another client"))
    return load_derived_image(system, directory, "other", f"COPY handshake.py /opt/bundle/lib/{module}")


def load_derived_image(system: Cluster, directory: Path, suffix: str, instructions: str) -> str:
    """Extend the operator's image, load the result into all nodes, and return its tag."""
    cache = current_paths()
    if system.kubeconfig != cache.kubeconfig:
        pytest.skip("images can be loaded only into the local cluster")
    buildah, base = Buildah(cache), image("operator", environment())
    name = f"{base}-{suffix}"
    (directory / "Dockerfile").write_text(f"FROM {base}\n{instructions}\n")
    run([*buildah.argv, "build", "--pull-never", "--isolation", "chroot", "--tag", name, str(directory)])
    for node in system.kubectl("get", "nodes", "-o", "jsonpath={.items[*].metadata.name}").stdout.split():
        load.load(cache, node, name, storage.read(buildah.storage, name))
    return name.rpartition(":")[2]


def test_group_never_has_two_builds(cluster: Cluster, system: Cluster, tmp_path: Path) -> None:
    tag = load_other_build(system, tmp_path)
    helm = Helm(system.kubeconfig, system.namespace)
    revision = json.loads(helm("status", "disttrain", "--output", "json"))["version"]
    checkpoint = {"volume": {"size": "256Mi"}}
    train = create_endless_job(
        cluster,
        "train",
        workers=2,
        elastic={"minWorkers": 2, "maxWorkers": 3},
        checkpoint=checkpoint,
        recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1},
    )
    train.wait_step(10, 300)

    def change_release(*command: str) -> set[str]:
        """Run helm, check that the job is undisturbed, and return the UIDs of its pods."""
        operators, pods = list_operators(system), train.uids()
        helm(*command, *WAIT)
        system.until("the old operators are gone", lambda: operators.isdisjoint(list_operators(system)))
        train.wait_step(train.status["progress"]["step"] + 10)
        assert train.uids() == pods
        return set(pods.values())

    def wait_for_new_pods(old: set[str]) -> None:
        cluster.until("all pods are replaced", lambda: old.isdisjoint(train.uids().values()), 300)
        train.wait_step(train.status["progress"]["step"] + 10, 300)

    try:
        old = change_release("upgrade", "disttrain", str(CHART), "--reuse-values", "--set", f"image.tag={tag}")
        cluster.kubectl("delete", "pod", "train-1", "--grace-period=0", "--force")
        wait_for_new_pods(old)
        cluster.wait_event("train", "VersionChanged")
        assert train.status["recovery"]["last"]["lostSteps"] <= 1
    except BaseException:
        helm("rollback", "disttrain", str(revision), *WAIT)
        raise
    old = change_release("rollback", "disttrain", str(revision))
    train.patch({"workers": 3})
    wait_for_new_pods(old)
    assert (train.status["recovery"]["count"], train.status["checkpoint"].get("lostSteps", 0)) == (1, 0)


@pytest.mark.timeout(1500)
def test_lost_pod_after_upgrade_from_0_3_0(cluster: Cluster, system: Cluster, tmp_path: Path) -> None:
    """A task continues. A loop fails, and version 0.3.0 can still continue from its checkpoint."""
    archive = ["git", "archive", RELEASE_0_3_0, "operator", "trainer_image", "helm"]
    packed = subprocess.run(archive, cwd=REPOSITORY, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"the history does not reach back to {RELEASE_0_3_0}: git fetch --unshallow")
    subprocess.run(["tar", "x"], cwd=tmp_path, input=packed.stdout, check=True)
    old = tmp_path / "helm/disttrain", load_derived_image(system, tmp_path, "0.3.0", RELEASE_INSTRUCTIONS)
    helm = Helm(system.kubeconfig, system.namespace)
    revision = json.loads(helm("status", "disttrain", "--output", "json"))["version"]

    def install(chart: Path, tag: str) -> None:
        operators = list_operators(system)
        helm("upgrade", "disttrain", str(chart), "--reset-then-reuse-values", f"--set-string=image.tag={tag}", *WAIT)
        system.until("the old operators are gone", lambda: operators.isdisjoint(list_operators(system)))

    checkpoint = {"volume": {"size": "256Mi"}, "everySteps": 25}
    code = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": {"train.py": LOOP}}
    manifest = job(
        "loop",
        command=["python", "/code/train.py"],
        workers=2,
        checkpoint=checkpoint,
        recovery=SLOW_HANG_DETECTION | {"resumeLoops": True},
        volumes=[{"name": "code", "configMap": {"name": "code"}}],
        volumeMounts=[{"name": "code", "mountPath": "/code"}],
    )
    try:
        install(*old)
        task = create_endless_job(cluster, "task", workers=2, checkpoint=checkpoint, recovery=SLOW_HANG_DETECTION)
        cluster.apply(code, manifest)
        loop = cluster.job("loop")
        task.wait_checkpoint(25)
        loop.wait_checkpoint(25)
        pods = task.uids() | loop.uids()

        install(CHART, image("operator", environment()).rpartition(":")[2])
        task_step, loop_step = (j.wait_checkpoint(j.status["progress"]["step"] + 10)["step"] for j in (task, loop))
        assert task.uids() | loop.uids() == pods
        cluster.kubectl("delete", "pod", "task-1", "loop-1", "--grace-period=0", "--force")

        assert task.wait_recovery(0)["restoredStep"] >= task_step
        task.wait_checkpoint(task.status["progress"]["step"] + 10)
        assert set(pods.values()).isdisjoint(task.uids().values())
        failed = loop.wait("Failed")
        assert failed["reason"] == "EntrypointError"
        assert "disttrain 0.3.0 has written" in failed["message"] and "They are kept" in failed["message"]

        cluster.kubectl("delete", "dtj", "task", "loop", "--cascade=foreground", timeout=200)
        install(*old)
        cluster.apply(manifest)
        restored = int(re.findall(r"restored from step (\d+)", loop.wait_logs(0, "restored from step"))[0])
        assert restored >= loop_step
        loop.wait_step(restored + 10)
    finally:
        helm("rollback", "disttrain", str(revision), *WAIT)


def test_job_survives_new_ca(cluster: Cluster, system: Cluster) -> None:
    cluster.apply(
        job("train", workers=2, args=["--epochs", "9999"], recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1})
    )
    train = cluster.job("train")
    train.wait_step(10)
    pods = train.uids()
    read_ca = f"cat {paths.OPERATOR_CA_FILE}"
    old_ca = train.sh(0, read_ca)

    operators = list_operators(system)
    system.kubectl("delete", "secret", "disttrain-tls")
    Helm(system.kubeconfig, system.namespace)("upgrade", "disttrain", str(CHART), "--reuse-values", *WAIT)
    system.until("the old operators are gone", lambda: operators.isdisjoint(list_operators(system)))
    train.wait_step(train.status["progress"]["step"] + 10)
    train.wait("WorkersReady")
    assert train.sh(0, read_ca) != old_ca
    assert (train.uids(), train.status["incarnation"]) == (pods, 1)

    cluster.kubectl("delete", "pod", "train-1", "--grace-period=0", "--force")
    cluster.until("the job has recovered", lambda: "recoverSeconds" in train.status["recovery"].get("last", {}))
    assert train.status["recovery"]["last"]["lostSteps"] <= 1
