"""Tests the reconnect delay and the flush of `OperatorClient`. See test_operator_connection for whole agents."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path, PurePosixPath

import pytest
from hypothesis import given
from hypothesis import strategies as st
from websockets.asyncio.client import ClientConnection

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import LEASE_SECONDS
from disttrain_runtime.agent.reporting import operator_client
from disttrain_runtime.agent.reporting.operator_client import OperatorClient, OperatorEndpoint, compute_reconnect_delay
from support.harness.agent_process import until
from support.harness.agent_server import Rig


@given(st.integers(0, 10**6), st.booleans(), st.floats(0, 1))
def test_reconnect_delay_is_shorter_than_lease(failures: int, not_leader: bool, fraction: float) -> None:
    assert 0 <= compute_reconnect_delay(failures, not_leader, fraction) < LEASE_SECONDS


def test_reconnect_delay_grows() -> None:
    delays = [compute_reconnect_delay(failures, False, 1.0) for failures in range(12)]
    assert delays == sorted(delays) and delays[0] < 0.2 and delays[-1] > 3


def test_reconnect_delay_is_shorter_for_wrong_replica() -> None:
    assert all(compute_reconnect_delay(n, True, 1.0) < compute_reconnect_delay(n, False, 1.0) for n in range(12))


async def test_flush_and_connection_callbacks(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("token-of-a")
    report = Report(incarnation=1, state=AgentState.RUNNING)
    endpoint = OperatorEndpoint(f"wss://localhost:{rig.port}", rig.certificates.ca, PurePosixPath(tmp_path / "token"))
    changes: list[bool] = []
    client = OperatorClient(endpoint, lambda: report, lambda _: None, changes.append)
    running = asyncio.create_task(client.run())
    assert not await client.flush(0.0), "it is not connected yet"
    await rig.until(lambda: rig.view("a").report == report)
    report = Report(incarnation=1, state=AgentState.FINISHED)
    assert await client.flush(20.0)
    assert rig.view("a").report == report and changes == [True]
    await rig.stop()
    await until(lambda: changes == [True, False], "the disconnect")
    running.cancel()


async def test_follower_at_start_is_not_logged(
    rig: Rig, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def elect_leader(*_: object) -> float:
        rig.leader = True
        return 0.0

    monkeypatch.setattr(operator_client, "compute_reconnect_delay", elect_leader)
    monkeypatch.setattr(operator_client, "QUIET_START_SECONDS", 600.0)
    (tmp_path / "token").write_text("token-of-a")
    endpoint = OperatorEndpoint(f"wss://localhost:{rig.port}", rig.certificates.ca, PurePosixPath(tmp_path / "token"))
    changes: list[bool] = []
    report, rig.leader = Report(incarnation=1, state=AgentState.RUNNING), False
    running = asyncio.create_task(OperatorClient(endpoint, lambda: report, lambda _: None, changes.append).run())
    await until(lambda: changes == [True], "the connection")
    assert "not connected" not in caplog.text
    await rig.stop()
    await until(lambda: "not connected" in caplog.text, "the warning")
    running.cancel()


async def test_ended_connections_are_freed(rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refusals = iter(range(4, -1, -1))

    def elect_leader_last(*_: object) -> float:
        rig.leader = not next(refusals, 0)
        return 0.05

    def count_connections() -> int:
        return sum(type(each) is ClientConnection for each in gc.get_objects())

    monkeypatch.setattr(operator_client, "compute_reconnect_delay", elect_leader_last)
    (tmp_path / "token").write_text("token-of-a")
    endpoint = OperatorEndpoint(f"wss://localhost:{rig.port}", rig.certificates.ca, PurePosixPath(tmp_path / "token"))
    changes: list[bool] = []
    report, rig.leader = Report(incarnation=1, state=AgentState.RUNNING), False
    before = count_connections()
    running = asyncio.create_task(OperatorClient(endpoint, lambda: report, lambda _: None, changes.append).run())
    gc.disable()  # An agent allocates so little that the collector rarely runs by itself.
    try:
        await until(lambda: changes == [True], "the connection")
        assert count_connections() <= before + 2, "only the last refused one may still be closing"
    finally:
        gc.enable()
        running.cancel()


@pytest.mark.parametrize("is_exiting", [False, True])
async def test_no_warning_after_exit(
    is_exiting: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operator_client, "QUIET_START_SECONDS", 0.0)
    endpoint = OperatorEndpoint("ws://localhost:1", "", PurePosixPath(tmp_path / "missing"))
    client = OperatorClient(endpoint, lambda: Report(incarnation=1, state=AgentState.FINISHED), print, print)
    client.is_exiting = is_exiting
    running = asyncio.create_task(client.run())
    await asyncio.sleep(0)  # Without a token, the first attempt fails before it waits for anything.
    running.cancel()
    assert ("not connected" in caplog.text) != is_exiting
