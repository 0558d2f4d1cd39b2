"""A drill inside a pod of a whole agent: the rank that is meant dies, and the agent says what a drill waits for."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.support.harness.agent_process import AgentProcess, children, go, until
from tests.support.harness.agent_server import Rig
from tests.unit.runtime.agent.test_task_jobs import OBEDIENT, SLEEP, TASK, UID, parent_of, said, task

from disttrain_contract.drill import DrillExitCode, DrillRequest, Fault
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState
from disttrain_runtime.agent.fault_injection import main, ranks

Alone = Callable[[RunConfig], AgentProcess]


async def test_of_a_tasks_processes_the_forked_ranks_are_found_and_the_warm_parent_is_not(alone: Alone) -> None:
    agent = task(alone, SLEEP)
    await until(lambda: agent.output.count("] up ") == 2)
    (parent,) = parent_of(agent)
    found = {r.rank: r.pid for r in ranks(agent.pid)}
    assert set(found) == {0, 1} and set(found.values()) == set(children(agent.pid)) - {parent}


@pytest.mark.parametrize("kind", ["task", "command"])
async def test_the_rank_that_a_drill_kills_is_the_one_that_the_agent_names(alone: Alone, kind: str) -> None:
    command = RunConfig(
        command=("sh", "-c", "echo up; sleep 100"), processes_per_worker=2, grace_seconds=TASK.grace_seconds
    )
    agent = task(alone, SLEEP) if kind == "task" else alone(command).start()
    await until(lambda: agent.output.count("] up") == 2)
    assert main([Fault.KILL_RANK, "--rank", "1"], {}, agent.pid) == DrillExitCode.DONE
    assert await agent.wait_for_exit() == 128 + signal.SIGKILL
    failure = agent.termination_report.failure
    assert failure and (failure.rank, failure.failure_class) == (1, FailureClass.SIGNAL)


async def test_an_agent_breaks_the_rank_that_its_job_has_planned_to_lose(
    dialling: Callable[..., AgentProcess], rig: Rig
) -> None:
    agent = task(dialling, OBEDIENT)
    await rig.until(lambda: rig.hub.assign(UID, go(1)))
    await until(lambda: all(said(agent, f"[rank {rank}] up") for rank in (0, 1)))
    await rig.until(lambda: rig.hub.assign(UID, replace(go(1), drill=DrillRequest(Fault.KILL_RANK, 1))))
    await until(lambda: rig.hub.report_of(UID).report.state is AgentState.FAILED)
    failure = rig.hub.report_of(UID).report.failure
    assert (failure.rank, failure.failure_class) == (1, FailureClass.SIGNAL)
    assert (
        "a fire drill that the job has planned" in agent.output and "fire drill: rank 1 after step 3\n" in agent.output
    )
