"""Take the stacks of ranks: their own word if they can still give it, else py-spy's, else the kernel's."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Protocol

from disttrain_runtime.agent.execute import disowned
from disttrain_runtime.agent.watchdog import main_thread
from disttrain_runtime.agent.watchdog.heartbeat_page import Board
from disttrain_runtime.recovery.heartbeat import LAST_STACK_SIGNAL, STACK_SIGNAL
from disttrain_runtime.system import process as kernel

ANSWER_SECONDS = 0.5
"""The C handler runs within milliseconds of the signal, whoever holds the interpreter's lock."""
_POLL_SECONDS = 0.02
SPY_SECONDS = 3.0
"""py-spy stops the process, reads its memory and the symbols of every library in it."""


class Subject(Protocol):
    """A rank, as far as its stacks go."""

    @property
    def pid(self) -> int: ...
    @property
    def board(self) -> Board: ...


async def take(ranks: Iterable[Subject], *, pause: bool = True) -> dict[int, str]:
    """By process number, the stacks of all; never empty, never longer than a few seconds. `pause`: one that does not answer may
    be paused, to be read from outside."""
    ranks = list(ranks)
    return dict(zip([r.pid for r in ranks], await asyncio.gather(*(_of(r, pause) for r in ranks)), strict=True))


def last_words(rank: Subject) -> str:
    """Of a stopped rank whose end is decided, and which must do nothing more: a signal waits for it when it is continued, of which
    its main thread writes its stack and dies. Nothing, if the program took the signal for itself: kill it at once.

    Blocks, for a few milliseconds as a rule: a rank that is dead but not reaped keeps its page."""
    if not rank.board.writes_stacks:
        return ""
    rank.board.clear_stacks()
    kernel.signal_main_thread(rank.pid, LAST_STACK_SIGNAL)
    with suppress(ProcessLookupError):
        os.kill(rank.pid, signal.SIGCONT)
    until = time.monotonic() + ANSWER_SECONDS
    while time.monotonic() < until and not main_thread.is_ending(rank.pid):
        time.sleep(0.001)
    return rank.board.stacks()


async def _of(rank: Subject, pause: bool) -> str:
    seen = main_thread.look(rank.pid)
    if seen is None:
        return "the process is gone"
    # A program may have executed another one since, which knows nothing of that.
    if rank.board.writes_stacks and seen.state not in "TtZ" and kernel.catches(rank.pid, STACK_SIGNAL):
        rank.board.clear_stacks()
        with suppress(ProcessLookupError):
            os.kill(rank.pid, STACK_SIGNAL)
        if text := await _written(rank.board):
            return text
    return (pause and await _spied(rank.pid, stopped=seen.state == "T")) or _kernels(rank.pid)


async def _written(board: Board) -> str:
    """Complete when it grows no more."""
    text = ""
    for _ in range(round(ANSWER_SECONDS / _POLL_SECONDS)):
        await asyncio.sleep(_POLL_SECONDS)
        before, text = text, board.stacks()
        if text and text == before:
            break
    return text


async def _spied(pid: int, *, stopped: bool) -> str:
    """Where the image has py-spy, and the pod may trace (SYS_PTRACE)."""
    if (program := shutil.which("py-spy")) is None:
        return ""
    # A process that runs must be paused for it; one that is stopped could not be paused.
    options = ["--nonblocking"] if stopped else []
    spy = subprocess.Popen(
        [program, "dump", *options, "--pid", str(pid)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    disowned(spy)
    assert spy.stdout is not None
    reading = asyncio.ensure_future(asyncio.to_thread(spy.stdout.read))
    done, _ = await asyncio.wait([reading], timeout=SPY_SECONDS)
    if not done:
        with suppress(ProcessLookupError):
            os.kill(spy.pid, signal.SIGKILL)
    return (await reading).decode(errors="replace")


def _kernels(pid: int) -> str:
    seen = main_thread.look(pid)
    if seen is None:
        return "the process is gone"
    if seen.state == "T":
        return "stopped (state T): it cannot answer"
    where = main_thread.waiting_in(pid)
    return f"no Python stack: state {seen.state}" + (f", in the kernel's {where}" if where else "")
