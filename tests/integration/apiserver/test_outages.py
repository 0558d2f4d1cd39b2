"""Tests the operator when the API server or etcd hangs, restarts or is restored from a backup."""

from __future__ import annotations

import asyncio
import shutil
import signal
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_operator.kube.kinds import Raw
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server


def uids(pods: list[Raw]) -> set[str]:
    return {pod["metadata"]["uid"] for pod in pods}


async def test_brief_api_server_hang_only_delays_recovery(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    agents = await harness.run_job("mnist")
    harness.server.api.signal(signal.SIGSTOP)
    harness.fail_rank(agents[1], incarnation=1)
    await asyncio.sleep(2.5)
    assert agents[0].assignment is not None and agents[0].assignment.incarnation == 1, (
        "no assignment precedes its status write"
    )
    harness.server.api.signal(signal.SIGCONT)
    await harness.form_group("mnist", agents, incarnation=2)
    assert operator.process.poll() is None and operator.is_leader, "the operator was not restarted"
    assert (await harness.driver.job("mnist"))["status"]["attempts"] == 1


async def test_api_server_outage_restarts_operator_but_not_training(harness: OperatorHarness) -> None:
    first = harness.start_operator()
    agents = await harness.run_job("mnist")
    before = uids(await harness.driver.pods("mnist"))
    harness.server.api.kill()
    assert await asyncio.to_thread(first.process.wait, 60) == 1, "it exits when its lease expires"
    assert "could not be renewed" in first.log.read_text()
    second = harness.start_operator()
    await harness.driver.until(lambda: "cannot list jobs, trying again" in second.log.read_text())
    assert second.get("/healthz") == "ok\n" and not second.is_leader
    assert agents[0].assignment is not None and agents[0].assignment.stop is None
    harness.server.api.start()
    await asyncio.to_thread(harness.server.wait_ready)
    second = await harness.wait_for_leader()
    await harness.driver.until(lambda: second.count("agents_connected") == 2)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status.get("recovery", {}).get("count", 0)) == (1, 0)
    assert uids(await harness.driver.pods("mnist")) == before
    harness.fail_rank(agents[1], incarnation=1)
    await harness.form_group("mnist", agents, incarnation=2)


async def test_etcd_hang_and_restart_only_delay_recovery(harness: OperatorHarness) -> None:
    harness.start_operator()
    agents = await harness.run_job("mnist", spread=True)
    harness.server.etcd.signal(signal.SIGSTOP)
    harness.fail_rank(agents[1], incarnation=1)
    await asyncio.sleep(2.5)
    harness.server.etcd.signal(signal.SIGCONT)
    await harness.wait_for_leader()
    await harness.form_group("mnist", agents, incarnation=2)
    harness.server.etcd.kill()
    harness.fail_rank(agents[0], incarnation=2)
    harness.server.etcd.start()
    await asyncio.to_thread(harness.server.wait_ready)
    await harness.wait_for_leader()
    await harness.form_group("mnist", agents, incarnation=3)
    status = (await harness.driver.job("mnist"))["status"]
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 2, 2), (
        "each failure counts once"
    )


def restore_etcd(server: ApiServer, copy: Path) -> None:
    """Restore etcd as its manual prescribes, with the API server stopped so that it drops its cache."""
    server.api.kill()
    server.etcd.kill()
    shutil.rmtree(server.etcd.data)
    shutil.copytree(copy, server.etcd.data)
    server.etcd.start()
    server.api.start()
    server.wait_ready()


def back_up_etcd(server: ApiServer, copy: Path) -> None:
    server.etcd.kill()
    shutil.copytree(server.etcd.data, copy)
    server.etcd.start()
    server.wait_ready()


async def test_job_recovers_after_etcd_restore(harness: OperatorHarness, tmp_path: Path) -> None:
    harness.start_operator()
    agents = await harness.run_job("mnist")
    await asyncio.to_thread(back_up_etcd, harness.server, tmp_path / "copy")
    await harness.wait_for_leader()
    harness.fail_rank(agents[1], incarnation=1)
    await harness.form_group("mnist", agents, incarnation=2)
    harness.operators[-1].end()
    await asyncio.to_thread(restore_etcd, harness.server, tmp_path / "copy")
    job = await harness.driver.until(lambda: harness.driver.job("mnist"))
    assert job["status"]["incarnation"] == 1
    await harness.wait_for_leader()
    for agent in agents:  # the next group forms only after the ranks of the old one have exited
        await harness.driver.until(lambda a=agent: a.assignment and a.assignment.incarnation == 3)
        agent.send_report(Report(incarnation=2, state=AgentState.IDLE))
    await harness.form_group("mnist", agents, incarnation=3)
    assert "StatusRolledBack" in harness.server.kubectl("get", "events", "-n", "team")
