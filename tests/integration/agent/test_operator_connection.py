"""Tests a real agent against the operator's agent server over TLS, with faults in the connection between them."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from typing import Any

import pytest
from websockets.asyncio.server import ServerConnection, serve

from disttrain_contract.agent_protocol import AgentState, Assignment, Report, encode
from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.reporting import operator_client
from disttrain_runtime.bundle.digest import compute_runtime_digest
from support.harness.agent_process import AgentProcess, is_alive, make_assignment, python, until
from support.harness.agent_server import TO_AGENT, TO_HUB, Proxy, Rig, make_certificates, pod
from support.harness.limits import limit_file_descriptors, temporary_cgroup

MakeAgent = Callable[..., AgentProcess]
SLEEPER = python("import time; print('up', flush=True); time.sleep(100)")
REPORTER = python(
    "import os, time\n"
    "from disttrain_contract import env, messages as m, rank_protocol\n"
    "def send(event, body): os.write(int(os.environ[env.REPORT_FD]), rank_protocol.encode_rank_message(event, body))\n"
    "step = 0\n"
    "while True:\n"
    "    step += 1\n"
    "    send(rank_protocol.RankEvent.PROGRESS, m.Progress(step=step, loss=1 / step))\n"
    "    time.sleep(0.01)\n"
)
UID = pod("a").uid


def latest_report(rig: Rig) -> Report:
    """Return the latest report, or a placeholder if there is none."""
    return rig.view("a").report or Report(incarnation=-1, state=AgentState.IDLE)


async def wait_for_state(rig: Rig, state: AgentState, incarnation: int) -> Report:
    await rig.until(lambda: (latest_report(rig).state, latest_report(rig).incarnation) == (state, incarnation))
    return latest_report(rig)


async def start_incarnation(rig: Rig, agent: AgentProcess, incarnation: int = 1) -> list[int]:
    """Assign an incarnation, wait until it runs, and return the PIDs of the ranks."""
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(incarnation)))
    await wait_for_state(rig, AgentState.RUNNING, incarnation)
    await until(lambda: len(agent.ranks) == 2)
    return agent.ranks


def test_websockets_is_imported_lazily() -> None:
    """The fork server should start importing torch as early as possible, because every worker waits for it."""
    code = "import sys, disttrain_runtime.agent.entry; print('websockets' in sys.modules)"
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert output == "False\n"


async def test_full_lifecycle(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(python("print('trained')")).start()
    report = await wait_for_state(rig, AgentState.IDLE, 0)
    assert report == Report(
        incarnation=0,
        state=AgentState.IDLE,
        processes=2,
        launch=report.launch,
        runtime_digest=compute_runtime_digest(),
        revision=0,
    )
    rig.hub.assign(UID, Assignment(job_uid="job-uid", incarnation=1))
    await wait_for_state(rig, AgentState.IDLE, 1)
    rig.hub.assign(UID, make_assignment(1))
    await wait_for_state(rig, AgentState.FINISHED, 1)
    assert await agent.wait_for_exit() == 0
    assert agent.termination_report.state is AgentState.FINISHED and agent.output.count("trained") == 2


async def test_idle_scripts_report_stall_after_timeout(rig: Rig, connected_agent: MakeAgent) -> None:
    """A script counts as active for as long as one of its child processes computes."""
    child = "import os, time\nwhile not os.path.exists(os.environ['FOLDER'] + '/enough'): pass\ntime.sleep(100)"
    program = (
        "import os, subprocess, sys, time\n"
        f"if os.environ['RANK'] == '1': subprocess.run([sys.executable, '-c', {child!r}])\n"
        "time.sleep(100)\n"
    )
    agent = connected_agent(replace(python(program), hang_timeout_seconds=2.0)).start()
    await start_incarnation(rig, agent)
    await asyncio.sleep(5.0)
    assert latest_report(rig).stall is None
    (agent.folder / "enough").touch()
    await rig.until(lambda: latest_report(rig).stall)
    stall = latest_report(rig).stall
    assert stall is not None and stall.observed and not stall.busy and latest_report(rig).state is AgentState.RUNNING


async def test_restarts_in_same_pod_after_failure(rig: Rig, connected_agent: MakeAgent) -> None:
    program = (
        "import os, time\n"
        "if os.environ['DISTTRAIN_INCARNATION'] == '1' and os.environ['RANK'] == '1': raise ValueError('no')\n"
        "time.sleep(100 if os.environ['DISTTRAIN_INCARNATION'] == '1' else 0)\n"
    )
    agent = connected_agent(python(program)).start()
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1)))
    failure = (await wait_for_state(rig, AgentState.FAILED, 1)).failure
    assert failure and (failure.rank, failure.message) == (1, "ValueError: no")
    assert "ValueError: no" in failure.traceback and failure.seconds_ago < 20
    rig.hub.assign(UID, make_assignment(2))
    await wait_for_state(rig, AgentState.FINISHED, 2)
    assert await agent.wait_for_exit() == 0


async def test_killed_rank_is_reported_and_peer_is_stopped(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent)
    os.kill(ranks[0], signal.SIGKILL)
    failure = (await wait_for_state(rig, AgentState.FAILED, 1)).failure
    assert failure and failure.failure_class is FailureClass.SIGNAL and failure.exit_code == 137
    await until(lambda: not any(map(is_alive, ranks)))


async def test_stop_assignment(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    await start_incarnation(rig, agent)
    rig.hub.assign(UID, replace(make_assignment(1), stop="suspended"))
    await wait_for_state(rig, AgentState.STOPPED, 1)
    assert await agent.wait_for_exit() == 143


async def test_progress_is_rate_limited(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(REPORTER).start()
    await start_incarnation(rig, agent)
    seen: set[int] = set()
    start_time = asyncio.get_running_loop().time()
    while len(seen) < 3:
        await rig.until(lambda: (progress := latest_report(rig).progress) and progress.step not in seen)
        progress = latest_report(rig).progress
        assert progress is not None
        seen.add(progress.step)
    assert asyncio.get_running_loop().time() - start_time > 1.5
    assert agent.ranks


async def test_stale_and_foreign_assignments_are_ignored(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent, incarnation=3)
    late = [
        make_assignment(3, processes=1),
        make_assignment(2),
        replace(make_assignment(9), job_uid="another"),
        replace(make_assignment(2), stop="old"),
        make_assignment(3),
    ]
    for assignment in late:
        rig.hub.assign(UID, assignment)
    rig.hub.assign(UID, replace(make_assignment(3), stop=None, membership=None))
    rig.hub.assign(UID, make_assignment(4))  # Only this one is valid. Once it runs, the earlier ones have been read.
    await wait_for_state(rig, AgentState.RUNNING, 4)
    await until(lambda: "start 4: started" in agent.output)
    assert agent.output.count("started") == 2
    assert not any(map(is_alive, ranks))


async def test_training_continues_without_operator(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(REPORTER).start()
    ranks = await start_incarnation(rig, agent)
    await rig.stop()
    await until(lambda: "not connected to the operator" in agent.output)
    assert agent.ranks == ranks
    await rig.start(rig.port)
    before = await wait_for_state(rig, AgentState.RUNNING, 1)
    assert agent.ranks == ranks, "the same processes"
    rig.hub.assign(UID, make_assignment(1))  # A new operator repeats the assignment.
    await rig.until(lambda: latest_report(rig).progress != before.progress)
    assert agent.ranks == ranks and agent.output.count("started") == 1


async def test_failure_is_reported_after_reconnect(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent)
    await rig.stop()
    os.kill(ranks[1], signal.SIGKILL)
    await until(lambda: "failed" in agent.output)
    await rig.start(rig.port)
    failure = (await wait_for_state(rig, AgentState.FAILED, 1)).failure
    assert failure and failure.rank == 1 and failure.seconds_ago > 0


async def test_token_is_reread_on_reconnect(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER)
    agent.write_token("expired")
    agent.start()
    await until(lambda: "HTTP 401" in agent.output)
    assert rig.hub.connected == 0
    agent.write_token("token-of-a")
    await wait_for_state(rig, AgentState.IDLE, 0)


async def test_untrusted_operator_gets_no_token(rig: Rig, connected_agent: MakeAgent, tmp_path_factory: Any) -> None:
    foreign = make_certificates(tmp_path_factory.mktemp("foreign"))
    agent = connected_agent(SLEEPER).configure(operator_ca=foreign.ca).start()
    await until(lambda: "certificate verify failed" in agent.output)
    assert rig.reviews == 0


async def test_ca_file_replaces_first_ca(rig: Rig, connected_agent: MakeAgent, tmp_path_factory: Any) -> None:
    agent = connected_agent(SLEEPER)
    (agent.folder / "ca.crt").write_text(make_certificates(tmp_path_factory.mktemp("other"), "other").ca)
    agent.start()
    await until(lambda: "certificate verify failed" in agent.output)
    assert rig.reviews == 0
    (agent.folder / "ca.crt").write_text(rig.certificates.ca)
    await wait_for_state(rig, AgentState.IDLE, 0)


async def test_connect_to_dead_replica_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The replica's node has failed but the Service still routes to it, so there is no answer at all."""
    monkeypatch.setattr(operator_client, "CONNECT_TIMEOUT_SECONDS", 0.2)
    with socket.socket() as dead_replica, ExitStack() as queue:
        dead_replica.bind(("127.0.0.1", 0))
        dead_replica.listen(0)
        url = f"ws://127.0.0.1:{dead_replica.getsockname()[1]}"
        with pytest.raises(operator_client.NoAnswerError, match="no answer"):
            for _ in range(9):  # Fill the listen backlog.
                queue.enter_context(await operator_client.open_socket(url))
    monkeypatch.undo()
    with pytest.raises(ConnectionRefusedError):
        await operator_client.open_socket(url)


