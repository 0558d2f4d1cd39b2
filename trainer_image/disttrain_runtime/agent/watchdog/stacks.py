"""Collects the stacks of ranks for the watchdog.

It tries the rank's own faulthandler first, then py-spy, and falls back to the thread state in /proc.
"""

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

from disttrain_runtime.agent.launching.execute import detach_popen
from disttrain_runtime.rank.heartbeat import LAST_STACK_SIGNAL, STACK_SIGNAL, HeartbeatPage
from disttrain_runtime.system import process, procfs

DUMP_TIMEOUT_SECONDS = 0.5
"""faulthandler's C handler runs within milliseconds of the signal, even if another thread holds the GIL."""
_POLL_SECONDS = 0.02
ANSWER_TIMEOUT_SECONDS = 1.0
"""A rank needs the GIL to read its flight recorder, and so may never answer."""
PY_SPY_TIMEOUT_SECONDS = 3.0
"""py-spy has to pause the process and read its memory and the symbols of all its libraries."""


class DumpTarget(Protocol):
    """The part of `RankProcess` that is needed to dump its stack."""

    @property
    def pid(self) -> int: ...
    @property
    def heartbeat_page(self) -> HeartbeatPage: ...


def find_program(rank: DumpTarget) -> int:
    """Return the PID of the process that trains. It is a descendant of the rank's process if that is a shell."""
    pid = rank.heartbeat_page.pid
    return rank.pid if pid is None or pid == rank.pid or procfs.is_exiting(pid) else pid


async def dump_stacks(ranks: Iterable[DumpTarget], *, pause: bool = True) -> dict[int, str]:
    """Return a non-empty stack text for each rank, by PID, within a few seconds.

    Args:
        ranks: The ranks.
        pause: Whether py-spy may pause a rank that does not respond.
    """
    ranks = list(ranks)
    return dict(zip([r.pid for r in ranks], await asyncio.gather(*(_dump_stack(r, pause) for r in ranks)), strict=True))


async def wait_for_answers(ranks: Iterable[DumpTarget]) -> None:
    """Wait, for a limited time, until the ranks have added their pending collectives to their heartbeats."""
    pages = [rank.heartbeat_page for rank in ranks]
    deadline = time.monotonic() + ANSWER_TIMEOUT_SECONDS
    while any(page.is_answer_pending for page in pages) and time.monotonic() < deadline:
        await asyncio.sleep(_POLL_SECONDS)


def dump_and_terminate(rank: DumpTarget) -> str:
    """Return the stack of a stopped rank that is about to be killed, without letting it run any more of its program.

    The rank is continued with a signal pending that makes its main thread dump its stack and die. If the program has
    installed its own handler, the result is empty and the caller must kill the rank at once.

    This blocks, normally for a few milliseconds, so that the rank is not reaped and its page closed in the meantime.
    """
    if not rank.heartbeat_page.can_dump_stack:
        return ""
    pid = find_program(rank)
    rank.heartbeat_page.clear_stacks()
    process.signal_main_thread(pid, LAST_STACK_SIGNAL)
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGCONT)
    deadline = time.monotonic() + DUMP_TIMEOUT_SECONDS
    while time.monotonic() < deadline and not procfs.is_exiting(pid):
        time.sleep(0.001)
    return rank.heartbeat_page.read_stacks()


async def _dump_stack(rank: DumpTarget, pause: bool) -> str:
    pid = find_program(rank)
    thread = procfs.read_main_thread(pid)
    if thread is None:
        return "the process has exited"
    # The rank may have executed another program since, which the signal would kill.
    if (
        rank.heartbeat_page.can_dump_stack
        and thread.state not in "TtZ"
        and procfs.has_signal_handler(pid, STACK_SIGNAL)
    ):
        rank.heartbeat_page.clear_stacks()
        process.signal_main_thread(pid, STACK_SIGNAL)  # If it is blocked in the kernel, no other thread may answer.
        if text := await _read_dump(rank.heartbeat_page):
            return text
    return (pause and await _run_py_spy(pid, stopped=thread.state == "T")) or _describe_kernel_state(pid)


async def _read_dump(heartbeat_page: HeartbeatPage) -> str:
    """Return the dump once it has stopped growing."""
    text = ""
    for _ in range(round(DUMP_TIMEOUT_SECONDS / _POLL_SECONDS)):
        await asyncio.sleep(_POLL_SECONDS)
        before = text
        text = heartbeat_page.read_stacks()
        if text and text == before:
            break
    return text


async def _run_py_spy(pid: int, *, stopped: bool) -> str:
    """Return py-spy's dump, or "" unless the image has py-spy and the pod has SYS_PTRACE."""
    if (program := shutil.which("py-spy")) is None:
        return ""
    # py-spy pauses a running process, but cannot pause one that is already stopped.
    options = ["--nonblocking"] if stopped else []
    spy = subprocess.Popen(
        [program, "dump", *options, "--pid", str(pid)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    detach_popen(spy)
    assert spy.stdout is not None
    reading = asyncio.ensure_future(asyncio.to_thread(spy.stdout.read))
    done, _ = await asyncio.wait([reading], timeout=PY_SPY_TIMEOUT_SECONDS)
    if not done:
        with suppress(ProcessLookupError):
            os.kill(spy.pid, signal.SIGKILL)
    return (await reading).decode(errors="replace")


def _describe_kernel_state(pid: int) -> str:
    thread = procfs.read_main_thread(pid)
    if thread is None:
        return "the process has exited"
    if thread.state == "T":
        return "no Python stack: the process is stopped (state T)"
    function = procfs.read_wait_channel(pid)
    return f"no Python stack: state {thread.state}" + (f", in kernel function {function}" if function else "")
