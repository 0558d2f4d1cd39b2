"""Tests real agents with a rank that is neither dead nor hung, but exits too early or is slow."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from support.harness.agent_process import until
from support.harness.agent_server import Rig
from support.harness.agents import UID, StartAgent, assignment, latest_report, rank_processes, start_connected
from support.harness.limits import temporary_cgroup

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("fault", "blamed"), [("os_exit", FailureClass.NETWORK), ("sys_exit", FailureClass.CODE)])
async def test_early_exit_with_code_zero_is_a_failure(
    start: StartAgent, rig: Rig, fault: str, blamed: FailureClass
) -> None:
    """The rank exits with code 0 in a step, either with os._exit or with sys.exit."""
    agent = start_connected(start, rig, f"--fault={fault}")
    await until(lambda: rig.hub.assign(UID, assignment(1)), "the agent")
    await until(lambda: (r := latest_report(rig, 1)) and r.failure, "the failure", seconds=90)
    report = latest_report(rig, 1)
    assert report is not None and report.failure is not None and report.state is AgentState.FAILED
    assert report.failure.failure_class is blamed, report.failure
    rig.hub.assign(UID, assignment(2))
    await until(lambda: (r := latest_report(rig, 2)) and r.restore, "the next group", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.restore is not None
    assert (report.restore.source, report.restore.step, report.restore.digest) == ("memory", 30, ""), "nothing is lost"
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output


async def test_throttled_rank_is_reported_as_straggler(start: StartAgent, rig: Rig) -> None:
    agent = start("--steps=1000000", url=f"wss://localhost:{rig.port}", ca=rig.certificates.ca)
    await until(lambda: rig.hub.assign(UID, assignment(1)), "the agent")
    await until(lambda: "disttrain: step 1/" in agent.output, "the first step", seconds=90)
    slow = rank_processes(agent)[1]
    with temporary_cgroup() as group:
        group.enter(slow)
        group.processor(0.05)
        await until(
            lambda: (r := latest_report(rig, 1)) and r.progress and r.progress.straggler, "a straggler", seconds=90
        )
        report = latest_report(rig, 1)
        assert report is not None and report.progress is not None and report.progress.straggler is not None
        assert report.progress.straggler.rank == 1 and report.progress.straggler.factor >= 1.5
        assert report.state is AgentState.RUNNING and report.failure is None and report.stall is None
        agent.cleanup()
