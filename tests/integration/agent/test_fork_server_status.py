"""Tests fork server failures with a real agent and the real planner."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from pathlib import Path

import pytest

from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import Status
from support.fakes.rank import BLOCK
from support.fakes.task_agent import (
    TASK,
    TRAINING_RANK,
    USE_FAKE_WORKER,
    find_fork_servers,
)
from support.harness.agent_server import Rig
from support.harness.planner_loop import PlannerLoop


def get_warning(status: Status) -> str:
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    return ready.message if ready is not None and ready.reason == "ForkServerUnavailable" else ""


async def test_condition_follows_fork_server(rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = tmp_path / "gate"
    gate.touch()
    only_in_server = "import sys\nif 'disttrain_runtime.agent.forkserver.server' in sys.orig_argv: block()"
    monkeypatch.setenv("WHEN_IMPORTED", BLOCK.format(path=str(gate)) + only_in_server)
    monkeypatch.setenv("DISTTRAIN_PROGRAM", TRAINING_RANK)
    with closing(PlannerLoop(rig, tmp_path, TASK)) as loop:
        (agent,) = loop.agents
        loop.start(
            before=USE_FAKE_WORKER
            + "from disttrain_runtime.agent.forkserver import client; client.READY_SECONDS = 0.05\n"
        )
        status = await loop.run_until(lambda s: get_warning(s) and agent.output.count("] up") == 2)
        assert "not ready within" in get_warning(status)

        gate.unlink()
        await loop.run_until(lambda s: not get_warning(s))

        gate.touch()
        os.kill(find_fork_servers(agent)[0], signal.SIGKILL)
        status = await loop.run_until(get_warning)
        assert status.recoveries == 0
