"""Tests the manifest and the life of the short-lived pod."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from disttrain.sdk import Client, NotAllowed, VolumeError
from disttrain.sdk.volume import manifest
from disttrain.sdk.volume.manifest import AccessRequest, build_access_pod
from disttrain.sdk.volume.pod import find_usable_worker
from disttrain_contract import labels
from disttrain_operator.manifests.pod import RuntimeImage
from support.api_objects import pod
from support.apiserver_errors import status_body
from support.fakes.api import until
from support.fakes.volume_pods import VolumePods
from support.job_files import write_files

SPEC = {
    "workers": 2,
    "nodeSelector": {"pool": "gpu"},
    "resources": {"limits": {"nvidia.com/gpu": "4", "memory": "1Ti"}},
    "template": {"spec": {"securityContext": {"runAsUser": 1234, "fsGroup": 77}}},
}
UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "Too many pods"}


def build(mode: str, *, bound: bool, holders: tuple[Any, ...] = (), writable: bool = False) -> dict[str, Any]:
    claim = {"metadata": {}, "spec": {"accessModes": [mode], "volumeName": "pv" if bound else ""}}
    request = AccessRequest(claim="disk", spec=SPEC, writable=writable)
    return dict(build_access_pod(request, claim, holders, RuntimeImage())["spec"])


def make_worker(claim: str = "mnist-checkpoints") -> dict[str, Any]:
    worker = pod("mnist", 0, node="node-7")
    worker["spec"]["volumes"] = [{"name": "checkpoints", "persistentVolumeClaim": {"claimName": claim}}]
    worker["spec"]["containers"][0]["volumeMounts"] = [{"name": "checkpoints", "mountPath": "/checkpoints"}]
    return worker


def test_reader_runs_as_the_jobs_user_and_cannot_change_the_volume() -> None:
    reader, writer = (build("ReadWriteMany", bound=True, writable=writable) for writable in (False, True))
    assert reader["securityContext"]["runAsUser"] == writer["securityContext"]["runAsUser"] == 1234
    assert "fsGroup" not in reader["securityContext"] and reader["securityContext"]["supplementalGroups"] == [77]
    assert writer["securityContext"]["fsGroup"] == 77
    assert [spec["containers"][0]["volumeMounts"][0]["readOnly"] for spec in (reader, writer)] == [True, False]
    assert not reader["automountServiceAccountToken"] and reader["activeDeadlineSeconds"]


def test_pod_joins_the_node_of_a_read_write_once_claim() -> None:
    holders = (make_worker("disk"),)
    assert "node-7" in str(build("ReadWriteOnce", bound=True, holders=holders)["affinity"]["nodeAffinity"])
    assert not build("ReadWriteMany", bound=True, holders=holders).keys() & {"affinity", "nodeSelector"}


def test_first_pod_of_a_read_write_once_claim_goes_where_the_job_can_run() -> None:
    first = build("ReadWriteOnce", bound=False)
    assert first["nodeSelector"] == {"pool": "gpu"}
    assert first["containers"][0]["resources"]["limits"] == {"cpu": "1", "memory": "256Mi", "nvidia.com/gpu": "8"}
    for other in (build("ReadWriteOnce", bound=True), build("ReadWriteMany", bound=False)):
        assert "nvidia.com/gpu" not in other["containers"][0]["resources"]["limits"]


def test_image_comes_from_the_chart(client: Client, pods: VolumePods, job_dir: Path) -> None:
    client.list_files("mnist")
    (created,) = pods.created
    assert created["spec"]["containers"][0]["image"] == "operator:1"
    assert created["spec"]["imagePullSecrets"] == [{"name": "registry"}]
    assert labels.JOB not in created["metadata"]["labels"], "it would count as a worker"
    pods.api.remove("configmaps", "disttrain-client", "kube-public")
    with pytest.raises(VolumeError, match="image is unknown"):
        client.list_files("mnist")


def test_pods_of_killed_clients_are_deleted(client: Client, pods: VolumePods, job_dir: Path) -> None:
    for name, phase in (("ended", "Succeeded"), ("in-use", "Running")):
        metadata = {"name": name, "labels": {labels.COMPONENT: manifest.COMPONENT}}
        pods.api.put("pods", {"metadata": metadata, "spec": {}, "status": {"phase": phase}})
    client.list_files("mnist")
    assert pods.list_remaining() == ["in-use"]
    pods.api.remove("pods", "in-use")


@pytest.mark.parametrize("obstacle", ["ReadWriteOncePod", "quota", "full node"])
def test_worker_is_used_if_no_pod_can_start(client: Client, pods: VolumePods, job_dir: Path, obstacle: str) -> None:
    write_files(job_dir / "work", {"a": b"data"})
    pods.api.put("pods", make_worker())
    pods.add_claim("mnist-checkpoints", "ReadWriteOncePod" if obstacle == "ReadWriteOncePod" else "ReadWriteOnce")
    if obstacle == "quota":
        for _ in range(12):  # Each variant of the pod is refused.
            pods.api.fail("POST", "/pods$", 403, status_body(403, "Forbidden", "exceeded quota: pods"))
    pods.status = {"phase": "Pending", "conditions": [UNSCHEDULABLE]}
    with client.open_files("mnist") as files:
        assert files.read("a") == b"data"
    assert [(name, command[0]) for name, command in pods.api.execs.seen] == [("mnist-0", "/disttrain/bin/python")]


def test_worker_that_mounts_one_folder_serves_only_that_folder() -> None:
    worker = make_worker("team")
    worker["spec"]["containers"][0]["volumeMounts"][0] |= {"mountPath": "/checkpoints/mnist", "subPath": "mnist"}
    found = [find_usable_worker(AccessRequest(claim="team", folder=name), [worker]) for name in ("mnist", "other", "")]
    assert found == ["mnist-0", None, None]


def test_pod_that_cannot_start_is_explained(
    client: Client, pods: VolumePods, job_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting = {"waiting": {"reason": "ImagePullBackOff", "message": "not found"}}
    pods.status = {"phase": "Pending", "containerStatuses": [{"name": "files", "state": waiting}]}
    with pytest.raises(VolumeError, match="cannot start with image operator:1: ImagePullBackOff: not found"):
        client.list_files("mnist")
    for _ in range(12):  # Each variant of the pod is refused.
        pods.api.fail("POST", "/pods$", 403, status_body(403, "Forbidden", "exceeded quota: pods"))
    with pytest.raises(VolumeError, match="cannot be created: exceeded quota"):
        client.list_files("mnist")
    pods.api.faults.clear()

    def give_up(message: str) -> None:
        raise RuntimeError(message)

    monkeypatch.setattr("disttrain.sdk.volume.pod.QUIET_SECONDS", 0.0)
    pods.status = {"phase": "Pending", "conditions": [UNSCHEDULABLE]}
    with pytest.raises(RuntimeError, match="Too many pods"), client.open_files("mnist", on_status=give_up) as files:
        files.list()


@pytest.mark.parametrize(("method", "path", "resource"), [("POST", "/pods$", "pods"), ("GET", "/exec$", "pods/exec")])
def test_missing_permission_is_named(
    client: Client, pods: VolumePods, job_dir: Path, method: str, path: str, resource: str
) -> None:
    message = f'User "u" cannot create resource "{resource}" in API group "" in the namespace "ml"'
    pods.api.fail(method, path, 403, status_body(403, "Forbidden", message))
    with pytest.raises(NotAllowed) as refused:
        client.list_files("mnist")
    assert f"to create {resource};" in refused.value.hint and "disttrain-editor" in refused.value.hint


def test_pod_ends_after_its_client(client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path) -> None:
    with client.open_files("mnist") as files:
        files.list()
        (deadline,) = (tmp_path / "claims").glob("*.deadline")
        assert deadline.stat().st_mtime - deadline.stat().st_ctime > 100
    until(lambda: deadline.stat().st_mtime - deadline.stat().st_ctime < 10)
    os.utime(deadline)
    subprocess.run([sys.executable, "-c", manifest.MAIN_PROGRAM, deadline, "1000"], check=True, timeout=60)
