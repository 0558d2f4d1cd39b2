"""Tests that the ranks of a real agent are found."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
from support.fakes.task_agent import (
    SLEEPING_RANK,
    TASK,
    find_fork_servers,
    start_task,
)
from support.harness.agent_process import AgentProcess, children, until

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
    os.kill({r.rank: r.pid for r in find_ranks(agent.pid)}[1], signal.SIGKILL)
    assert await agent.wait_for_exit() == 128 + signal.SIGKILL
    failure = agent.termination_report.failure
    assert failure and (failure.rank, failure.failure_class) == (1, FailureClass.SIGNAL)
