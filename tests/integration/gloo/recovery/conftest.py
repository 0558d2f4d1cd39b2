"""Fixtures that run real agents, with three ranks each, against an agent server in place of the operator."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import StrategyConfig
from support.harness.agent_process import AgentProcess
from support.harness.agent_server import Rig, make_certificates
from support.harness.agents import StartAgent


@pytest.fixture
def start(tmp_path: Path) -> Iterator[StartAgent]:
    """Return a function that starts an agent. Without a URL, the agent runs standalone."""
    agents: list[AgentProcess] = []

    def start_agent(
        *args: str, url: str = "", ca: str = "", timeout: float | None = None, processes: int = 3, worker: str = "a",
        strategy: StrategyConfig | None = None,
    ) -> AgentProcess:  # fmt: skip
        run = RunConfig(
            entrypoint="support.tasks.faulty:build", args=args, processes_per_worker=processes, grace_seconds=6.0,
            checkpoint=CheckpointConfig(every_steps=10_000), hang_timeout_seconds=timeout,
            strategy=strategy or StrategyConfig(), snapshot_every_steps=5,
        )  # fmt: skip
        folder = tmp_path / worker
        folder.mkdir()
        agent = AgentProcess(folder, run, url, ca, volume=tmp_path / "volume")
        agent.write_token(f"token-of-{worker}")
        agents.append(agent.configure(worker_index=ord(worker) - ord("a")).start_warm())
        return agents[-1]

    yield start_agent
    for agent in agents:
        agent.cleanup()


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    """The agent server."""
    rig = Rig(make_certificates(tmp_path))
    await rig.start()
    yield rig
    await rig.stop()
