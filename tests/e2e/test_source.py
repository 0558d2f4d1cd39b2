"""Tests `spec.source` and `spec.pip` in real pods, whose image has neither git nor pip."""

from __future__ import annotations

import base64
import io
import tarfile
from pathlib import Path

import pytest

from support.harness.cluster import Cluster, Wire, job, python
from support.sources import GitRepository, build_wheel

pytestmark = pytest.mark.cluster

TRAIN = """
import os, pathlib, subprocess, time
import extra
print("started with", extra.VERSION, subprocess.check_output(["extra-version"], text=True).strip(), "in", os.getcwd())
saved = pathlib.Path("saved-" + os.environ["RANK"])
if not saved.exists():
    saved.touch()
    print("waiting to be killed")
    time.sleep(600)
"""


def make_config_map(files: dict[str, bytes]) -> Wire:
    data = {name: base64.b64encode(content).decode() for name, content in files.items()}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "binaryData": data}


def test_replacement_pod_needs_no_config_map(cluster: Cluster) -> None:
    """The volume is ReadWriteOnce, so this also tests that the pods share a node."""
    wheel = build_wheel("extra", "1", "torch")
    spec = {
        "command": ["python", "train.py"], "workers": 2, "source": {"configMap": {"name": "code"}},
        "pip": {"packages": ["--no-index", "torch", f"./{next(iter(wheel))}"]},
        "checkpoint": {"volume": {"size": "64Mi", "accessModes": ["ReadWriteOnce"]}},
    }  # fmt: skip
    cluster.apply(make_config_map({"train.py": TRAIN.encode(), **wheel}), job("code", **spec))
    running = cluster.job("code")
    running.wait("Running")
    logs = [running.wait_logs(worker, "waiting to be killed") for worker in (0, 1)]
    assert "".join(logs).count("Successfully installed extra-1\n") == 1
    assert "all pods run on one node" in running.condition("Admitted")["message"]
    assert len({pod["spec"]["nodeName"] for pod in running.pods().values()}) == 1

    cluster.kubectl("delete", "configmap", "code")
    cluster.kubectl("delete", "pod", "code-1", "--wait=false")
    running.wait("Succeeded")
    log = running.wait_logs(1, "started with 1 script of extra 1 in /checkpoints/code/work")
    assert "installing" not in log and running.status["source"]["digest"].startswith("sha256:")


def test_git_repository_on_a_volume(cluster: Cluster, tmp_path: Path) -> None:
    """The cluster cannot reach a git server, so an earlier job puts the repository on the claim."""
    repository, archive = GitRepository(tmp_path / "repository"), io.BytesIO()
    commit = repository.commit({"src/main.py": "print('first version')"})
    repository.git("tag", "v1")
    repository.commit({"src/main.py": "print('second version')"})
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.add(repository.path, "repository")
    unpack = python("import tarfile; tarfile.open('repository.tgz').extractall()")
    seed = job("seed", command=unpack, source={"configMap": {"name": "code"}}, checkpoint={"volume": {"size": "64Mi"}})
    cluster.apply(seed)
    cluster.job("seed").wait_state("WaitingForSource")
    cluster.apply(make_config_map({"repository.tgz": archive.getvalue()}))
    cluster.job("seed").wait("Succeeded")

    for name, revision in (("good", "v1"), ("bad", "typo")):
        source = {"git": {"repository": "file:///checkpoints/seed/work/repository", "revision": revision}}
        volume = {"volume": {"claimName": "seed-checkpoints", "wholeClaim": True}}
        cluster.apply(job(name, command=["python", "main.py"], source=source, workingDir="src", checkpoint=volume))
    cluster.job("good").wait("Succeeded")
    cluster.job("good").wait_logs(0, "first version")
    assert cluster.job("good").status["source"]["commit"] == commit
    failed = cluster.job("bad").wait("Failed")
    assert failed["reason"] == "SourceError" and "no branch, tag or commit named typo" in failed["message"]
