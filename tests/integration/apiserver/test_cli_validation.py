"""Tests of the CLI against a real API server, whose validation messages the CLI has to parse."""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk import Client, Invalid
from disttrain.sdk.check import check
from disttrain.sdk.connection import connect
from disttrain.sdk.transport import Request
from support.cli import Cli, CliResult, run_cli
from support.harness.apiserver import ApiServer
from support.harness.control_plane import run_controllers

pytestmark = pytest.mark.server

IMAGE = "nowhere.invalid/trainer:dev"
"""Never pulled, because no pod is started."""
NAMESPACE = "team"


@pytest.fixture(scope="module")
def kubeconfig(server: ApiServer) -> Iterator[Path]:
    """Return the administrator's kubeconfig, and delete this module's jobs afterwards."""
    yield server.kubeconfig("admin")
    server.kubectl("delete", "dtj", "--all", "-n", NAMESPACE, "--wait=false")


@pytest.fixture
def real_cli(kubeconfig: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Cli:
    """Return a function that runs the CLI against the real API server, as in `real_cli("list")`."""
    monkeypatch.setattr("sys.argv", ["disttrain"])

    def call(*args: str, stdin: dict[str, Any] | None = None) -> CliResult:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(yaml.safe_dump(stdin).encode())))
        return run_cli([*args, "--kubeconfig", str(kubeconfig), "-n", NAMESPACE], capfd)

    return call


def job(name: str, **spec: Any) -> dict[str, Any]:
    full_spec = {"image": IMAGE, "command": ["true"], "suspend": True, **spec}  # Suspended, so that no pod is started.
    return {
        "apiVersion": "disttrain.dev/v1alpha1",
        "kind": "DistTrainJob",
        "metadata": {"name": name},
        "spec": full_spec,
    }


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"wrkers": 3, "standbyy": 1}, "spec.wrkers: unknown field, did you mean spec.workers?"),
        ({"wrkers": 3, "standbyy": 1}, "spec.standbyy: unknown field, did you mean spec.standby?"),
        ({"workers": "three"}, 'spec.workers: "string": must be of type integer'),
        ({"workers": 0}, "spec.workers: 0: should be greater than or equal to 1"),
        ({"entrypoint": "a:b"}, "spec: set exactly one of entrypoint"),
        ({"command": None}, "ENTRYPOINT and CMD cannot be used"),
        ({"source": {"configMap": {"name": "code"}}}, "spec.source needs a volume"),
        ({"source": {"git": {"repository": "git@example.com:a/b.git"}}}, "SSH is not supported"),
    ],
)
def test_invalid_job_is_rejected_by_field(real_cli: Cli, spec: dict[str, Any], expected: str) -> None:
    done = real_cli("submit", "-f", "-", stdin=job("wrong", **spec))
    assert done.code == 2
    assert expected in done.err


def test_long_name_is_rejected(real_cli: Cli) -> None:
    done = real_cli("submit", "-f", "-", stdin=job("x" * 60))
    assert done.code == 2
    assert "metadata.name must have at most 52 characters" in done.err


def test_submit_uses_server_side_apply(real_cli: Cli) -> None:
    assert "created (dry run)" in real_cli("submit", "-f", "-", "--dry-run", stdin=job("applied")).err
    assert "created" in real_cli("submit", "-f", "-", stdin=job("applied")).err
    assert "unchanged" in real_cli("submit", "-f", "-", stdin=job("applied")).err
    assert "changed" in real_cli("submit", "-f", "-", stdin=job("applied", activeDeadlineSeconds=60)).err
    taken_back = real_cli("submit", "-f", "-", stdin=job("applied"))
    assert "disttrainjob applied changed" in taken_back.err
    assert "activeDeadlineSeconds" not in real_cli("get", "applied", "-o", "yaml").out
    refused = real_cli("submit", "-f", "-", stdin=job("applied", workingDir="/a"))
    assert "spec.workingDir: spec.workingDir cannot be changed after creation" in refused.err


def test_immutable_field_cannot_be_added_with_its_parent(real_cli: Cli) -> None:
    assert real_cli("submit", "-f", "-", stdin=job("plain")).code == 0
    refused = real_cli("submit", "-f", "-", stdin=job("plain", recovery={"fromMemory": False}))
    assert "fromMemory cannot be changed" in refused.err


def test_field_of_another_manager_conflicts(real_cli: Cli, kubeconfig: Path) -> None:
    real_cli("submit", "-f", "-", stdin=job("contested"))
    path = f"/apis/disttrain.dev/v1alpha1/namespaces/{NAMESPACE}/disttrainjobs/contested"
    patch = Request(
        method="PATCH",
        path=path,
        query={"fieldManager": "kueue"},
        body={"spec": {"suspend": False}},
        content_type="application/merge-patch+json",
    )
    connect(kubeconfig)[0].send(patch)
    conflict = real_cli("submit", "-f", "-", stdin=job("contested"))
    assert conflict.code == 2
    assert 'spec.suspend: conflict with "kueue"' in conflict.err
    assert "--force-conflicts" in conflict.err
    assert real_cli("submit", "-f", "-", "--force-conflicts", stdin=job("contested")).code == 0


