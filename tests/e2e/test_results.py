"""Tests `ls`, `cp`, `checkpoints` and `logs` on real volumes, as a user who has only one of the chart's roles."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk import Client
from disttrain.sdk.volume.manifest import COMPONENT
from disttrain_contract import labels
from support.harness.cluster import Cluster, job, python, trainer_image
from support.harness.dashboard import serve_dashboard
from support.harness.local_run import build_environment
from support.job_files import read_files

pytestmark = pytest.mark.cluster

SCRIPT = """\
import hashlib, os, pathlib, time
print("started in incarnation", os.environ["DISTTRAIN_INCARNATION"], flush=True)
if not os.path.exists("out/model"):
    os.makedirs("out/model")
    data = os.urandom(20 * 1024 * 1024)
    pathlib.Path("out/model/weights.bin").write_bytes(data)
    os.chmod("out/model/weights.bin", 0o600)
    pathlib.Path("out/model/digest").write_text(hashlib.sha256(data).hexdigest())
    print("saved", flush=True)
while not os.path.exists(os.environ["DISTTRAIN_JOB_DIR"] + "/stop"):
    time.sleep(0.1)
"""


@dataclass(frozen=True)
class User:
    """A ServiceAccount that has one ClusterRole in one namespace."""

    kubeconfig: Path

    def run(self, *args: str, code: int = 0) -> str:
        """Run a command in the directory `project`, and return all of its output."""
        command, env = [sys.executable, "-m", "disttrain.cli.main", *args], {"KUBECONFIG": str(self.kubeconfig)}
        done = subprocess.run(
            command, cwd=self.kubeconfig.with_name("project"), env=build_environment(env), text=True,
            timeout=300, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        assert done.returncode == code, done.stdout
        return done.stdout


def create_user(cluster: Cluster, role: str, folder: Path) -> User:
    cluster.kubectl("create", "serviceaccount", role)
    account = f"{cluster.namespace}:{role}"
    cluster.kubectl("create", "rolebinding", role, f"--clusterrole=disttrain-{role}", f"--serviceaccount={account}")
    config = json.loads(cluster.kubectl("config", "view", "--minify", "--flatten", "-o", "json").stdout)
    config["users"][0]["user"] = {"token": cluster.kubectl("create", "token", role).stdout.strip()}
    config["contexts"][0]["context"]["namespace"] = cluster.namespace
    (folder / role).write_text(yaml.safe_dump(config))
    (folder / "project").mkdir(exist_ok=True)
    return User(folder / role)


def check_model(directory: Path) -> None:
    files = read_files(directory)
    assert files.keys() == {"weights.bin", "digest"}
    assert hashlib.sha256(files["weights.bin"]).hexdigest() == files["digest"].decode()


def wait_for_line(cluster: Cluster, text: str) -> None:
    cluster.until(f"train-0 prints {text}", lambda: text in cluster.read_log("train-0"))


def list_access_pods(cluster: Cluster) -> list[Any]:
    return cluster.list("pods", f"{labels.COMPONENT}={COMPONENT}")


def test_editor_role_suffices_from_run_to_after_deletion(cluster: Cluster, tmp_path: Path) -> None:
    editor, viewer = (create_user(cluster, role, tmp_path) for role in ("editor", "viewer"))
    (tmp_path / "project/train.py").write_text(SCRIPT)
    options = ("--name", "train", "--image", trainer_image(), "--storage-size", "256Mi", "--detach")
    editor.run("run", *options, "--", "python", "train.py")
    train = cluster.job("train")
    wait_for_line(cluster, "saved")

    editor.run("cp", "train:out/model", str(tmp_path / "running"))
    check_model(tmp_path / "running")
    assert "saved" in viewer.run("logs", "train")
    refused = viewer.run("ls", "train", code=2)
    assert "the permission to create pods" in refused and "disttrain-editor" in refused
    assert "you may run jobs" in editor.run("doctor")
    with serve_dashboard(tmp_path, "--kubeconfig", str(editor.kubeconfig)) as url:
        origin, token = url.partition("/#")[0], url.partition("token=")[2]
        target = f"{origin}/api/cluster/log?id={cluster.namespace}/train&incarnation=1"
        request = urllib.request.Request(target, headers={"Authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
            assert "saved" in json.load(response)["text"]

    cluster.kubectl("delete", "pod", "train-0", "--force", "--grace-period=0")
    wait_for_line(cluster, "started in incarnation 2")
    train.sh(0, "touch /checkpoints/train/stop")
    train.wait("Succeeded")
    assert "has no checkpoints" in editor.run("checkpoints", "train")
    editor.run("delete", "train", "--wait")

    assert "out/" in editor.run("ls", "train")
    editor.run("cp", "train:out/model", str(tmp_path / "deleted"))
    check_model(tmp_path / "deleted")
    logs = editor.run("logs", "train")
    assert logs.index("started in incarnation 1") < logs.index("started in incarnation 2") and "[agent]" in logs
    assert not list_access_pods(cluster)


def test_large_upload_and_deleted_job_of_another_user_on_a_shared_claim(cluster: Cluster, tmp_path: Path) -> None:
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    cluster.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "team"}, "spec": claim})
    template = {"securityContext": {"runAsUser": 1234}}
    code = "import os; os.chmod('/checkpoints/other/work/data.bin', 0o600)"
    manifest = job(
        "other", command=python(code), checkpoint={"volume": {"claimName": "team"}}, template={"spec": template}
    )
    (tmp_path / "data.bin").write_bytes(data := os.urandom(100 * 1024 * 1024))
    client = Client(kubeconfig=cluster.kubeconfig, namespace=cluster.namespace)
    with client._cluster.open_volume("team", manifest["spec"], writable=True) as volume:
        volume.upload(tmp_path / "data.bin", "other/work/data.bin", sha256=hashlib.sha256(data).hexdigest())
    cluster.apply(manifest)
    cluster.job("other").wait("Succeeded")
    client.delete_job("other", wait=True, timeout=120)

    deleted: list[str] = []

    def delete_pod_once(done: int, total: int) -> None:
        if done > total // 4 and not deleted:
            deleted.extend(pod["metadata"]["name"] for pod in list_access_pods(cluster))
            cluster.kubectl("delete", "pod", *deleted, "--force", "--grace-period=0")

    with client.open_files("other") as files:
        result = files.download("data.bin", tmp_path / "copy.bin", on_progress=delete_pod_once)
    assert deleted and result.path.read_bytes() == data and result.transferred == len(data)
    assert not list_access_pods(cluster)


def test_files_reach_a_job_and_only_its_own_claim_is_deleted(cluster: Cluster, tmp_path: Path) -> None:
    volume = {"size": "256Mi", "whenDeleted": "Delete"}
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "256Mi"}}}
    cluster.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "team"}, "spec": claim})
    script = 'cd "$DISTTRAIN_JOB_DIR" && cat base/weights > prepared && echo " $DISTTRAIN_WORKERS" >> prepared'
    init = {"name": "prepare", "image": trainer_image(), "imagePullPolicy": "IfNotPresent"}
    template = {"spec": {"initContainers": [init | {"command": ["sh", "-c", script]}]}}
    code = "import os; print('got', open(os.environ['DISTTRAIN_JOB_DIR'] + '/prepared').read())"
    cluster.apply(job("train", command=python(code), checkpoint={"volume": volume}, template=template, suspend=True))
    editor = create_user(cluster, "editor", tmp_path)
    (tmp_path / "project/model").mkdir()
    (tmp_path / "project/model/weights").write_text("weights")
    editor.run("cp", "./model", "train:/base")
    editor.run("resume", "train")
    cluster.job("train").wait("Succeeded")
    assert "got weights 1" in cluster.read_log("train-0")
    cluster.kubectl("delete", "dtj", "train")
    cluster.until("only one claim is left", lambda: [c["metadata"]["name"] for c in cluster.list("pvc")] == ["team"])
