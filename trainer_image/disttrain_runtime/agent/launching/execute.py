"""Starts a rank with fork and exec. This is the fallback for every rank that the fork server cannot start."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from disttrain_contract import env
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.system.process import kill_on_parent_exit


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
