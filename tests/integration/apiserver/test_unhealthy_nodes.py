"""Tests moves off unhealthy nodes with the real scheduler and the chart's permissions."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode
from disttrain_operator.kube.kinds import PODS
from support.harness.control_plane import create_node, run_scheduler
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent

pytestmark = pytest.mark.server

TRAINING = Report(
    incarnation=1,
    state=AgentState.RUNNING,
    progress=Progress(step=2),
    has_snapshot=True,
    instrumentation=Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY),
)


async def test_worker_moves_once_there_is_room(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kubectl = harness.server.kubectl
    driver = harness.driver

    async def wait_for_pods(*expected: str) -> None:
        async def poll() -> bool:
            pods = (pod for pod in await driver.pods("mnist") if "deletionTimestamp" not in pod["metadata"])
            return tuple(pod["spec"].get("nodeName", "pending") for pod in pods) == expected

        await driver.until(poll)

    monkeypatch.setenv("DISTTRAIN_UNHEALTHY_CONDITIONS", "KernelDeadlock,AcceleratedHardwareReady=False")
    monkeypatch.setenv("DISTTRAIN_UNHEALTHY_TAINTS", "gpu=broken")
    harness.start_operator()
    create_node(harness.server, "node-1", cpu="8")
    try:
        for agent in await harness.run_job("mnist"):
            agent.send_report(TRAINING)
        kubectl("taint", "node", "node-1", "gpu=broken:NoSchedule")
        await wait_for_pods("node-1", "node-1", "pending")
        assert "the taint gpu=broken" in (await harness.warning("mnist", "Node"))["message"]
        kubectl("taint", "node", "node-1", "gpu-")
        await wait_for_pods("node-1", "node-1")

        conditions = [{"type": kind, "status": "False"} for kind in ("KernelDeadlock", "AcceleratedHardwareReady")]
        kubectl(
            "patch", "node/node-1", "--subresource=status", "-p", json.dumps({"status": {"conditions": conditions}})
        )
        with run_scheduler(harness.server, tmp_path):
            await driver.until(lambda: "Unschedulable" in kubectl("get", "pods", "-n", "team", "-o", "json"))
            create_node(harness.server, "node-2", cpu="8")
            await wait_for_pods("node-1", "node-1", "node-2")
        token = await driver.token(await driver.start_pod("mnist-2", bind=False))
        harness.agents.append(SimulatedAgent(lambda: [o.stream_port for o in harness.operators], token))
        await wait_for_pods("node-1", "node-2")
        await driver.terminate_pod("mnist-0", 143)

        restarting = await harness.condition("mnist", "Running", "False")
        status = (await driver.job("mnist"))["status"]
        assert (status["recovery"]["last"]["class"], status["members"], status["attempts"]) == ("Node", [2, 1], 0)
        assert "AcceleratedHardwareReady=False" in restarting["message"]
        assert "deletionTimestamp" not in (await driver.api.get(PODS, "team", "mnist-1"))["metadata"]
    finally:
        kubectl("delete", "nodes", "--all")


async def test_only_worker_leaves_node_that_is_not_ready(
    harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    kubectl, driver = harness.server.kubectl, harness.driver
    monkeypatch.setenv("DISTTRAIN_UNHEALTHY_CONDITIONS", "KernelDeadlock")
    harness.start_operator()
    try:
        for node in ("node-1", "node-2"):
            create_node(harness.server, node, cpu="8")
        await harness.submit("mnist", workers=1)
        (agent,) = await harness.start_agents("mnist", 1)
        await harness.form_group("mnist", [agent], 1)
        await agent.stop()
        await harness.condition("mnist", "WorkersReady", "False")
        status = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
        kubectl("patch", "node/node-1", "--subresource=status", "-p", json.dumps(status))

        token = await driver.token(await driver.start_pod("mnist-1", node="node-2"))
        assert (await driver.job("mnist"))["status"]["incarnation"] == 1
        harness.agents.append(SimulatedAgent(lambda: [o.stream_port for o in harness.operators], token))
        await harness.form_group("mnist", harness.agents[-1:], 2)
        await driver.until(lambda: "mnist-0" not in kubectl("get", "pods", "-n", "team"))
        recovery = (await driver.job("mnist"))["status"]["recovery"]
        assert "node node-1 is not ready" in recovery["last"]["cause"]
    finally:
        kubectl("delete", "nodes", "--all")


async def test_job_deletion_ends_handover(harness: OperatorHarness) -> None:
    kubectl = harness.server.kubectl
    harness.start_operator()
    staying, evicted = await harness.run_job("mnist")
    staying.send_report(TRAINING)
    evicted.send_report(TRAINING)
    await harness.driver.until(lambda: '"Memory"' in kubectl("get", "dtj/mnist", "-n", "team", "-o", "json"))
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "mnist-1", "namespace": "team"}}
    kubectl("create", "--raw", PODS.path("team", "mnist-1", "eviction"), "-f", "-", text=json.dumps(body))
    evicted.send_report(replace(TRAINING, holds_sigterm=True))
    await harness.driver.until(lambda: evicted.assignment.handover_seconds)
    await harness.driver.until(lambda: "mnist-2" in kubectl("get", "pods", "-n", "team"))
    kubectl("delete", "dtj/mnist", "-n", "team")
    assert await harness.driver.until(lambda: evicted.assignment.stop) == "the job was deleted"
