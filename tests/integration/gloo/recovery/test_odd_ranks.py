"""Whole agents with real groups of three ranks: one is odd without being dead or hung. It leaves too early, or is slow."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from tests.support.harness.agent_process import until
from tests.support.harness.agent_server import Rig

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState
from support.harness.agents import UID, StartAgent, assignment, latest_report, rank_processes, start_connected
from support.harness.limits import temporary_cgroup

pytestmark = [pytest.mark.torch, pytest.mark.timeout(180)]


@pytest.mark.more
@pytest.mark.parametrize(("fault", "blamed"), [("leaves", FailureClass.NETWORK), ("exits", FailureClass.CODE)])
async def test_a_rank_that_ends_well_too_early_is_no_success_and_starts_again_with_the_others(
    start: StartAgent, rig: Rig, fault: str, blamed: FailureClass
) -> None:
    """Exit code 0, the first time without a word, the second time by sys.exit within a step."""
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
    assert (report.restore.source, report.restore.step) == ("survivor", 30), "nothing is lost"
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.more
async def test_a_rank_that_gets_a_twentieth_of_a_core_is_named_and_neither_hung_nor_ended(
    start: StartAgent, rig: Rig
) -> None:
    agent = start("--steps=1000000", url=f"wss://localhost:{rig.port}", ca=rig.certificates.ca)
    await until(lambda: rig.hub.assign(UID, assignment(1)), "the agent")
    await until(lambda: "] step 1/" in agent.output, "the first step", seconds=90)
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
