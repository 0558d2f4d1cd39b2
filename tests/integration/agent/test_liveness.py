"""An agent that has lost the operator tells its peers, which report it. The pods are two loopback addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_runtime.agent.reporting import liveness
from disttrain_runtime.agent.reporting.liveness import PeerLiveness, is_healthy
from support.harness.agent_process import AgentProcess, make_assignment, python, until
from support.harness.agent_server import Proxy, Rig, pod

AGENT, PEER = "127.0.111.1", "127.0.111.2"


@pytest.mark.parametrize(
    ("state", "stall", "expected"),
    [
        (AgentState.RUNNING, None, True),
        (AgentState.RUNNING, {"severity": Severity.WARNING, "busy": True}, True),
        (AgentState.RUNNING, {"severity": Severity.OVERDUE, "in_collective": True}, True),
        (AgentState.RUNNING, {"severity": Severity.OVERDUE}, False),
        (AgentState.RUNNING, {"severity": Severity.HUNG, "stopped": True}, False),
        (AgentState.FAILED, None, False),
    ],
)
def test_pod_with_a_stuck_or_failed_rank_is_not_healthy(state: AgentState, stall: dict | None, expected: bool) -> None:
    found = stall and Stall(step=3, phase=Phase.BETWEEN_STEPS, seconds=200.0, observed=True, **stall)
    assert is_healthy(Report(incarnation=1, state=state, stall=found)) == expected


async def test_announcement_expires_and_other_data_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "LEASE_SECONDS", 0.2)
    monkeypatch.setattr(liveness, "POLL_SECONDS", 0.02)
    seen: list[tuple[str, ...]] = []
    listener = PeerLiveness("b", "127.0.112.2", lambda: False, lambda: seen.append(listener.live_peers))
    sender = PeerLiveness("a", "127.0.112.1", lambda: not seen, lambda: None)
    listener.set_peers(["127.0.112.1"])
    sender.set_peers(["127.0.112.2"])
    await until(lambda: seen)
    for data in (b"GET / HTTP/1.1\r\n", bytes(1000)):
        reader, writer = await asyncio.open_connection("127.0.112.2", liveness.LIVENESS_PORT)
        writer.write(data)
        assert await reader.read() == b""
        writer.close()
    await until(lambda: not listener.live_peers)
    listener.close()
    sender.close()
    assert set(seen) == {("a",), ()}


async def test_agent_announces_itself_and_reports_its_peers(
    rig: Rig, connected_agent: Callable[..., AgentProcess]
) -> None:
    proxy = Proxy(rig.port)
    run = python("import time; time.sleep(100)")
    agent = connected_agent(run, port=await proxy.start()).configure(pod_ip=AGENT).start()
    peer = PeerLiveness("uid-of-b", PEER, lambda: True, lambda: None)
    peer.set_peers([AGENT])
    await rig.until(lambda: rig.hub.assign(pod("a").uid, replace(make_assignment(1), peers=(PEER,))))
    await rig.until(lambda: (report := rig.view("a").report) and report.live_peers == ("uid-of-b",))
    await until(lambda: len(agent.ranks) == 2)
    proxy.freeze()
    await until(lambda: peer.live_peers == ("uid-of-a",), "the announcement")
    peer.close()
    await proxy.stop()
