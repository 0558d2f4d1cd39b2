"""Tests that an agent gets fast restarts back after its fork server has failed, and reports the time without them."""

from __future__ import annotations

import errno
import os
import signal
import tempfile
from unittest import mock

import pytest
from tests.support.harness.agent_process import is_alive
from tests.support.harness.subreaper import Stage, children, descriptors, in_a_process_of_its_own

from disttrain_runtime.agent.forkserver import client as warm

PRINT_ORIGIN = "import gc; print('forked' if gc.get_freeze_count() > 1000 else 'new interpreter')"
BLOCK = """
import os, time
def block():
    while os.path.exists({path!r}):
        time.sleep(0.005)
"""
"""Defines a function that blocks while a file exists."""


async def assert_forks_again(stage: Stage) -> None:
    await stage.until(lambda: stage.warm and stage.warm.ready)
    assert stage.warm and stage.warm.error is None
    assert await stage.run(PRINT_ORIGIN, rank=9) == 0
    assert stage.lines[9] == ["forked"]


@pytest.mark.parametrize(
    ("failures", "import_failed", "delay"),
    [(1, False, 0), (2, False, 1), (5, False, 300), (1000, False, 300), (1, True, 10), (4, True, 60)],
)
def test_retry_delay(failures: int, import_failed: bool, delay: float) -> None:
    assert warm.compute_retry_delay(failures, import_failed=import_failed) == delay


@in_a_process_of_its_own
async def test_late_fork_does_not_duplicate_rank() -> None:
    with tempfile.NamedTemporaryFile() as gate, mock.patch.object(warm, "ANSWER_SECONDS", 0.5):
        hook = BLOCK.format(path=gate.name) + "os.register_at_fork(after_in_child=block)"
        stage = await Stage(WHEN_IMPORTED=hook).ready()
        stage.start(PRINT_ORIGIN + "; import signal; signal.pause()")
        assert stage.warm and stage.warm.error == "the fork server took more than 0.5 s to start a rank"
        await stage.until(lambda: stage.lines)
    (rank,) = stage.supervisor.ranks
    await stage.until(lambda: stage.warm and stage.warm.ready and set(children()) == {rank.pid, stage.parent})
    assert stage.lines == {0: ["new interpreter"]}
    await assert_forks_again(stage)


@in_a_process_of_its_own
async def test_fork_server_is_always_replaced() -> None:
    warm.RETRY_SECONDS = (0.0, 0.01)
    stage = await Stage().ready()
    for _ in range(5):
        os.kill(killed := stage.parent, signal.SIGKILL)
        await stage.until(lambda killed=killed: stage.warm and stage.warm.ready and stage.parent != killed)
    assert stage.has_said("fast restarts are off: the fork server ended with exit code 137 (SIGKILL)")
    await assert_forks_again(stage)


@pytest.mark.more
@in_a_process_of_its_own
async def test_stable_fork_server_resets_back_off() -> None:
    warm.RETRY_SECONDS, warm.STABLE_SECONDS = (0.0, 300.0), 0.0
    stage = await Stage().ready()
    for _ in range(2):
        os.kill(killed := stage.parent, signal.SIGKILL)
        await stage.until(lambda killed=killed: stage.warm and stage.warm.ready and stage.parent != killed)
    assert not stage.has_said("starting a new fork server in")


@in_a_process_of_its_own
async def test_slow_fork_server_is_used_once_ready() -> None:
    warm.READY_SECONDS = 0.05
    with tempfile.NamedTemporaryFile() as gate:
        stage = await Stage(WHEN_IMPORTED=BLOCK.format(path=gate.name) + "block()").ready()
        slow = stage.parent
        assert stage.warm and stage.warm.error == "the fork server was not ready within 0.05 s"
        assert await stage.run(PRINT_ORIGIN, WHEN_IMPORTED="") == 0 and stage.lines[0] == ["new interpreter"]
    await assert_forks_again(stage)
    assert stage.parent == slow


@pytest.mark.more
@in_a_process_of_its_own
async def test_hung_import_is_retried() -> None:
    warm.READY_SECONDS, warm.START_TIMEOUT_SECONDS = 0.05, 0.1
    with tempfile.NamedTemporaryFile() as gate:
        stage = await Stage(WHEN_IMPORTED=BLOCK.format(path=gate.name) + "block()").ready()
        hung = stage.parent
        warm.START_TIMEOUT_SECONDS = 600.0
        await stage.until(lambda: not is_alive(hung) and stage.warm and stage.warm.pid != hung)
        assert stage.warm and stage.warm.error and stage.warm.decided.done() and stage.kills == 0
    await assert_forks_again(stage)


@in_a_process_of_its_own
async def test_failed_import_is_retried() -> None:
    warm.RETRY_SECONDS, warm.IMPORT_RETRY_SECONDS = (0.0,), 0.01
    with tempfile.NamedTemporaryFile() as gate:
        stage = await Stage(WHEN_IMPORTED=f"if os.path.exists({gate.name!r}): raise OSError('busy')").ready()
        assert stage.warm and stage.warm.error == "the fork server ended with exit code 1: OSError: busy"
    await assert_forks_again(stage)


@pytest.mark.more
@in_a_process_of_its_own
async def test_failed_spawn_is_retried() -> None:
    warm.IMPORT_RETRY_SECONDS = 0.01
    before = descriptors()
    with mock.patch("subprocess.Popen", side_effect=OSError(errno.EAGAIN, "no more processes")):
        stage = await Stage().ready()
    assert stage.warm and stage.warm.error == "the fork server could not be started: [Errno 11] no more processes"
    assert descriptors() == before
    await assert_forks_again(stage)
