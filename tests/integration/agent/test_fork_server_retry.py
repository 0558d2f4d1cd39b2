"""Tests that an agent gets fast restarts back after its fork server has failed, and reports the time without them."""

from __future__ import annotations

import errno
import os
import signal
import site
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from disttrain_runtime.agent.forkserver import client
from support.fakes.rank import BLOCK
from support.harness.agent_process import is_alive
from support.harness.subreaper import SupervisorHarness, children, count_descriptors, run_in_subprocess

PRINT_ORIGIN = "import gc; print('forked' if gc.get_freeze_count() > 1000 else 'new interpreter')"


async def assert_forks_again(harness: SupervisorHarness) -> None:
    await harness.until(lambda: harness.fork_server and harness.fork_server.ready)
    assert harness.fork_server and harness.fork_server.error is None
    assert await harness.run(PRINT_ORIGIN, rank=9) == 0
    assert harness.lines[9] == ["forked"]


@pytest.mark.parametrize(
    ("failures", "import_failed", "delay"),
    [(1, False, 0), (2, False, 1), (5, False, 300), (1000, False, 300), (1, True, 10), (4, True, 60)],
)
def test_retry_delay(failures: int, import_failed: bool, delay: float) -> None:
    assert client.compute_retry_delay(failures, import_failed=import_failed) == delay


@run_in_subprocess
async def test_late_fork_does_not_duplicate_rank() -> None:
    with tempfile.NamedTemporaryFile() as gate, mock.patch.object(client, "FORK_TIMEOUT_SECONDS", 0.5):
        hook = BLOCK.format(path=gate.name) + "os.register_at_fork(after_in_child=block)"
        harness = await SupervisorHarness(WHEN_IMPORTED=hook).ready()
        harness.start(PRINT_ORIGIN + "; import signal; signal.pause()")
        assert (
            harness.fork_server and harness.fork_server.error == "the fork server took more than 0.5 s to start a rank"
        )
        await harness.until(lambda: harness.lines)
    (rank,) = harness.supervisor.ranks
    await harness.until(
        lambda: harness.fork_server and harness.fork_server.ready and set(children()) == {rank.pid, harness.server_pid}
    )
    assert harness.lines == {0: ["new interpreter"]}
    await assert_forks_again(harness)


@run_in_subprocess
async def test_fork_server_is_replaced_after_pip_install() -> None:
    with tempfile.TemporaryDirectory() as site.USER_SITE:
        harness = await SupervisorHarness().ready()
        Path(site.USER_SITE, "numpy-9.0.dist-info").mkdir()
        assert await harness.run(PRINT_ORIGIN) == 0
        assert harness.lines[0] == ["new interpreter"]
        await assert_forks_again(harness)


@run_in_subprocess
async def test_fork_server_is_always_replaced() -> None:
    client.RETRY_SECONDS = (0.0, 0.01)
    harness = await SupervisorHarness().ready()
    for _ in range(5):
        os.kill(killed := harness.server_pid, signal.SIGKILL)
        await harness.until(
            lambda killed=killed: harness.fork_server and harness.fork_server.ready and harness.server_pid != killed
        )
    assert harness.has_logged("fast restarts are off: the fork server ended with exit code 137 (SIGKILL)")
    await assert_forks_again(harness)


@run_in_subprocess
async def test_stable_fork_server_resets_back_off() -> None:
    client.RETRY_SECONDS, client.STABLE_SECONDS = (0.0, 300.0), 0.0
    harness = await SupervisorHarness().ready()
    for _ in range(2):
        os.kill(killed := harness.server_pid, signal.SIGKILL)
        await harness.until(
            lambda killed=killed: harness.fork_server and harness.fork_server.ready and harness.server_pid != killed
        )
    assert not harness.has_logged("starting a new fork server in")


@run_in_subprocess
async def test_slow_fork_server_is_used_once_ready() -> None:
    client.READY_SECONDS = 0.05
    with tempfile.NamedTemporaryFile() as gate:
        harness = await SupervisorHarness(WHEN_IMPORTED=BLOCK.format(path=gate.name) + "block()").ready()
        slow = harness.server_pid
        assert harness.fork_server and harness.fork_server.error == "the fork server was not ready within 0.05 s"
        assert await harness.run(PRINT_ORIGIN, WHEN_IMPORTED="") == 0 and harness.lines[0] == ["new interpreter"]
    await assert_forks_again(harness)
    assert harness.server_pid == slow


@run_in_subprocess
async def test_hung_import_is_retried() -> None:
    client.READY_SECONDS, client.START_TIMEOUT_SECONDS = 0.05, 0.1
    with tempfile.NamedTemporaryFile() as gate:
        harness = await SupervisorHarness(WHEN_IMPORTED=BLOCK.format(path=gate.name) + "block()").ready()
        hung = harness.server_pid
        client.START_TIMEOUT_SECONDS = 600.0
        await harness.until(lambda: not is_alive(hung) and harness.fork_server and harness.fork_server.pid != hung)
        assert (
            harness.fork_server
            and harness.fork_server.error
            and harness.fork_server.startup.done()
            and harness.kills == 0
        )
    await assert_forks_again(harness)


@run_in_subprocess
async def test_failed_import_is_retried() -> None:
    client.RETRY_SECONDS, client.IMPORT_RETRY_SECONDS = (0.0,), 0.01
    with tempfile.NamedTemporaryFile() as gate:
        harness = await SupervisorHarness(
            WHEN_IMPORTED=f"if os.path.exists({gate.name!r}): raise OSError('busy')"
        ).ready()
        assert (
            harness.fork_server and harness.fork_server.error == "the fork server ended with exit code 1: OSError: busy"
        )
    await assert_forks_again(harness)


@run_in_subprocess
async def test_failed_spawn_is_retried() -> None:
    client.IMPORT_RETRY_SECONDS = 0.01
    before = count_descriptors()
    with mock.patch("subprocess.Popen", side_effect=OSError(errno.EAGAIN, "no more processes")):
        harness = await SupervisorHarness().ready()
    assert (
        harness.fork_server
        and harness.fork_server.error == "the fork server could not be started: [Errno 11] no more processes"
    )
    assert count_descriptors() == before
    await assert_forks_again(harness)
