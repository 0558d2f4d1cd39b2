"""An upgrade and a rollback of the chart cost a running job no step, and never its checkpoints."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dev.access import environment, image
from dev.cluster.command import run
from dev.cluster.images import load, storage
from dev.cluster.images.build import Buildah
from dev.cluster.paths import REPOSITORY, current_paths
from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, create_endless_job
from support.helm import CHART, Helm

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.release]

WAIT = ("--wait", "--timeout", "180s")


def list_operators(system: Cluster) -> set[str]:
    pods = system.list("pods", "app.kubernetes.io/component=operator")
    return {pod["metadata"]["uid"] for pod in pods if pod["status"]["phase"] == "Running"}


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
