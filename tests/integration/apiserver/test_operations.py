"""Tests that jobs survive what administrators and their tools do to a cluster."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from pathlib import Path, PurePosixPath

import pytest

from dev.ports import allocate_ports
from disttrain.cli import session
from disttrain_contract import labels, paths
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Progress
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from disttrain_runtime.agent.reporting.operator_client import OperatorClient, OperatorEndpoint
from support.cli import run_cli
from support.harness import operator_process
from support.harness.agent_server import make_certificates
from support.harness.operator_harness import OperatorHarness
from support.helm import CHART, Helm

pytestmark = pytest.mark.server


async def test_running_job_learns_new_ca(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = harness.driver
    ports = allocate_ports(2)
    monkeypatch.setattr(operator_process, "allocate_ports", lambda _: ports)

    def start_with_new_ca(name: str) -> str:
        (folder := tmp_path / name).mkdir()
        made = make_certificates(folder)
        (folder / "ca.crt").write_text(made.ca)
        (folder / "tls.crt").write_text(made.ca)
        made.chain.rename(folder / "tls.key")
        monkeypatch.setenv("DISTTRAIN_TLS_DIR", str(folder))
        harness.start_operator()
        return made.ca

    async def has_status(state: str, step: int) -> bool:
        status = (await driver.job("mnist"))["status"]
        return (status["state"], status.get("progress", {}).get("step"), status["incarnation"]) == (state, step, 1)

    old = start_with_new_ca("old")
    await harness.submit("mnist", workers=1)
    (tmp_path / "token").write_text(await driver.token(await driver.start_pod("mnist-0")))
    step = 8
    client = OperatorClient(
        OperatorEndpoint(f"wss://localhost:{ports[0]}", old, PurePosixPath(tmp_path / "token")),
        lambda: Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=step)),
        on_assignment=lambda _: None,
        on_change=lambda _: None,
    )
    connection = asyncio.create_task(client.run())
    try:
        await driver.until(lambda: has_status("Running", 8), 60)
        await asyncio.to_thread(harness.operators[0].end, hard=False)
        step = 230
        start_with_new_ca("new")
        await driver.until(lambda: has_status("StatusStale", 8))

        annotations = (await driver.api.get(PODS, "team", "mnist-0"))["metadata"]["annotations"]
        (tmp_path / paths.OPERATOR_CA_FILE.name).write_text(annotations[labels.OPERATOR_CA])  # As the kubelet does.
        await driver.until(lambda: has_status("Running", 230))
    finally:
        connection.cancel()
        await asyncio.gather(connection, return_exceptions=True)


async def test_pod_with_a_moved_tag_is_replaced(harness: OperatorHarness) -> None:
    driver = harness.driver
    first, second = (f"sha256:{digit * 64}" for digit in "12")
    harness.start_operator()
    await harness.submit("moved")
    await driver.start_pod("moved-0", image_id=f"docker.io/library/trainer@{first}")
    await driver.start_pod("moved-1", image_id=second)  # An image that was loaded onto the node has no repository.

    async def is_leaving() -> bool:
        pod = await driver.api.get(PODS, "team", "moved-1")
        return not pod or "deletionTimestamp" in pod["metadata"] or first in pod["spec"]["containers"][0]["image"]

    await driver.until(is_leaving)
    image = (await driver.job("moved"))["status"]["image"]
    assert image == {"name": "trainer:1", "digest": first, "pinned": True, "local": False}


async def test_syncs_do_not_disturb_job(harness: OperatorHarness) -> None:
    driver = harness.driver
    kubectl = harness.server.kubectl
    tracking = {"argocd.argoproj.io/instance": "app", "kustomize.toolkit.fluxcd.io/name": "app"}
    spec = {
        "image": "trainer:1",
        "command": ["python", "x.py"],
        "workers": 2,
        "checkpoint": {"volume": {"size": "1Gi"}},
    }
    metadata = {"name": "synced", "namespace": "team", "labels": tracking | {"app.kubernetes.io/instance": "app"}}
    manifest = json.dumps({"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": metadata, "spec": spec})
    harness.start_operator()
    kubectl("apply", "-f", "-", text=manifest)
    agents = await harness.start_agents("synced")
    await harness.form_group("synced", agents, 1)
    pods = await driver.pods("synced")

    for command in (["apply"], ["apply", "--server-side", "--force-conflicts", "--field-manager=flux"], ["replace"]):
        await asyncio.to_thread(kubectl, *command, "-f", "-", text=manifest)
    await driver.annotate("synced", **{"argocd.argoproj.io/tracking-id": "app"})
    agents[0].send_report(Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=2)))

    async def has_advanced() -> bool:
        return bool((await driver.job("synced"))["status"]["progress"]["step"] == 2)

    await driver.until(has_advanced)
    job = await driver.job("synced")
    assert (job["metadata"]["generation"], job["status"]["incarnation"], await driver.pods("synced")) == (1, 1, pods)
    for child in json.loads(kubectl("get", "pods,svc,pvc,pdb", "-n", "team", "-o", "json"))["items"]:
        found = child["metadata"]
        assert tracking.keys().isdisjoint(found["labels"])
        assert found.get("ownerReferences") or "app.kubernetes.io/instance" not in found["labels"]


def strip_like_velero(obj: Raw) -> Raw:
    kept = {
        key: value for key, value in obj["metadata"].items() if key in ("name", "namespace", "labels", "annotations")
    }
    return {"apiVersion": obj["apiVersion"], "kind": obj["kind"], "metadata": kept, "spec": obj["spec"]}


@pytest.mark.parametrize("has_status", [False, True])
async def test_restored_job_replaces_restored_pods(harness: OperatorHarness, has_status: bool) -> None:
    driver = harness.driver
    harness.start_operator()
    await harness.run_job("mnist")
    job = await driver.job("mnist")
    pods = await driver.pods("mnist")
    harness.server.kubectl("delete", "dtj,pods,svc", "--all", "-n", "team", "--grace-period=0", "--force")

    pods[1]["spec"]["initContainers"].insert(0, pods[1]["spec"]["initContainers"][0] | {"name": "restore-wait"})
    for pod in pods:
        del pod["spec"]["nodeName"]
        await driver.api.create(PODS, strip_like_velero(pod))
    restored = await driver.api.create(JOBS, strip_like_velero(job))
    if has_status:
        await harness.condition("mnist", "Admitted", "False")
        await driver.api.replace(JOBS, await driver.job("mnist") | {"status": job["status"]}, "status")
    assert (await harness.condition("mnist", "Admitted", "False"))["reason"] == "WaitingForOldPods"

    pod = await driver.api.get(PODS, "team", "mnist-1")
    pod["status"]["initContainerStatuses"] = [{"name": "restore-wait", "state": {"terminated": {"exitCode": 0}}}]
    await driver.api.replace(PODS, pod, "status")
    await harness.condition("mnist", "Admitted", "True")
    await harness.form_group("mnist", await harness.start_agents("mnist"), 1 + has_status)
    owners = {pod["metadata"]["ownerReferences"][0]["uid"] for pod in await driver.pods("mnist")}
    assert owners == {restored["metadata"]["uid"]}
    assert (await driver.job("mnist"))["status"]["attempts"] == 0


async def test_cli_warns_while_operator_is_down(
    harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    kubectl = harness.server.kubectl
    kubeconfig = harness.server.kubeconfig("admin")
    rendered = Helm(kubeconfig, "disttrain-system")(
        "template", "disttrain", str(CHART), "-s", "templates/client-config.yaml"
    )
    options = ["--kubeconfig", str(kubeconfig), "-n", "team"]
    harness.start_operator()
    await harness.run_job("mnist")
    kubectl("apply", "-f", "-", text=rendered)
    try:
        assert "out of date" not in run_cli(["list", *options], capfd).err
        harness.operators[0].end()
        later = session.now() + timedelta(minutes=5)
        monkeypatch.setattr(session, "now", lambda: later)
        for command in (["list"], ["get", "mnist"], ["describe", "mnist"]):
            assert "out of date" in run_cli([*command, *options], capfd).err
        kubectl("get", "lease", "disttrain", "-n", "disttrain-system", "--as=jane")
    finally:
        kubectl("delete", "-f", "-", text=rendered)
