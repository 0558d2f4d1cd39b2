"""Tests the agent hub over real TLS sockets: authentication, reports, assignments, leases and rate limits."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

import pytest
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus

from disttrain_contract.agent_protocol import AgentState, Assignment, Membership, Report, decode_assignment, encode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import LEASE_SECONDS, MAX_MESSAGE_BYTES, Failure, Progress
from disttrain_operator.agent_server import connection as limits
from disttrain_operator.agent_server import hub as hub_module
from disttrain_operator.agent_server import server as server_module
from support.harness.agent_server import WAIT_SECONDS, Proxy, Rig, pod

IDLE = Report(incarnation=0, state=AgentState.IDLE)
RUNNING = Report(incarnation=1, state=AgentState.RUNNING, processes=2)
FAILURE = Failure(rank=1, local_rank=1, exit_code=1, failure_class=FailureClass.CODE, message="ValueError: no")
FAILED = replace(RUNNING, state=AgentState.FAILED, failure=FAILURE)
MEMBERS = Membership(incarnation=1, workers=1, processes_per_worker=2, master_addr="10.0.0.1", master_port=29501)
ASSIGNMENT = Assignment(job_uid="j", incarnation=1, membership=MEMBERS)


@asynccontextmanager
async def agent(rig: Rig, name: str = "a", port: int | None = None, **options: Any) -> AsyncIterator[ClientConnection]:
    """Connect as the agent of the named pod."""
    headers = {"Authorization": options.pop("authorization", f"Bearer token-of-{name}")}
    url = f"wss://127.0.0.1:{port or rig.port}/v1/stream"
    options = {"ping_interval": 0.5, "close_timeout": 0.2, "compression": None, "proxy": None} | options
    async with connect(url, ssl=rig.certificates.client(), additional_headers=headers, **options) as stream:
        yield stream


async def receive(stream: ClientConnection) -> Assignment:
    async with asyncio.timeout(WAIT_SECONDS):
        return decode_assignment(await stream.recv())


async def wait_for_close(stream: ClientConnection) -> tuple[int, str]:
    """Wait until the hub closes the stream, and return the close code and reason."""
    async with asyncio.timeout(WAIT_SECONDS):
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                await stream.recv()
    frame = closed.value.rcvd
    return (frame.code, frame.reason) if frame else (0, "")


async def test_report_is_stored(rig: Rig) -> None:
    assert rig.view("a") == hub_module.AgentStatus()
    async with agent(rig) as stream:
        await rig.until(lambda: rig.view("a").connected)
        await stream.send(encode(FAILED))
        await rig.until(lambda: rig.view("a").report)
        view = rig.view("a")
        assert view.report == FAILED and view.connected and not view.lost
        assert view.report_age is not None and view.report_age < WAIT_SECONDS
    await rig.until(lambda: not rig.view("a").connected)
    assert rig.view("a").report == FAILED, "the last report outlives the stream"
    assert {identity.name for identity in rig.changes} == {"a"}


async def test_reconnect_keeps_first_seen_time(rig: Rig) -> None:
    async with agent(rig):
        await rig.until(lambda: rig.view("a").connected)
    before = rig.view("a").known_seconds
    async with agent(rig):
        await rig.until(lambda: rig.view("a").connected)
        assert rig.view("a").known_seconds > before > 0.0


async def test_assignment_is_sent_only_when_changed(rig: Rig) -> None:
    assert not rig.hub.assign(pod("a").uid, ASSIGNMENT)
    async with agent(rig) as stream:
        await rig.until(lambda: rig.view("a").connected)
        for _ in range(3):
            assert rig.hub.assign(pod("a").uid, ASSIGNMENT)
        assert await receive(stream) == ASSIGNMENT
        rig.hub.assign(pod("a").uid, ASSIGNMENT)
        await (await stream.ping())  # Everything sent earlier has arrived.
        rig.hub.assign(pod("a").uid, replace(ASSIGNMENT, stop="suspended"))
        assert (await receive(stream)).stop == "suspended"
    async with agent(rig) as stream:
        await rig.until(lambda: rig.hub.assign(pod("a").uid, ASSIGNMENT))
        assert await receive(stream) == ASSIGNMENT, "a new connection gets it again"


@pytest.mark.parametrize("header", ["", "Bearer", "Bearer forged", "token-of-a", "Bearer token-of-\xe9"])
async def test_invalid_token_is_rejected(rig: Rig, header: str) -> None:
    rig.known = lambda name: name == "b"
    with pytest.raises(InvalidStatus) as refused:
        async with agent(rig, authorization=header):
            pass
    assert refused.value.response.status_code == 401
    assert rig.hub.connected == 0 and not rig.changes


async def test_only_accepted_tokens_are_cached(rig: Rig) -> None:
    for _ in range(3):
        async with agent(rig):
            pass
    assert rig.reviews == 1
    for _ in range(3):
        with suppress(InvalidStatus):
            async with agent(rig, authorization="Bearer forged"):
                pass
    assert rig.reviews == 4


async def test_failed_review_returns_503(rig: Rig) -> None:
    rig.broken = True
    with pytest.raises(InvalidStatus) as refused:
        async with agent(rig):
            pass
    assert refused.value.response.status_code == 503


async def test_follower_returns_503(rig: Rig) -> None:
    rig.leader = False
    with pytest.raises(InvalidStatus) as refused:
        async with agent(rig):
            pass
    assert refused.value.response.status_code == 503
    assert rig.reviews == 0


async def test_lost_leadership_drops_all_agents(rig: Rig) -> None:
    async with agent(rig) as stream:
        await stream.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report)
        rig.leader = False
        await wait_for_close(stream)
        assert rig.view("a") == hub_module.AgentStatus()


async def test_newer_stream_replaces_older(rig: Rig) -> None:
    async with agent(rig, ping_interval=None) as old:  # It stays silent, like a half-open connection.
        await old.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report == RUNNING)
        async with agent(rig) as new:
            await wait_for_close(old)
            await new.send(encode(FAILED))
            await rig.until(lambda: rig.view("a").report == FAILED)
            assert rig.view("a").connected and rig.hub.connected == 1
            assert rig.hub.assign(pod("a").uid, ASSIGNMENT)
            assert await receive(new) == ASSIGNMENT


@pytest.mark.parametrize(
    ("garbage", "code"),
    [
        ("not json", 1007),
        ("[" * 60_000, 1007),
        ('{"incarnation": "many", "state": "idle"}', 1007),
        ("x" * (MAX_MESSAGE_BYTES + 1), 1009),
        (b"\x00\x01", 1003),
    ],
)
async def test_invalid_message_closes_stream_and_blocks_reconnect(rig: Rig, garbage: str | bytes, code: int) -> None:
    async with agent(rig, "bad") as bad, agent(rig, "good") as good:
        await bad.send(encode(RUNNING))
        await rig.until(lambda: rig.view("bad").report)
        await bad.send(garbage)
        assert (await wait_for_close(bad))[0] == code
        assert rig.view("bad").report == RUNNING, "the last valid report is retained"
        with pytest.raises(InvalidStatus) as refused:
            async with agent(rig, "bad"):
                pass
        assert refused.value.response.status_code == 429
        await good.send(encode(FAILED))
        await rig.until(lambda: rig.view("good").report == FAILED)


async def test_report_flood_keeps_the_latest(rig: Rig) -> None:
    async with agent(rig) as stream:
        many = limits.MAX_FRAMES - 10  # Below the limit that closes the stream.
        for step in range(many):
            await stream.send(encode(replace(RUNNING, incarnation=step)))
        await rig.until(lambda: (report := rig.view("a").report) and report.incarnation == many - 1)
        assert len(rig.changes) < many / 2


async def test_frame_flood_closes_stream(rig: Rig) -> None:
    async with agent(rig) as stream:
        with suppress(ConnectionClosed):
            for _ in range(50 * limits.MAX_FRAMES):
                await stream.ping()
        assert (await wait_for_close(stream))[0] == 1008


async def test_first_progress_notifies_immediately(rig: Rig) -> None:
    async with agent(rig) as stream:
        await stream.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report)
        before = len(rig.changes)
        await stream.send(encode(replace(RUNNING, progress=Progress(step=7))))
        await (await stream.ping())
        assert len(rig.changes) == before + 1


async def test_later_progress_notifies_with_delay(rig: Rig) -> None:
    async with agent(rig) as stream:
        await stream.send(encode(replace(RUNNING, progress=Progress(step=0))))
        await rig.until(lambda: rig.view("a").report)
        before = len(rig.changes)
        for step in range(10):
            await stream.send(encode(replace(RUNNING, progress=Progress(step=step))))
        await (await stream.ping())
        assert len(rig.changes) == before
        report = rig.view("a").report
        assert report and report.progress and report.progress.step == 9, "it is readable before the notification"
        await rig.until(lambda: len(rig.changes) > before)
        assert len(rig.changes) == before + 1


async def test_failure_age_change_does_not_notify(rig: Rig) -> None:
    async with agent(rig) as stream:
        await stream.send(encode(FAILED))
        await rig.until(lambda: rig.view("a").report)
        before = len(rig.changes)
        await stream.send(encode(replace(FAILED, failure=replace(FAILURE, seconds_ago=3.0))))
        await (await stream.ping())
        assert len(rig.changes) == before


async def test_silent_agent_loses_lease(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "LEASE_SECONDS", 1.5)
    proxy = Proxy(rig.port)
    async with agent(rig, port=await proxy.start(), ping_interval=None) as stream:
        await stream.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report)
        proxy.freeze()
        await rig.until(lambda: not rig.view("a").connected)
        assert (age := rig.view("a").last_seen_age) is not None and age > hub_module.LEASE_SECONDS
        await rig.until(lambda: rig.view("a").lost and rig.hub.connected == 0)
        await proxy.stop()


@pytest.mark.slow
async def test_pings_renew_lease(rig: Rig) -> None:
    async with agent(rig, ping_interval=LEASE_SECONDS / 4):
        await rig.until(lambda: rig.view("a").connected)
        end = asyncio.get_running_loop().time() + LEASE_SECONDS * 1.3
        while asyncio.get_running_loop().time() < end:
            await asyncio.sleep(0.2)
            assert rig.view("a").connected


async def test_slow_reader_does_not_block_others(rig: Rig) -> None:
    async with agent(rig, "slow", max_queue=1, ping_interval=None) as slow, agent(rig, "quick") as quick:
        slow.transport.pause_reading()
        await rig.until(lambda: rig.hub.connected == 2)
        big = replace(ASSIGNMENT, stop="x" * 60_000)
        for number in range(200):  # 12 MB, which exceeds all socket buffers.
            rig.hub.assign(pod("slow").uid, replace(big, incarnation=number))
        rig.hub.assign(pod("quick").uid, ASSIGNMENT)
        assert await receive(quick) == ASSIGNMENT


async def test_forget_drops_record_and_stream(rig: Rig) -> None:
    async with agent(rig) as stream:
        await stream.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report)
        rig.hub.forget(pod("a").uid)
        await wait_for_close(stream)
        assert rig.view("a") == hub_module.AgentStatus()


async def test_failing_callback_does_not_close_stream(rig: Rig) -> None:
    rig.changes = None  # type: ignore[assignment]  # Makes on_change raise.
    async with agent(rig) as stream:
        await stream.send(encode(RUNNING))
        await rig.until(lambda: rig.view("a").report == RUNNING)
        assert rig.view("a").connected


@pytest.mark.parametrize("opening", [b"", b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01garbage", b"\x00" * 5000])
async def test_non_tls_client_does_not_affect_agents(rig: Rig, opening: bytes) -> None:
    with socket.create_connection(("127.0.0.1", rig.port)) as client:
        client.sendall(opening)
        async with agent(rig) as stream:
            await stream.send(encode(RUNNING))
            await rig.until(lambda: rig.view("a").report == RUNNING)


async def test_plain_http_request_returns_400(rig: Rig) -> None:
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", rig.port, ssl=rig.certificates.client(), server_hostname="127.0.0.1"
    )
    writer.write(b"GET /v1/stream HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b" 400 " in await reader.readline()
    writer.close()


async def test_disconnected_pod_is_eventually_forgotten(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(rig):
        await rig.until(lambda: rig.view("a").connected)
    await rig.until(lambda: not rig.view("a").connected)
    monkeypatch.setattr(hub_module, "FORGET_SECONDS", 0.0)
    await rig.until(lambda: rig.view("a") == hub_module.AgentStatus())


async def test_leading_seconds_follows_leadership(rig: Rig) -> None:
    await rig.until(lambda: rig.hub.leading_seconds is not None)
    rig.leader = False
    await rig.until(lambda: rig.hub.leading_seconds is None)
    rig.leader = True
    await rig.until(lambda: rig.hub.leading_seconds is not None)


async def test_failed_review_resets_accepting_seconds(rig: Rig) -> None:
    """A node must not count as lost while its agent is waiting for a token review."""
    await rig.until(lambda: rig.hub.accepting_seconds > 0.3)
    rig.broken = True
    with pytest.raises(InvalidStatus):
        async with agent(rig):
            pass
    assert rig.hub.accepting_seconds < 0.3 < (rig.hub.leading_seconds or 0.0)


async def test_agent_reconnects_after_restart(rig: Rig) -> None:
    async with agent(rig) as stream:
        await rig.until(lambda: rig.view("a").connected)
        await rig.restart()
        await wait_for_close(stream)
    assert rig.view("a") == hub_module.AgentStatus()
    async with agent(rig):
        await rig.until(lambda: rig.view("a").connected)


async def test_many_concurrent_agents(rig: Rig) -> None:
    async def one(number: int) -> None:
        async with agent(rig, f"pod-{number}") as stream:
            await stream.send(encode(replace(RUNNING, incarnation=number)))
            await rig.until(lambda: rig.hub.assign(pod(f"pod-{number}").uid, replace(ASSIGNMENT, incarnation=number)))
            assert (await receive(stream)).incarnation == number
            await rig.until(lambda: rig.view(f"pod-{number}").report)

    await asyncio.gather(*(one(number) for number in range(40)))
    for number in range(40):
        report = rig.view(f"pod-{number}").report
        assert report and report.incarnation == number


@pytest.mark.parametrize("request_text", [b"not HTTP\r\n\r\n", b"GET /v1/stream HTTP/1.1\r\n" + b"X: y\r\n" * 2000])
async def test_malformed_request_closes_connection(rig: Rig, request_text: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.port, ssl=rig.certificates.client())
    writer.write(request_text)
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), WAIT_SECONDS) == b""
    writer.close()
    assert rig.reviews == 0


async def test_connections_per_address_are_limited(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "MAX_CONNECTIONS_PER_ADDRESS", 1)
    async with agent(rig) as first:
        with pytest.raises(OSError):
            async with agent(rig, "b"):
                pass
        first.transport.abort()
    await rig.until(lambda: not rig.view("a").connected)
    async with agent(rig, "b"):
        await rig.until(lambda: rig.view("b").connected)


@pytest.fixture
def two_pending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "FIRST_REQUEST_SECONDS", 3600)
    monkeypatch.setattr(server_module, "MAX_PENDING", 2)


@pytest.mark.usefixtures("two_pending")
async def test_idle_attackers_displace_no_agent(rig: Rig) -> None:
    async with agent(rig):
        attackers = [await asyncio.open_connection("127.0.0.1", rig.port) for _ in range(5)]
        for reader, _ in attackers[:3]:
            assert await asyncio.wait_for(reader.read(), WAIT_SECONDS) == b""
        async with agent(rig, "b"):
            await rig.until(lambda: rig.view("a").connected and rig.view("b").connected)
    for _, writer in attackers:
        writer.close()


async def test_report_larger_than_a_tls_record_is_stored(rig: Rig) -> None:
    async with agent(rig, ping_interval=None) as stream:
        await stream.send(encode(replace(FAILED, failure=replace(FAILURE, traceback="x" * 50_000))))
        await rig.until(lambda: rig.view("a").report)


async def test_debug_log_contains_no_token(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    async with agent(rig):
        await rig.until(lambda: rig.view("a").connected)
    assert not [r for r in caplog.records if "token-of" in r.getMessage() and r.name != "websockets.client"]


@pytest.mark.parametrize("has_tls", [False, True])
async def test_client_without_a_request_is_dropped(rig: Rig, monkeypatch: pytest.MonkeyPatch, has_tls: bool) -> None:
    async with agent(rig):
        monkeypatch.setattr(server_module, "FIRST_REQUEST_SECONDS", 0.5)
        context = rig.certificates.client() if has_tls else None
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection("127.0.0.1", rig.port, ssl=context)
            assert await asyncio.wait_for(reader.read(), WAIT_SECONDS) == b""
            writer.close()
        assert rig.view("a").connected


async def test_request_that_arrives_with_the_end_of_the_handshake_is_answered(rig: Rig) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = rig.certificates.client().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.port)

    async def complete(operation: Callable[[], Any]) -> Any:
        while True:
            with suppress(ssl.SSLWantReadError):
                return operation()
            writer.write(outgoing.read())
            data = await asyncio.wait_for(reader.read(65536), WAIT_SECONDS)
            assert data, "the server has closed the connection"
            incoming.write(data)

    await complete(tls.do_handshake)  # The client's last message is not sent yet.
    tls.write(b"GET /other HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await complete(tls.read)).startswith(b"HTTP/1.1 404")
    writer.close()


async def test_ended_connections_are_no_longer_counted(rig: Rig) -> None:
    async with agent(rig):
        pass
    with suppress(InvalidStatus):
        async with agent(rig, authorization="Bearer forged"):
            pass
    socket.create_connection(("127.0.0.1", rig.port)).close()  # It ends before its TLS handshake.
    async with agent(rig, "b"):
        server = rig._server
        await rig.until(lambda: len(server._addresses) == 1 and rig.view("b").connected)
        assert not (server._request_timers or server._reviews or server._identities)


async def test_review_counts_as_pending_after_its_client_has_left(rig: Rig) -> None:
    answer = asyncio.Event()

    async def review(token: str) -> None:
        await answer.wait()

    rig.hub._authenticate = review
    server = rig._server
    connecting = asyncio.create_task(agent(rig).__aenter__())
    await rig.until(lambda: server._reviews)
    connecting.cancel()
    await rig.until(lambda: all(connection.is_dropped for connection in server._reviews))
    assert len(server._addresses) == 1
    answer.set()
    await rig.until(lambda: not server._addresses)


async def test_client_that_sends_frames_during_its_review_is_dropped(rig: Rig) -> None:
    async def review(token: str) -> None:
        await asyncio.Event().wait()

    rig.hub._authenticate = review
    server = rig._server
    _, writer = await asyncio.open_connection("127.0.0.1", rig.port, ssl=rig.certificates.client())
    writer.write(
        f"GET {server_module.STREAM_PATH} HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        f"Sec-WebSocket-Key: {'A' * 22}==\r\nSec-WebSocket-Version: 13\r\nAuthorization: Bearer a\r\n\r\n".encode()
    )
    await rig.until(lambda: server._reviews)
    ping = b"\x89\x80" + bytes(4)
    writer.write(ping * (limits.MAX_REQUEST_BYTES // len(ping)))
    await rig.until(lambda: all(connection.is_dropped for connection in server._reviews))
    assert len(server._reviews) == 1
    writer.close()


async def test_agent_that_does_not_read_is_dropped(rig: Rig) -> None:
    async with agent(rig, ping_interval=None) as stream:
        stream.transport.pause_reading()
        await rig.until(lambda: rig.hub.connected)
        big = replace(ASSIGNMENT, stop="x" * 60_000)
        assert not all(rig.hub.assign(pod("a").uid, replace(big, incarnation=number)) for number in range(1000))


async def test_other_path_returns_404(rig: Rig) -> None:
    with pytest.raises(InvalidStatus, match="404"):
        await connect(f"wss://127.0.0.1:{rig.port}/other", ssl=rig.certificates.client(), proxy=None)
    assert rig.reviews == 0