def test_submit_overrides_own_suspend(real_cli: Cli) -> None:
    started = job("own") | {"spec": job("own")["spec"] | {"nodeSelector": {"there": "is-none"}, "suspend": False}}
    real_cli("submit", "-f", "-", stdin=started)
    real_cli("suspend", "own")
    assert real_cli("submit", "-f", "-", stdin=started).code == 0
    assert "suspend: false" in real_cli("get", "own", "-o", "yaml").out


def test_list_describe_wait_and_delete(real_cli: Cli, server: ApiServer, tmp_path: Path) -> None:
    real_cli("submit", "-f", "-", stdin=job("seen", checkpoint={"volume": {"size": "1Gi"}}))
    assert "seen" in real_cli("list", "-o", "wide").out
    assert "python" not in real_cli("describe", "seen").err
    assert real_cli("describe", "seen").code == 0
    done = real_cli("wait", "seen", "--timeout", "1")
    assert (done.code, "the job was not stopped" in done.err) == (124, True)
    assert real_cli("logs", "seen").code == 0
    with run_controllers(server, tmp_path, "garbage-collector"):  # It completes a deletion in the foreground.
        deleted = real_cli("delete", "seen", "--wait", "--timeout", "60")
    assert deleted.code == 0
    assert "kubectl delete pvc seen-checkpoints" in deleted.err
    assert real_cli("get", "seen").err == 'error: disttrainjobs.disttrain.dev "seen" not found\n'


CANDIDATES: list[dict[str, Any]] = [
    {},
    {"workers": 0},
    {"workers": "3"},
    {"workers": 3.5},
    {"processesPerWorker": 65},
    {"processesPerWorker": "many"},
    {"processesPerWorker": 2},
    {"command": []},
    {"env": [{"name": "RANK"}]},
    {"env": [{"name": "A", "value": "x", "valueFrom": {"fieldRef": {"fieldPath": "a"}}}]},
    {"resources": {"limits": {"cpu": 2, "memory": "1Gi"}}},
    {"resources": {"limits": {"memory": "lots"}}},
    {"resources": {"limits": {"cpu": 0.5}}},
    {"checkpoint": {}},
    {"checkpoint": {"volume": {}}},
    {"checkpoint": {"volume": {"size": 1}}},
    {"checkpoint": {"volume": {"size": "1Gi"}, "everySteps": 1, "everySeconds": 1}},
    {"recovery": {"rules": [{"action": "Fail"}]}},
    {"recovery": {"rules": [{"action": "RestartWorker", "onExitCodes": [1]}]}},
    {"recovery": {"budget": {"failures": 0}}},
    {"volumes": [{"name": "token", "nfs": {"server": "filer", "path": "/"}}]},
    {"volumes": [{"name": "x", "mountPath": "x", "emptyDir": {}}]},
    {"strategy": {"parallelism": {"data": 2}}},
    {"strategy": {"compression": {"method": "none"}}},
    {"evaluation": {}},
    {"suspend": "yes"},
    {"seed": 2**31},
    {"seed": 7},
    {"seed": 0},
    {"checkpoint": {"volume": {"size": "1Gi"}, "async": False}},
    {"checkpoint": {"volume": {"size": "1Gi"}, "keep": 3}},
    {"template": {"spec": {"securityContext": {"runAsUser": 0}}}},
    {"template": {"containers": []}},
    {"node_selector": {"a": "b"}},
    {"image": None},
    {"nodeSelector": {"a": 1}},
    {"cleanPodPolicy": "Some"},
    {"activeDeadlineSeconds": 2**31},
    {"env": None, "elastic": None, "workers": None, "recovery": None},
    {"command": ["accelerate", "launch", "a.py"]},
    {"command": ["torchrun", "--standalone", "a.py"]},
    {"workers": 2, "command": ["torchrun", "--standalone", "a.py"]},
    {"workers": 2, "command": ["torchrun", "a.py"], "args": ["--standalone"]},
    {"volumeMounts": [{"name": "x", "mountPath": "/scratch"}]},
    {"volumeMounts": [{"name": n, "mountPath": "/a"} for n in "xy"]},
    {"volumes": [{"name": n, "emptyDir": {}} for n in "xx"]},
]
"""Valid and invalid specs that cover all parts of the API."""


def test_offline_check_matches_server(kubeconfig: Path) -> None:
    client = Client(kubeconfig=kubeconfig, namespace=NAMESPACE)

    def accepted(raw: dict[str, Any]) -> bool:
        try:
            return client.submit(raw, dry_run=True).created
        except Invalid:
            return False

    offline = [not check(job("candidate", **spec)) for spec in CANDIDATES]
    on_server = [accepted(job("candidate", **spec)) for spec in CANDIDATES]
    assert [spec for spec, a, b in zip(CANDIDATES, offline, on_server, strict=True) if a != b] == []
    assert {True, False} == set(on_server)
