"""Tests stack dumps of real processes: running, stopped, exited, and without a heartbeat."""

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

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.stall import Phase
from disttrain_runtime.agent.watchdog import stacks
from disttrain_runtime.agent.watchdog.report import extract_main_frames
from disttrain_runtime.rank.heartbeat import LAST_STACK_SIGNAL, HeartbeatPage
from disttrain_runtime.system import procfs
from support.harness.agent_process import ROOT, until

SLEEPING = """
import os, threading, time
from disttrain_runtime.rank.heartbeat import Phase, Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
def deep(n): return n and deep(n - 1)
def another():
    while True: deep(900)
def inner(): time.sleep(100)
def outer(): inner()
threading.Thread(target=another, daemon=True).start()
heartbeat.enter(Phase.FORWARD, 7)
outer()
"""
FOREIGN_HANDLER = """
import os, signal, time
from disttrain_runtime.rank.heartbeat import LAST_STACK_SIGNAL, STACK_SIGNAL, Phase, Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
signal.signal(STACK_SIGNAL, lambda *_: None)
heartbeat.enter(Phase.FORWARD, 7)
time.sleep(100)
"""
BUSY = """
import os
from disttrain_runtime.rank.heartbeat import Phase, Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
def work():
    for step in range(7, 10**12): heartbeat.enter(Phase.FORWARD, step)
work()
"""
SCRIPT = "import time\nprint('up', flush=True)\ntime.sleep(100)"


@dataclass
class Rank:
    process: subprocess.Popen[bytes]
    heartbeat_page: HeartbeatPage

    @property
    def pid(self) -> int:
        return self.process.pid


@pytest.fixture
def start() -> Iterator[Callable[[str], Rank]]:
    ranks: list[Rank] = []

    def start_rank(program: str) -> Rank:
        heartbeat_page = HeartbeatPage()
        environment = os.environ | {HEARTBEAT_FILE: heartbeat_page.path, "PYTHONPATH": str(ROOT / "trainer_image")}
        ranks.append(Rank(subprocess.Popen([sys.executable, "-c", program], env=environment), heartbeat_page))
        return ranks[-1]

    yield start_rank
    for rank in ranks:
        rank.process.kill()
        rank.process.wait()
        rank.heartbeat_page.close()


