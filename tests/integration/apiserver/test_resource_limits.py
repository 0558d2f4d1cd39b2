"""Tests the operator with a real scheduler on nodes without kubelets, and under a memory limit."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import pytest

from support.harness.control_plane import create_node, run_scheduler
from support.harness.limits import temporary_cgroup
from support.harness.operator_harness import OperatorHarness, SimulatedAgent

pytestmark = pytest.mark.server


async def test_partly_scheduled_group_waits_for_the_rest(harness: OperatorHarness, tmp_path: Path) -> None:
    harness.start_operator()
    create_node(harness.server, "node-1", cpu="1")
    try:
        with run_scheduler(harness.server, tmp_path):
            await harness.submit("mnist", resources={"limits": {"cpu": "700m", "memory": "1Gi"}})
            ready = await harness.driver.until(lambda: get_unschedulable_message(harness))
            assert "Insufficient cpu" in ready
            # The scheduler may bind one pod after it has reported the other as unschedulable.
            (placed,) = await harness.driver.until(lambda: list_scheduled_pods(harness))
            (other,) = {"mnist-0", "mnist-1"} - {placed}
            agents = {placed: await start_scheduled_pod(harness, placed)}
            await harness.driver.until(lambda: agents[placed].assignment)
            assert agents[placed].assignment is not None and agents[placed].assignment.membership is None
            create_node(harness.server, "node-2", cpu="1")
            await harness.driver.until(lambda: are_both_scheduled(harness))
            agents[other] = await start_scheduled_pod(harness, other)
            await harness.form_group("mnist", [agents["mnist-0"], agents["mnist-1"]], incarnation=1)
    finally:
        harness.server.kubectl("delete", "nodes", "--all")


async def get_unschedulable_message(harness: OperatorHarness) -> str | None:
    ready = await harness.condition("mnist", "WorkersReady", "False")
    return str(ready["message"]) if ready["reason"] == "Unschedulable" else None


async def list_scheduled_pods(harness: OperatorHarness) -> list[str]:
    return [p["metadata"]["name"] for p in await harness.driver.pods("mnist") if p["spec"].get("nodeName")]


async def are_both_scheduled(harness: OperatorHarness) -> bool:
    return len(await list_scheduled_pods(harness)) == 2


async def start_scheduled_pod(harness: OperatorHarness, name: str) -> SimulatedAgent:
    """Start a scheduled pod and connect its agent."""
    token = await harness.driver.token(await harness.driver.start_pod(name, bind=False))
    harness.agents.append(SimulatedAgent(lambda: [o.stream_port for o in harness.operators], token))
    return harness.agents[-1]


async def test_job_survives_operator_oom_kill(harness: OperatorHarness) -> None:
    first = harness.start_operator()
    agents = await harness.run_job("mnist")
    with temporary_cgroup() as group:
        group.enter(first.process.pid)
        group.limit_memory(group.memory() + 1024 * 1024)
        for number in range(200):
            if first.process.poll() is not None:
                break
            await harness.submit(f"more-{number}", suspend=True)
        assert await asyncio.to_thread(first.process.wait, 60) == -signal.SIGKILL, "killed by the kernel"
    second = await harness.wait_for_leader()
    await harness.driver.until(lambda: second.count("agents_connected") == 2)
    assert (await harness.driver.job("mnist"))["status"]["incarnation"] == 1
    harness.fail_rank(agents[1], incarnation=1)
    await harness.form_group("mnist", agents, incarnation=2)
