"""Tests drills against a real agent and its ranks."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import replace

import pytest

from disttrain_contract.drill import DrillExitCode, DrillRequest, Fault
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState
from disttrain_runtime.agent.fault_injection import find_ranks, main
from tests.support.fakes.task_agent import (
    RECONFIGURABLE_RANK,
    SLEEPING_RANK,
    TASK,
    UID,
    find_fork_servers,
    find_lines,
    start_task,
)
from tests.support.harness.agent_process import AgentProcess, children, make_assignment, until
from tests.support.harness.agent_server import Rig

MakeAgent = Callable[[RunConfig], AgentProcess]


async def test_finds_forked_ranks_but_not_fork_server(standalone_agent: MakeAgent) -> None:
    agent = start_task(standalone_agent, SLEEPING_RANK)
    await until(lambda: agent.output.count("] up ") == 2)
    (fork_server,) = find_fork_servers(agent)
    found = {r.rank: r.pid for r in find_ranks(agent.pid)}
    assert set(found) == {0, 1} and set(found.values()) == set(children(agent.pid)) - {fork_server}


@pytest.mark.parametrize("kind", ["task", "command"])
async def test_agent_reports_killed_rank(standalone_agent: MakeAgent, kind: str) -> None:
    command = RunConfig(
        command=("sh", "-c", "echo up; sleep 100"), processes_per_worker=2, grace_seconds=TASK.grace_seconds
    )
    agent = start_task(standalone_agent, SLEEPING_RANK) if kind == "task" else standalone_agent(command).start()
    await until(lambda: agent.output.count("] up") == 2)
    assert main([Fault.KILL_RANK, "--rank", "1"], {}, agent.pid) == DrillExitCode.DONE
    assert await agent.wait_for_exit() == 128 + signal.SIGKILL
    failure = agent.termination_report.failure
    assert failure and (failure.rank, failure.failure_class) == (1, FailureClass.SIGNAL)


async def test_agent_injects_scheduled_fault(connected_agent: Callable[..., AgentProcess], rig: Rig) -> None:
    agent = start_task(connected_agent, RECONFIGURABLE_RANK)
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1)))
    await until(lambda: all(find_lines(agent, f"[rank {rank}] up") for rank in (0, 1)))
    await rig.until(lambda: rig.hub.assign(UID, replace(make_assignment(1), drill=DrillRequest(Fault.KILL_RANK, 1))))
    await until(lambda: rig.hub.report_of(UID).report.state is AgentState.FAILED)
    failure = rig.hub.report_of(UID).report.failure
    assert (failure.rank, failure.failure_class) == (1, FailureClass.SIGNAL)
    assert "as scheduled by spec.drill" in agent.output and "drill: rank 1 after step 3\n" in agent.output
