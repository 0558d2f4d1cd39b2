"""Stacks of real processes: of one that sleeps, one that is stopped, one that knows nothing of us."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.support.harness.agent_process import ROOT, until

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.stall import Phase
from disttrain_runtime.agent.watchdog import main_thread, stacks
from disttrain_runtime.agent.watchdog.heartbeat_page import Board
from disttrain_runtime.agent.watchdog.report import main_frames
from disttrain_runtime.recovery.heartbeat import LAST_STACK_SIGNAL

OURS = """
import os, threading, time
from disttrain_runtime.recovery.heartbeat import Phase, Pulse
pulse = Pulse.from_env(os.environ)
def deep(n): return n and deep(n - 1)
def another():
    while True: deep(900)
def inner(): time.sleep(100)
def outer(): inner()
threading.Thread(target=another, daemon=True).start()
pulse.enter(Phase.FORWARD, 7)
outer()
"""
MUTE = """
import os, signal, time
from disttrain_runtime.recovery.heartbeat import Phase, Pulse
pulse = Pulse.from_env(os.environ)
signal.signal(signal.SIGUSR1, lambda *_: None)
pulse.enter(Phase.FORWARD, 7)
time.sleep(100)
"""
BUSY = """
import os
from disttrain_runtime.recovery.heartbeat import Phase, Pulse
pulse = Pulse.from_env(os.environ)
def work():
    for step in range(7, 10**12): pulse.enter(Phase.FORWARD, step)
