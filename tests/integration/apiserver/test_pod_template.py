"""Tests pod templates against a real API server: what it accepts, what fails a job, and what can be edited."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.truncation import encode_within
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from support.cli import run_cli
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

MANIFESTS = Path(__file__).parents[2] / "support" / "manifests"
LEVEL = "pod-security.kubernetes.io/enforce"
RDMA = {"hostNetwork": True, "hostPaths": ["/dev/infiniband", "/mnt"], "capabilities": ["IPC_LOCK"], "root": True}


def load(name: str) -> list[Raw]:
    return list(yaml.safe_load_all((MANIFESTS / f"{name}.yaml").read_text()))


def pod_spec(**fields: Any) -> Raw:
    return {"template": {"spec": fields}}


async def get_pod(harness: OperatorHarness, name: str) -> Raw:
    found: Raw = await harness.driver.until(lambda: harness.driver.api.get(PODS, "team", name))
    return found


def patch(server: ApiServer, name: str, **spec: Any) -> str:
    return server.kubectl(
        "patch", "dtj", name, "-n=team", "--type=merge", "-p", json.dumps({"spec": spec}), check=False
    )


@pytest.fixture
def privileged_namespace(server: ApiServer) -> Iterator[None]:
    server.kubectl("label", "namespace", "team", f"{LEVEL}=privileged", "--overwrite")
    yield
    server.kubectl("label", "namespace", "team", f"{LEVEL}=restricted", "--overwrite")


SPREAD = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}
CASES: dict[str, tuple[Raw, str | None]] = {
    "fraction": ({"resources": {"limits": {"cpu": 0.5}}, "envFrom": [{"secretRef": {"name": "s"}}]}, None),
    "sidecars": (
        pod_spec(
            initContainers=[{"name": "proxy", "image": "p", "restartPolicy": "Always"}],
            containers=[{"name": "board", "image": "b"}],
            topologySpreadConstraints=[SPREAD],
        ),
        None,
    ),
    "device-claim": (load("rdma-and-device-claims")[0]["spec"], None),
    "misspelled": (pod_spec(hostNetwrk=True), 'unknown field "spec.hostNetwrk"'),
    "wrong-type": (pod_spec(priority="high"), "cannot unmarshal"),
    "above-limit": ({"resources": {"requests": {"cpu": 2}, "limits": {"cpu": 1}}}, "must be less than or equal"),
    "no-volume": ({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}, 'Not found: "data"'),
    "restart": (pod_spec(restartPolicy="Always"), "must be Never"),
    "pod-security": ({"volumes": [{"name": "a", "nfs": {"server": "a", "path": "/"}}]}, "violates PodSecurity"),
}
"""Specs for a restricted namespace, each with a part of the message with which the job must fail."""


async def test_explain_agrees_with_the_operator(
    harness: OperatorHarness, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    harness.start_operator()
    kubeconfig = str(harness.server.kubeconfig("admin"))
    for name, (spec, error) in CASES.items():
        job = await harness.submit(name, **spec)
        file = tmp_path / "job.yaml"
        file.write_text(json.dumps(job | {"metadata": {"name": f"new-{name}"}}))
        done = run_cli(["explain", "-f", str(file), "-n", "team", "--kubeconfig", kubeconfig], capfd)
        if error is None:
            assert done.code == 0 and "by the API server" in done.out, done.err
            await get_pod(harness, f"{name}-1")
        else:
            assert done.code == 2, name
            assert error in (await harness.condition(name, "Failed", "True", seconds=30))["message"]


async def test_full_quota_waits(harness: OperatorHarness) -> None:
    server = harness.server
    server.kubectl("create", "quota", "full", "-n=team", "--hard=pods=0")
    try:
        status = json.dumps({"status": {"hard": {"pods": "0"}, "used": {"pods": "0"}}})  # No controller writes it.
        server.kubectl("patch", "quota", "full", "-n=team", "--subresource=status", "--type=merge", "-p", status)
        harness.start_operator()
        await harness.submit("waits")

        async def is_refused() -> bool:
            return "exceeded quota" in (await harness.condition("waits", "WorkersReady", "False"))["message"]

        await harness.driver.until(is_refused)
    finally:
        server.kubectl("delete", "quota", "full", "-n=team")
    await get_pod(harness, "waits-1")


@pytest.mark.usefixtures("privileged_namespace")
async def test_host_access_needs_the_charts_permission(
    harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rdma, data = load("rdma-and-device-claims")[1]["spec"], load("volume-kinds-and-init")[0]["spec"]
    first = harness.start_operator()
    await harness.submit("refused", **rdma)
    failed = await harness.condition("refused", "Failed", "True")
    assert failed["reason"] == "PodNotAllowed"
    assert "hostNetwork, hostPaths (/dev/infiniband), root, capabilities (IPC_LOCK)" in failed["message"]
    first.end(hard=False)

    monkeypatch.setenv("DISTTRAIN_POD_PERMISSIONS", json.dumps({"team": RDMA}))
    harness.start_operator()
    await harness.submit("data", **data)
    stored = (await get_pod(harness, "data-0"))["spec"]
    volumes = {volume["name"]: volume for volume in stored["volumes"]}
    # Kubernetes 1.34 drops an image volume, because its feature gate is off.
    assert {volume["name"] for volume in data["volumes"]} - volumes.keys() <= {"weights"}
    assert volumes["scripts"] == data["volumes"][5] and "fetch" in [c["name"] for c in stored["initContainers"]]
    await harness.submit("rdma", **rdma)
    stored = (await get_pod(harness, "rdma-0"))["spec"]
    assert (stored["hostNetwork"], stored["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
    assert stored["containers"][0]["securityContext"]["capabilities"] == {"add": ["IPC_LOCK"]}


async def test_service_account_token_and_labels_reach_the_pod(harness: OperatorHarness) -> None:
    account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "trainer", "namespace": "team"}}
    harness.server.apply(account | {"automountServiceAccountToken": True})
    harness.start_operator()
    plain = await harness.submit("plain")
    spec = plain["spec"] | pod_spec(serviceAccountName="trainer", imagePullSecrets=[{"name": "pull"}])
    metadata = {"name": "identity", "namespace": "team", "labels": {"cost-center": "research"}}
    await harness.driver.api.create(JOBS, plain | {"metadata": metadata, "spec": spec})
    for name, expected in (("plain-0", False), ("identity-0", True)):
        pod = await get_pod(harness, name)
        mounts = [mount["mountPath"] for mount in pod["spec"]["containers"][0]["volumeMounts"]]
        assert ("/var/run/secrets/kubernetes.io/serviceaccount" in mounts) is expected
        assert ("cost-center" in pod["metadata"]["labels"]) is expected


async def test_only_a_suspended_job_can_be_edited(harness: OperatorHarness) -> None:
    server, operator = harness.server, harness.start_operator()
    edits: Raw = {
        "resources": {"limits": {"cpu": 1.5}},
        "workers": 3,
        "image": "trainer:2",
        "env": [{"name": "A", "value": "1"}],
        "nodeSelector": {"pool": "b"},
        "tolerations": [{"key": "b", "operator": "Exists"}],
        "template": {"spec": {"schedulerName": None, "dnsPolicy": "Default"}},
    }
    resources = {"limits": {"cpu": 0.5, "nvidia.com/gpu": 1, "example.com/a": 1}}
    await harness.submit("paused", resources=resources, **pod_spec(schedulerName="a"))
    await get_pod(harness, "paused-1")
    for name, value in edits.items():
        assert f"spec.{name} can be changed only while the job is suspended" in patch(server, "paused", **{name: value})

    operator.end(hard=False)
    assert "patched" in patch(server, "paused", suspend=True)
    assert "only in the state Suspending or Suspended" in patch(server, "paused", workers=3)
    harness.start_operator()
    await harness.condition("paused", "Suspended", "True")
    for name, value in edits.items():
        assert "patched" in patch(server, "paused", **{name: value})
    assert "cannot be changed after creation" in patch(server, "paused", workingDir="/other")
    assert "patched" in patch(server, "paused", suspend=False)
    spec = (await get_pod(harness, "paused-2"))["spec"]
    assert (spec["containers"][0]["image"], spec["nodeSelector"]) == ("trainer:2", {"pool": "b"})
    assert spec["containers"][0]["resources"]["limits"] == {"cpu": "1500m", "nvidia.com/gpu": "1", "example.com/a": "1"}

    await harness.submit("new", suspend=True, resources={"limits": {"memory": "1Gi"}})
    assert "patched" in patch(server, "new", resources={"limits": {"memory": "2Gi"}}, workers=1)


async def test_reserved_ports_are_used_and_sidecar_is_stopped(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.submit("meshed", workers=1, **pod_spec(containers=[{"name": "proxy", "image": "p"}]))
    (agent,) = await harness.start_agents("meshed", workers=1)
    agent.send_report(Report(incarnation=0, state=AgentState.IDLE, port_block=20300))
    await harness.driver.until(lambda: agent.assignment and agent.assignment.membership)
    assert agent.assignment.membership.master_port == 20302
    await harness.form_group("meshed", [agent], incarnation=1)
    await agent.stop()

    pod = await get_pod(harness, "meshed-0")
    report = encode_within(Report(incarnation=1, state=AgentState.FINISHED), 4096)
    pod["status"]["containerStatuses"][0]["state"] = {"terminated": {"exitCode": 0, "message": report}}
    await harness.driver.api.replace(PODS, pod, "status")  # The phase stays Running, as with a live sidecar.
    await harness.condition("meshed", "Succeeded", "True")

    async def get_stopped_pod() -> Raw | None:
        found = await get_pod(harness, "meshed-0")
        return found if found["spec"].get("activeDeadlineSeconds") else None

    assert "deletionTimestamp" not in (await harness.driver.until(get_stopped_pod))["metadata"]