@pytest.fixture(autouse=True)
def no_spy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide py-spy, which may be installed on this machine."""
    monkeypatch.setattr(stacks.shutil, "which", lambda _: None)


def is_in_forward(rank: Rank) -> bool:
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and (heartbeat.step, heartbeat.phase) == (7, Phase.FORWARD)


async def test_rank_dumps_main_thread(start: Callable[[str], Rank]) -> None:
    rank = start(SLEEPING)
    await until(lambda: is_in_forward(rank))
    for _ in range(2):  # The second dump must not include the first.
        (text,) = (await stacks.dump_stacks([rank])).values()
        assert [line.rsplit(" ", 1)[1] for line in extract_main_frames(text)] == ["<module>", "outer", "inner"]


async def test_script_dumps_stack(start: Callable[[str], Rank], tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import time\ndef stuck():\n    time.sleep(60)\nstuck()\n")
    command = [sys.executable, str(tmp_path / "train.py")]
    rank = start(
        f"import os; from disttrain_runtime.agent.forkserver import script; script.main({command}, os.environ)"
    )
    await until(lambda: rank.heartbeat_page.can_dump_stack)
    assert rank.heartbeat_page.read() is None, "a script writes no heartbeat"

    async def shows_stuck_frame() -> bool:
        return 'train.py", line 3 in stuck' in (await stacks.dump_stacks([rank]))[rank.pid]

    for _ in range(100):
        if await shows_stuck_frame():
            return
        await asyncio.sleep(0.05)
    pytest.fail("the stack never showed the expected frame")


async def test_repeated_dumps_do_not_crash_rank(start: Callable[[str], Rank]) -> None:
    """Dumping the stacks of other running threads would cause a segmentation fault within a few attempts."""
    rank = start(SLEEPING)
    await until(lambda: is_in_forward(rank))
    for _ in range(1000):
        os.kill(rank.pid, stacks.STACK_SIGNAL)
        await asyncio.sleep(0.001)
    assert rank.process.poll() is None


async def stop(rank: Rank) -> None:
    os.kill(rank.pid, signal.SIGSTOP)
    await until(lambda: (thread := procfs.read_main_thread(rank.pid)) is not None and thread.state == "T")


async def test_dump_does_not_continue_stopped_rank(start: Callable[[str], Rank]) -> None:
    rank = start(SLEEPING)
    await until(lambda: is_in_forward(rank))
    await stop(rank)
    assert await stacks.dump_stacks([rank]) == {rank.pid: "no Python stack: the process is stopped (state T)"}


async def test_dump_and_terminate_runs_no_more_code(
    start: Callable[[str], Rank],
) -> None:
    """The rank increments its step in a tight loop, so the heartbeat would show any further execution."""
    rank = start(BUSY)
    await until(lambda: (heartbeat := rank.heartbeat_page.read()) is not None and heartbeat.step > 7)
    await stop(rank)
    before = rank.heartbeat_page.read()
    frames = extract_main_frames(stacks.dump_and_terminate(rank))
    assert any(line.endswith("in work") for line in frames)
    assert rank.process.wait(timeout=20) == -LAST_STACK_SIGNAL
    assert rank.heartbeat_page.read() == before


async def test_dump_and_terminate_with_foreign_handler(start: Callable[[str], Rank]) -> None:
    rank = start(FOREIGN_HANDLER.replace("signal(STACK_SIGNAL", "signal(LAST_STACK_SIGNAL"))
    await until(lambda: is_in_forward(rank))
    await stop(rank)
    assert stacks.dump_and_terminate(rank) == ""


async def test_foreign_handler_falls_back_to_kernel_state(
    start: Callable[[str], Rank],
) -> None:
    rank = start(FOREIGN_HANDLER)
    await until(lambda: is_in_forward(rank))
    (text,) = (await stacks.dump_stacks([rank])).values()
    assert text.startswith("no Python stack: state S")


async def test_process_without_handler_is_not_signalled(start: Callable[[str], Rank]) -> None:
    rank = start(SCRIPT)
    await until(lambda: (thread := procfs.read_main_thread(rank.pid)) is not None and thread.state == "S")
    (text,) = (await stacks.dump_stacks([rank])).values()
    assert text.startswith("no Python stack") and rank.heartbeat_page.read() is None
    assert rank.process.poll() is None


async def test_py_spy_is_used_if_installed(
    start: Callable[[str], Rank], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spy = tmp_path / "py-spy"
    spy.write_text('#!/bin/sh\necho "Thread 1 (idle): \\"MainThread\\""\necho "    main (train.py:12)"\n')
    spy.chmod(0o755)
    monkeypatch.setattr(stacks.shutil, "which", lambda _: str(spy))
    rank = start(SCRIPT)
    await until(lambda: (thread := procfs.read_main_thread(rank.pid)) is not None and thread.state == "S")
    (text,) = (await stacks.dump_stacks([rank])).values()
    assert extract_main_frames(text) == ["    main (train.py:12)"]


async def test_dump_of_exited_rank(start: Callable[[str], Rank]) -> None:
    rank = start("")
    rank.process.wait()
    assert await stacks.dump_stacks([rank]) == {rank.pid: "the process has exited"}


async def test_rank_exits_during_dump(start: Callable[[str], Rank]) -> None:
    rank = start(FOREIGN_HANDLER)
    await until(lambda: is_in_forward(rank))
    dump = asyncio.create_task(stacks.dump_stacks([rank]))
    await asyncio.sleep(0.1)
    rank.process.kill()
    rank.process.wait()
    closed_page, rank.heartbeat_page = rank.heartbeat_page, HeartbeatPage()
    closed_page.close()
    assert await dump == {rank.pid: "the process has exited"}
    heartbeat = closed_page.read()
    assert heartbeat is not None and heartbeat.step == 7, "the last heartbeat is preserved"