work()
"""
SCRIPT = "import time\nprint('up', flush=True)\ntime.sleep(100)"


@dataclass
class Rank:
    process: subprocess.Popen[bytes]
    board: Board

    @property
    def pid(self) -> int:
        return self.process.pid


@pytest.fixture
def start() -> Iterator[Callable[[str], Rank]]:
    ranks: list[Rank] = []

    def begin(program: str) -> Rank:
        board = Board()
        environment = os.environ | {HEARTBEAT_FILE: board.path, "PYTHONPATH": str(ROOT / "trainer_image")}
        ranks.append(Rank(subprocess.Popen([sys.executable, "-c", program], env=environment), board))
        return ranks[-1]

    yield begin
    for rank in ranks:
        rank.process.kill()
        rank.process.wait()
        rank.board.close()


@pytest.fixture(autouse=True)
def no_spy(monkeypatch: pytest.MonkeyPatch) -> None:
    """This machine may have one; stories say when they count on it."""
    monkeypatch.setattr(stacks.shutil, "which", lambda _: None)


def arrived(rank: Rank) -> bool:
    beat = rank.board.beat()
    return beat is not None and (beat.step, beat.phase) == (7, Phase.FORWARD)


async def test_a_rank_writes_the_stack_of_its_main_thread(start: Callable[[str], Rank]) -> None:
    rank = start(OURS)
    await until(lambda: arrived(rank))
    for _ in range(2):  # the second time the first is forgotten
        (text,) = (await stacks.take([rank])).values()
        assert [line.rsplit(" ", 1)[1] for line in main_frames(text)] == ["<module>", "outer", "inner"]


async def test_a_program_that_knows_nothing_of_us_writes_its_stack_too(
    start: Callable[[str], Rank], tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text("import time\ndef stuck():\n    time.sleep(60)\nstuck()\n")
    command = [sys.executable, str(tmp_path / "train.py")]
    rank = start(f"import os; from disttrain_runtime import script; script.main({command}, os.environ)")
    await until(lambda: rank.board.writes_stacks)
    assert rank.board.beat() is None, "it tells nothing else"

    async def says_where() -> bool:
        return 'train.py", line 3 in stuck' in (await stacks.take([rank]))[rank.pid]

    for _ in range(100):
        if await says_where():
            return
        await asyncio.sleep(0.05)
    pytest.fail("never there")


async def test_a_healthy_rank_may_be_asked_a_thousand_times(start: Callable[[str], Rank]) -> None:
    """It would die by SIGSEGV after a few, were the stacks of threads read that run meanwhile."""
    rank = start(OURS)
    await until(lambda: arrived(rank))
    for _ in range(1000):
        os.kill(rank.pid, stacks.STACK_SIGNAL)
        await asyncio.sleep(0.001)
    assert rank.process.poll() is None


async def stop(rank: Rank) -> None:
    os.kill(rank.pid, signal.SIGSTOP)
    await until(lambda: (seen := main_thread.look(rank.pid)) is not None and seen.state == "T")


async def test_a_stopped_rank_that_may_yet_go_on_is_left_alone(start: Callable[[str], Rank]) -> None:
    rank = start(OURS)
    await until(lambda: arrived(rank))
    await stop(rank)
    assert await stacks.take([rank]) == {rank.pid: "stopped (state T): it cannot answer"}


async def test_a_stopped_rank_whose_end_is_decided_says_where_it_stood_and_does_nothing_more(
    start: Callable[[str], Rank],
) -> None:
    """It counts on as fast as it can: one more round would show."""
    rank = start(BUSY)
    await until(lambda: (beat := rank.board.beat()) is not None and beat.step > 7)
    await stop(rank)
    stood = rank.board.beat()
    frames = main_frames(stacks.termination_report(rank))
    assert any(line.endswith("in work") for line in frames)
    assert rank.process.wait(timeout=20) == -LAST_STACK_SIGNAL
    assert rank.board.beat() == stood


async def test_a_stopped_rank_without_last_words_is_not_waited_for_long(start: Callable[[str], Rank]) -> None:
    rank = start(MUTE.replace("SIGUSR1", "SIGUSR2"))
    await until(lambda: arrived(rank))
    await stop(rank)
    assert stacks.termination_report(rank) == ""


async def test_a_rank_whose_program_took_the_signal_for_itself_is_described_by_the_kernel(
    start: Callable[[str], Rank],
) -> None:
    rank = start(MUTE)
    await until(lambda: arrived(rank))
    (text,) = (await stacks.take([rank])).values()
    assert text.startswith("no Python stack: state S")


async def test_a_script_is_never_sent_a_signal_that_would_end_it(start: Callable[[str], Rank]) -> None:
    rank = start(SCRIPT)
    await until(lambda: (seen := main_thread.look(rank.pid)) is not None and seen.state == "S")
    (text,) = (await stacks.take([rank])).values()
    assert text.startswith("no Python stack") and rank.board.beat() is None
    assert rank.process.poll() is None


async def test_py_spy_is_asked_where_there_is_one(
    start: Callable[[str], Rank], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spy = tmp_path / "py-spy"
    spy.write_text('#!/bin/sh\necho "Thread 1 (idle): \\"MainThread\\""\necho "    main (train.py:12)"\n')
    spy.chmod(0o755)
    monkeypatch.setattr(stacks.shutil, "which", lambda _: str(spy))
    rank = start(SCRIPT)
    await until(lambda: (seen := main_thread.look(rank.pid)) is not None and seen.state == "S")
    (text,) = (await stacks.take([rank])).values()
    assert main_frames(text) == ["    main (train.py:12)"]


async def test_the_stack_of_a_rank_that_died_meanwhile_is_not_missed(start: Callable[[str], Rank]) -> None:
    rank = start("")
    rank.process.wait()
    assert await stacks.take([rank]) == {rank.pid: "the process is gone"}


async def test_a_rank_may_die_while_it_is_asked(start: Callable[[str], Rank]) -> None:
    rank = start(MUTE)
    await until(lambda: arrived(rank))
    asking = asyncio.create_task(stacks.take([rank]))
    await asyncio.sleep(0.1)
    rank.process.kill()
    rank.process.wait()
    gone, rank.board = rank.board, Board()
    gone.close()
    assert await asking == {rank.pid: "the process is gone"}
    beat = gone.beat()
    assert beat is not None and beat.step == 7, "its last word is kept"
