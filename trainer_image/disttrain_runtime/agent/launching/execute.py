"""Starts processes with fork and exec: the agent's checks, and every rank that the fork server cannot start."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from disttrain_contract import env
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.system.process import kill_on_parent_exit, set_oom_preference


@dataclass(frozen=True, slots=True)
class RankDescriptors:
    """The rank's ends of its stdout pipe, stderr pipe and report socket. The caller owns and closes them."""

    out: int
    err: int
    report: int


Launcher = Callable[[RankSpec, RankDescriptors], int]
"""Starts a rank and returns its PID. The rank is a session leader and a child of the agent, and dies with the agent.

It raises OSError or ValueError if the program cannot be executed.
"""


def execute(spec: RankSpec, fds: RankDescriptors) -> int:
    """Start a rank as a new program. This is a `Launcher`."""
    process = subprocess.Popen(
        spec.argv,
        env={**spec.environment, env.REPORT_FD: str(fds.report)},
        stdin=subprocess.DEVNULL,
        stdout=fds.out,
        stderr=fds.err,
        pass_fds=(fds.report,),
        start_new_session=True,
        preexec_fn=partial(kill_on_parent_exit, os.getpid()),
    )
    return detach_popen(process)


def detach_popen(process: subprocess.Popen[bytes]) -> int:
    """Return the PID of a process and keep `Popen` from reaping it, because the supervisor reaps all children."""
    process.returncode = 0
    return process.pid


async def read_output(
    argv: list[str], environment: Mapping[str, str], on_start: Callable[[int], None] = lambda _: None
) -> str:
    """Run a program, and kill it if cancelled. asyncio's subprocesses would compete with `Supervisor` to reap it."""
    process = subprocess.Popen(
        argv,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        preexec_fn=partial(kill_on_parent_exit, os.getpid()),
    )
    pid = detach_popen(process)
    on_start(pid)
    set_oom_preference(pid)
    reader = asyncio.StreamReader()
    try:
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), process.stdout)
        return (await reader.read()).decode(errors="replace")
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        raise
