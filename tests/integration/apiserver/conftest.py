"""Provides one real API server for the session and a clean operator harness for each test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from support.harness import apiserver
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    apiserver.require_binaries()
    with apiserver.run_server(tmp_path_factory.mktemp("apiserver")) as instance:
        yield instance


@pytest.fixture
async def harness(server: ApiServer, tmp_path: Path) -> AsyncIterator[OperatorHarness]:
    instance = OperatorHarness(server, tmp_path)
    yield instance
    for agent in instance.agents:
        await agent.stop()
    for operator in instance.operators:
        operator.end()
    await instance.driver.api.__aexit__()
    await asyncio.to_thread(server.revive)
    server.kubectl(
        "delete", "dtj,pods,svc,pvc,pdb,events", "--all", "-n", "team", "--grace-period=0", "--force", check=False
    )
    server.kubectl("delete", "lease", "--all", "-n", "disttrain-system")
