"""Tests that ZeRO-3 survives every kind of loss on two nodes, and ends with torchrun's weights."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from dev.access import REPOSITORY, environment, image
from dev.cluster.paths import LOCKS
from support.harness.cluster import Cluster, Job, job

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive, pytest.mark.release, pytest.mark.timeout(1500)]

SCRIPTS = REPOSITORY / "tests/support/scripts"
STEPS = 200
FAST_FILE = "/libraries/fast"
PACKAGES = "/libraries/site-packages"
ENV = {"PYTHONPATH": PACKAGES, "STEP_SECONDS": "0.4", "FAST_FILE": FAST_FILE, "OMP_NUM_THREADS": "1"}
POD = {
    "env": [{"name": name, "value": value} for name, value in ENV.items()],
    "volumes": [
        {"name": "code", "configMap": {"name": "code"}},
        {"name": "libraries", "persistentVolumeClaim": {"claimName": "libraries"}},
    ],
    "volumeMounts": [{"name": "code", "mountPath": "/code"}, {"name": "libraries", "mountPath": "/libraries"}],
}


def start_reference(cluster: Cluster, script: Path, target: str) -> Job:
    """Start an idle pod with the job's image and volumes, in which plain torchrun can run."""
    if len(cluster.kubectl("get", "nodes", "-o", "name").stdout.split()) < 2:
        pytest.skip("two nodes are needed: make cluster-up NODES=2")
    files = {"train.py": script.read_text(), "with_fault.py": (SCRIPTS / "with_fault.py").read_text()}
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.apply(
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "libraries"}, "spec": claim},
        job("reference", image=image(target, environment()), workers=1, command=["sleep", "1500"], **POD),
    )
    reference = cluster.job("reference")
    cluster.until("the pod runs", lambda: [p for p in reference.pods().values() if p["status"]["phase"] == "Running"])
    return reference


def install_deepspeed(reference: Job, folder: Path) -> None:
    """Put the packages that the image lacks on the shared volume."""
    python = reference.sh(0, "python --version").split()[1]
    pins = re.findall(r"(?m)^\S+==\S+", (LOCKS / "overlay-deepspeed.txt").read_text())
    pins += [
        f"{name}=={version(name)}" for name in ("pydantic", "pydantic-core", "annotated-types", "typing-inspection")
    ]
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--no-deps", f"--python={sys.executable}"]
    subprocess.run([*install, f"--python-version={python}", f"--target={folder}", *pins], check=True)
    reference.cluster.kubectl("cp", "--no-preserve", str(folder), f"reference-0:{PACKAGES}", timeout=200)


def assert_survives_faults(reference: Job, arguments: list[str], *, kill_at: int) -> None:
    """Run the script through four faults. `kill_at` is a call of the optimizer in step 14."""
    cluster = reference.cluster
    spec = {
        "image": cluster.get("dtj", "reference")["spec"]["image"],
        "command": ["python", "/code/with_fault.py", "kill", "1", str(kill_at), "/code/train.py", *arguments],
        "workers": 2,
        "recovery": {"resumeLoops": False, "snapshotEverySteps": 5},
        "checkpoint": {"volume": {"size": "256Mi"}, "everySteps": 10},
        "template": {"spec": {"terminationGracePeriodSeconds": 120}},
    }
    cluster.apply(job("train", **spec, **POD))
    train = cluster.job("train")
    killed = train.wait_recovery(0)
    assert (killed["class"], killed["method"], killed["restoredStep"]) == ("Signal", "Memory", 10)
    assert train.wait("RecoveryExact")["reason"] == "ChecksPassed"

    train.wait_step(17)
    cluster.kubectl("delete", "pod", "train-0", "--force", "--grace-period=0")
    deleted = train.wait_recovery(1)
    assert (deleted["class"], deleted["method"]) == ("PodLost", "Memory") and deleted["restoredStep"] >= 15

    node = train.drain(1)
    drained = train.wait_recovery(2)
    assert (drained["class"], drained["method"], drained["lostSteps"]) == ("Node", "Memory", 0)
    assert train.pods()["train-2"]["spec"]["nodeName"] != node

    count = train.status["recovery"]["count"]
    cluster.kubectl("delete", "pod", *train.pods(), "--force", "--grace-period=0", "--ignore-not-found")
    lost = train.wait_recovery(count)
    assert lost["source"] == "volume" and 10 <= lost["restoredStep"] < STEPS

    members = train.status["members"]
    reference.sh(0, f"touch {FAST_FILE}")
    train.wait("Succeeded", timeout=400)
    assert train.status["progress"]["step"] == STEPS
    assert train.condition("RecoveryExact")["reason"] in ("ChecksPassed", "NoRepeatedSteps")
    line = shlex.join(arguments).replace("$(DISTTRAIN_JOB_DIR)", "/tmp")
    expected = reference.sh(
        0, f"python -m torch.distributed.run --standalone --nproc-per-node=2 /code/train.py {line}", 400
    )
    (digest,) = set(re.findall(r"(?:digest=|weights sha256:)\w+", expected))
    cluster.until(f"a worker prints {digest}", lambda: any(digest in train.wait_logs(member) for member in members))


def test_zero3_trainer(cluster: Cluster, tmp_path: Path) -> None:
    reference = start_reference(cluster, SCRIPTS / "sharded_trainer.py", "stock")
    install_deepspeed(reference, tmp_path / "packages")
    arguments = ["zero3", f"--steps={STEPS}", "--output-dir=$(DISTTRAIN_JOB_DIR)/out"]
    assert_survives_faults(reference, arguments, kill_at=27)