async def test_reconnects_until_leader_answers(rig: Rig, connected_agent: MakeAgent) -> None:
    rig.leader = False
    agent = connected_agent(SLEEPER).start()
    await until(lambda: "not the leader" in agent.output)
    rig.leader = True
    await wait_for_state(rig, AgentState.IDLE, 0)


async def test_frozen_agent_reconnects(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent)
    agent.signal(signal.SIGSTOP)
    await rig.until(lambda: rig.view("a").lost and rig.hub.connected == 0)
    agent.signal(signal.SIGCONT)
    await rig.until(lambda: rig.view("a").connected)
    assert agent.ranks == ranks and (await wait_for_state(rig, AgentState.RUNNING, 1)).incarnation == 1


async def test_resumed_agent_follows_new_incarnation(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent)
    agent.signal(signal.SIGSTOP)
    await rig.until(lambda: rig.view("a").lost and rig.hub.connected == 0)
    agent.signal(signal.SIGCONT)
    await rig.until(lambda: rig.hub.assign(UID, Assignment(job_uid="job-uid", incarnation=2)))
    await wait_for_state(rig, AgentState.IDLE, 2)
    await until(lambda: not any(map(is_alive, ranks)))


@pytest.mark.parametrize("directions", [[], [TO_HUB], [TO_AGENT]], ids=["both ways", "to the operator", "to the agent"])
async def test_reconnects_after_partition(rig: Rig, connected_agent: MakeAgent, directions: list[int]) -> None:
    """Each side has its own timeout, so a one-way partition is detected too."""
    proxy = Proxy(rig.port)
    agent = connected_agent(SLEEPER, port=await proxy.start()).start()
    ranks = await start_incarnation(rig, agent)
    proxy.freeze(*directions)
    await until(lambda: proxy.connection_count >= 2, "the agent to reconnect")
    assert rig.view("a").lost or not rig.view("a").connected
    proxy.thaw()
    await rig.until(lambda: rig.view("a").connected)
    assert agent.ranks == ranks
    await proxy.stop()


