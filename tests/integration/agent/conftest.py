"""Fixtures that create real agents, and an agent server for them to connect to."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from disttrain_contract.env import RunConfig
from support.harness.agent_process import AgentProcess
from support.harness.agent_server import Certificates, Rig, make_certificates

MakeAgent = Callable[[RunConfig], AgentProcess]


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return make_certificates(tmp_path_factory.mktemp("tls"))


@pytest.fixture
async def rig(certificates: Certificates) -> AsyncIterator[Rig]:
    rig = Rig(certificates)
    await rig.start()
    yield rig
    await rig.stop()


@pytest.fixture
def standalone_agent(tmp_path: Path) -> Iterator[MakeAgent]:
    """Return a factory for unstarted agents without an operator."""
    agents: list[AgentProcess] = []

    def make(run: RunConfig) -> AgentProcess:
        agents.append(AgentProcess(tmp_path, run, volume=tmp_path / "volume"))
        return agents[-1]

    yield make
    for agent in agents:
        agent.cleanup()


@pytest.fixture
def connected_agent(tmp_path: Path, rig: Rig) -> Iterator[Callable[..., AgentProcess]]:
    """Return a factory for unstarted agents that connect to `rig`, or to a proxy at `port`."""
    agents: list[AgentProcess] = []

    def make(run: RunConfig, port: int = 0) -> AgentProcess:
        url = f"wss://localhost:{port or rig.port}"
        agents.append(AgentProcess(tmp_path, run, url, rig.certificates.ca, volume=tmp_path / "volume"))
        return agents[-1]

    yield make
    for agent in agents:
        agent.cleanup()
