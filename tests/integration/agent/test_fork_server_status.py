"""Tests fork server failures with a real agent and the real planner."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from disttrain_operator.core.conditions import ConditionType, find, is_true
from support.harness.planner_loop import PlannerLoop
from tests.support.fakes.rank import BLOCK
from tests.support.fakes.task_agent import (
    RECONFIGURABLE_RANK,
    SHORT_SPARE_DELAY,
    TASK,
    USE_FAKE_WORKER,
    find_fork_servers,
)
from tests.support.harness.agent_server import Rig


async def test_condition_and_spare_follow_fork_server(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = tmp_path / "gate"
    gate.touch()
    only_in_server = "import sys\nif 'disttrain_runtime.agent.forkserver.server' in sys.orig_argv: block()"
    monkeypatch.setenv("WHEN_IMPORTED", BLOCK.format(path=str(gate)) + only_in_server)
    monkeypatch.setenv("DISTTRAIN_PROGRAM", RECONFIGURABLE_RANK)
    with closing(PlannerLoop(rig, tmp_path, TASK)) as loop:
        (agent,) = loop.agents
        loop.start(
            before=USE_FAKE_WORKER
            + SHORT_SPARE_DELAY
            + "from disttrain_runtime.agent.forkserver import client; client.READY_SECONDS = 0.05\n"
        )
        status = await loop.run_until(
            lambda s: find(s.conditions, ConditionType.FAST_RESTART) and agent.output.count("] up") == 2
        )
        condition = find(status.conditions, ConditionType.FAST_RESTART)
        assert condition and condition.status == "False" and "not ready within" in condition.message

        gate.unlink()
        await loop.run_until(
            lambda s: is_true(s.conditions, ConditionType.FAST_RESTART) and "[spare] up" in agent.output
        )

        gate.touch()
        os.kill(find_fork_servers(agent)[0], signal.SIGKILL)
        status = await loop.run_until(lambda s: not is_true(s.conditions, ConditionType.FAST_RESTART))
        assert status.recoveries == 0


async def test_recovery_with_spare_does_not_wait_for_fork_server(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = tmp_path / "gate"
    monkeypatch.setenv("WHEN_IMPORTED", BLOCK.format(path=str(gate)) + "block()")
    monkeypatch.setenv("DISTTRAIN_PROGRAM", RECONFIGURABLE_RANK)
    with closing(PlannerLoop(rig, tmp_path, TASK)) as loop:
        (agent,) = loop.agents
        loop.start(
            before=USE_FAKE_WORKER
            + SHORT_SPARE_DELAY
            + "from disttrain_runtime.agent.forkserver import client; client.READY_SECONDS = 300\n"
        )
        await loop.run_until(lambda _: agent.output.count("] up ") == 3)
        gate.touch()
        os.kill(find_fork_servers(agent)[0], signal.SIGKILL)
        await loop.run_until(lambda s: find(s.conditions, ConditionType.FAST_RESTART))
        os.kill(int(agent.output.split("[rank 1] up ")[1].split()[0]), signal.SIGKILL)
        await loop.run_until(lambda _: "incarnation 2: started 1" in agent.output, seconds=20)