async def test_slow_link_keeps_connection(rig: Rig, connected_agent: MakeAgent) -> None:
    """The link carries a few kilobytes per second, with a delay of 0.1 s."""
    proxy = Proxy(rig.port, delay=0.1)
    agent = connected_agent(REPORTER, port=await proxy.start()).start()
    ranks = await start_incarnation(rig, agent)
    first = latest_report(rig).progress
    await rig.until(lambda: latest_report(rig).progress != first)
    os.kill(ranks[0], signal.SIGKILL)
    failure = (await wait_for_state(rig, AgentState.FAILED, 1)).failure
    assert failure and failure.exit_code == 137
    assert proxy.connection_count == 1 and not rig.view("a").lost
    await proxy.stop()


async def test_second_agent_replaces_first(rig: Rig, connected_agent: MakeAgent, tmp_path_factory: Any) -> None:
    first = connected_agent(SLEEPER).start()
    await start_incarnation(rig, first)
    second = AgentProcess(tmp_path_factory.mktemp("second"), SLEEPER, f"wss://localhost:{rig.port}")
    second.configure(operator_ca=rig.certificates.ca).start()
    try:
        await wait_for_state(rig, AgentState.IDLE, 0)
        assert rig.hub.connected == 1
    finally:
        second.cleanup()


async def test_invalid_assignments_are_skipped(rig: Rig, connected_agent: MakeAgent) -> None:
    sent: list[str | bytes] = ["nonsense", "[]", '{"job_uid": 1}', "[" * 5000, b"\x00", '{"incarnation": null}']
    received: asyncio.Queue[str | bytes] = asyncio.Queue()

    async def operator(connection: ServerConnection) -> None:
        for message in sent:
            await connection.send(message)
        await connection.send(encode(make_assignment(1)))
        async for message in connection:
            received.put_nowait(message)

    async with serve(operator, "127.0.0.1", 0, ssl=rig.certificates.server()) as server:
        port = server.sockets[0].getsockname()[1]
        agent = connected_agent(SLEEPER, port=port).start()
        async with asyncio.timeout(20):
            while '"state":"running"' not in str(await received.get()):
                pass
        await rig.until(lambda: agent.ranks)
        agent.cleanup()


