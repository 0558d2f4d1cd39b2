"""Jobs that the last release has started continue after a Helm upgrade, also when they lose a rank or a pod.

The test builds that release's operator from the Git history, and installs its chart in place of the current one.
"""

from __future__ import annotations

import io
import os
import re
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev import install
from dev.access import environment, image
from dev.cluster.images import build, load, storage
from dev.cluster.paths import REPOSITORY, current_paths
from support.harness.cluster import CODE_VOLUME, PYTHON, SIGNAL_RANK, Cluster, Job, Wire, job, run_torchrun
from support.helm import CHART, Helm

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.disruptive, pytest.mark.timeout(3600)]

LAST_RELEASE = "1bbeb877"
OLD_IMAGE = "local.invalid/disttrain/operator:last-release"
WAIT = ("--wait", "--timeout", "240s")
UPGRADE_STEP, EARLIER_SNAPSHOT_STEP, CRASH_STEP, SNAPSHOT_STEP, FAULT_STEP = 9, 14, 18, 21, 25
PROGRAMS = {
    "trainer": {"command": ["python", "/code/with_trainer.py"]},
    "loop": {"command": ["python", "/code/with_loop.py"], "recovery": {"resumeLoops": True}},
    "task": {"entrypoint": "with_task:build", "workingDir": "/code"},
}


@pytest.fixture
def old_chart(system: Cluster, tmp_path: Path) -> Path:
    """Load the operator of the last release into all nodes, and return its chart."""
    cache = current_paths()
    if system.kubeconfig != cache.kubeconfig:
        pytest.skip("images can be loaded only into the local cluster")
    archive = subprocess.run(["git", "archive", LAST_RELEASE], cwd=REPOSITORY, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this clone lacks the commit {LAST_RELEASE}: run git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(tmp_path, filter="data")
    build.build_operator_from(cache, os.environ, tmp_path, OLD_IMAGE)
    for node in system.list("node"):
        load.load(cache, node["metadata"]["name"], OLD_IMAGE, storage.read(build.Buildah(cache).storage, OLD_IMAGE))
    return tmp_path / "helm" / "disttrain"


@pytest.fixture
def helm(system: Cluster, old_chart: Path) -> Iterator[Helm]:
    """Install the last release on a cluster that has neither a release nor the CRDs."""
    helm = Helm(system.kubeconfig, system.namespace)
    repository, _, tag = OLD_IMAGE.rpartition(":")
    annotation = install.ANNOTATION.replace(".", "\\.")
    values = f"image.repository={repository},image.tag={tag},podAnnotations.{annotation}=old"
    system.kubectl("delete", "--filename", str(REPOSITORY / "crds"), timeout=240)
    try:
        helm("uninstall", install.RELEASE, "--wait")
        helm("install", install.RELEASE, str(old_chart), "--set", values, *WAIT)
        yield helm
    finally:
        install.install()


def submit(cluster: Cluster, name: str) -> Job:
    spec = PROGRAMS[name] | {
        "image": image("stock", environment()),
        "workers": 2,
        "env": [{"name": "PAUSES", "value": f"{UPGRADE_STEP}:FILE {CRASH_STEP}:SIGKILL {FAULT_STEP}:SIGKILL"}],
        # A pause must not count as a hang.
        "recovery": {"snapshotEverySteps": 7, "hangTimeoutSeconds": 1200, **PROGRAMS[name].get("recovery", {})},
        "checkpoint": {"volume": {"size": "256Mi"}},
    }
    cluster.apply(job(name, **spec, **CODE_VOLUME))
    return cluster.job(name)


def wait_for_step(train: Job, step: int) -> None:
    for worker in (0, 1):
        train.wait_logs(worker, f"completed step {step} ")


def wait_for_restore(train: Job) -> Wire:
    """Return the last recovery once it has a source. The step in the status may still be from before the failure."""

    def check() -> Wire | None:
        last = train.status.get("recovery", {}).get("last", {})
        return last if "source" in last else None

    return train.cluster.until(f"{train.name} reports its restore", check)


def read_digests(train: Job) -> set[str]:
    train.wait("Succeeded", timeout=600)
    logs = [train.wait_logs(worker, "digest=") for worker in train.status.get("members", [0])]
    return set(re.findall(r"digest=(\w+)", "".join(logs)))


def run_undisturbed(cluster: Cluster, name: str) -> set[str]:
    """Return the digest under torchrun, or that of a new job if the program needs the runtime."""
    stock, program = image("stock", environment()), PROGRAMS[name]
    if "command" in program:
        cluster.kubectl("delete", "pod", "reference", "--ignore-not-found")
        return {run_torchrun(cluster, stock, *program["command"][1:])}
    cluster.apply(job("reference", image=stock, workers=1, processesPerWorker=2, **program, **CODE_VOLUME))
    return read_digests(cluster.job("reference"))


def test_running_jobs_continue(helm: Helm, cluster: Cluster) -> None:
    files = {path.name: path.read_text() for path in (REPOSITORY / "tests/support/scripts/clients").glob("*.py")}
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files})
    jobs = [submit(cluster, name) for name in PROGRAMS]
    for train in jobs:
        wait_for_step(train, UPGRADE_STEP)
    old_pods = {train.name: train.uids() for train in jobs}

    tag = image("operator", environment()).rpartition(":")[2]
    helm("upgrade", install.RELEASE, str(CHART), "--reset-then-reuse-values", "--set", f"image.tag={tag}", *WAIT)
    helm("test", install.RELEASE, "--timeout", "150s")

    for train in jobs:
        train.sh(0, f"touch /checkpoints/{train.name}/go")
        wait_for_step(train, CRASH_STEP)
        train.wait_step(UPGRADE_STEP + 1)  # The new operator understands the reports of the old agents.
        cluster.kubectl("exec", f"{train.name}-1", "--", PYTHON, "-c", SIGNAL_RANK, "SIGKILL")
        wait_for_step(train, FAULT_STEP)
        restore = wait_for_restore(train)  # The old agents follow its assignments.
        assert (restore["source"], restore["restoredStep"]) == ("memory", EARLIER_SNAPSHOT_STEP), train.name
        assert train.uids() == old_pods[train.name]
        cluster.kubectl("delete", "pod", f"{train.name}-1", "--force", "--grace-period=0")
        cluster.wait_event(train.name, "VersionChanged")

    for train in jobs:
        assert read_digests(train) == run_undisturbed(cluster, train.name), train.name
        recovery = train.status["recovery"]
        assert (recovery["count"], recovery["last"]["restoredStep"]) == (2, SNAPSHOT_STEP), train.name
        assert train.condition("RecoveryExact").get("status") != "False", train.name
        assert set(old_pods[train.name].values()).isdisjoint(train.uids().values())