async def test_final_report_is_sent_before_exit(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(replace(SLEEPER, command=(sys.executable, "-c", "import os; os._exit(9)"))).start()
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1)))
    await wait_for_state(rig, AgentState.FAILED, 1)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 9
    await rig.until(lambda: not rig.view("a").connected)
    failure = latest_report(rig).failure
    assert failure and failure.exit_code == 9 and agent.termination_report.failure
    assert agent.termination_report.failure.exit_code == 9


async def test_final_report_waits_for_operator_restart(rig: Rig, connected_agent: MakeAgent) -> None:
    program = "import os, time\nwhile not os.path.exists(os.environ['FOLDER'] + '/done'): time.sleep(0.01)"
    # The flush must outlast the reconnect delay.
    long_flush = "from disttrain_runtime.agent import app; app.FLUSH_SECONDS = 15.0\n"
    agent = connected_agent(python(program)).start(before=long_flush)
    await start_incarnation(rig, agent)
    await rig.stop()
    (agent.folder / "done").touch()
    await until(lambda: "exiting: finished" in agent.output)
    await rig.start(rig.port)
    await wait_for_state(rig, AgentState.FINISHED, 1)
    assert await agent.wait_for_exit() == 0


async def test_exits_without_operator(rig: Rig, connected_agent: MakeAgent) -> None:
    agent = connected_agent(SLEEPER).start()
    await start_incarnation(rig, agent)
    await rig.stop()
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert agent.termination_report.state is AgentState.STOPPED


@pytest.mark.parametrize("resource", ["descriptors", "processes"])
async def test_resource_limit_is_retryable(rig: Rig, connected_agent: MakeAgent, resource: str) -> None:
    """The failure must be retryable. As an error in the job's spec, it would end the job for good."""
    agent = connected_agent(SLEEPER).start()
    await wait_for_state(rig, AgentState.IDLE, 0)
    with temporary_cgroup() as group:
        group.enter(agent.pid)
        with limit_file_descriptors(agent.pid) if resource == "descriptors" else nullcontext():
            if resource == "processes":
                group.no_more_processes()
            rig.hub.assign(UID, make_assignment(1))
            failure = (await wait_for_state(rig, AgentState.FAILED, 1)).failure
        assert failure and failure.failure_class is FailureClass.CODE, failure
        assert "cannot start" in failure.message and "the pod has reached its limit" in failure.message
        group.any_number_of_processes()
        rig.hub.assign(UID, make_assignment(2))
        await wait_for_state(rig, AgentState.RUNNING, 2)
        assert len(agent.ranks) == 2
        agent.cleanup()


async def test_untrusted_new_ca_does_not_stop_training(
    rig: Rig, connected_agent: MakeAgent, tmp_path_factory: pytest.TempPathFactory
) -> None:
    agent = connected_agent(SLEEPER).start()
    ranks = await start_incarnation(rig, agent)
    rig.certificates = make_certificates(tmp_path_factory.mktemp("renewed"))
    await rig.restart()
    await until(lambda: "certificate verify failed" in agent.output)
    assert agent.ranks == ranks and rig.hub.connected == 0


async def test_ca_bundle_allows_rotation(
    rig: Rig, connected_agent: MakeAgent, tmp_path_factory: pytest.TempPathFactory
) -> None:
    # The CAs in one bundle need distinct names.
    renewed = make_certificates(tmp_path_factory.mktemp("renewed"), "another")
    agent = connected_agent(SLEEPER).configure(operator_ca=rig.certificates.ca + renewed.ca).start()
    ranks = await start_incarnation(rig, agent)
    rig.certificates = renewed
    await rig.restart()
    await wait_for_state(rig, AgentState.RUNNING, 1)
    assert agent.ranks == ranks


async def test_agent_with_host_networking_holds_its_ports(
    rig: Rig, connected_agent: MakeAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTTRAIN_HOST_NETWORK", "1")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    agent = connected_agent(python("import os; print('interface', os.environ['GLOO_SOCKET_IFNAME'])")).start()
    block = (await wait_for_state(rig, AgentState.IDLE, 0)).port_block
    assert block is not None
    with pytest.raises(OSError, match="in use"):
        socket.create_server(("", block))
    rig.hub.assign(UID, make_assignment(1))
    assert await agent.wait_for_exit() == 0 and agent.output.count("interface lo") == 2
