"""The process that ranks are forked from: it has torch and this runtime imported, and does nothing else.

    python -m disttrain_runtime.agent.forkserver.server FD        started by the agent; see `agent/warm.py` for the other end

It imports, says that it is ready, and forks when asked. It stays fit for that: one thread, no CUDA, none of the user's
code. A rank is forked twice, so that it becomes the child of the agent (PID 1, or a subreaper), which reaps it like any
other. From its first own line on it lives as if its own command line had been executed.
"""

from __future__ import annotations

import fcntl
import gc
import importlib
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from disttrain_contract import env
from disttrain_contract.drill import FORK_SERVER, process_name
from disttrain_runtime.agent.forkserver.protocol import PRELOAD, ForkRequest, asked, wait_for_go
from disttrain_runtime.system import blas_threads
from disttrain_runtime.system import process as kernel

_ORPHANED_SECONDS = 0.0002
"""Between looks whether the process between has ended. It has nothing left to do but that."""
_REPORT_FD = 3
_HIGH = 64
"""Above every number that a rank's own descriptors get."""


def main(fd: int) -> None:
    """Never returns."""
    agent = os.getppid()
    kernel.set_process_name(FORK_SERVER)
    line = socket.socket(fileno=fd)
    program = preload(os.environ[PRELOAD].split(","))
    require_one_thread()
    line.sendall(b"ready")
    request = serve(line, agent)
    if request is None:  # the agent is gone, and nobody waits for destructors
        os._exit(0)
    argv, environment = request.read()
    take_over(request, environment)
    sys.orig_argv = argv
    kernel.set_command_line(argv)
    rank = environment.get("RANK")
    kernel.set_process_name(process_name(int(rank) if rank else None))
    run(program, argv)


def preload(names: list[str]) -> ModuleType:
    """Import all, return the first: the rank's program."""
    gc.disable()  # it would take a fifth of the import, to find next to nothing
    modules = [importlib.import_module(name) for name in names]
    gc.freeze()  # the collector writes into what it looks at, and a page that is written is shared no longer
    gc.enable()
    return modules[0]


def require_one_thread() -> None:
    """A fork takes one thread along, and every lock that another one holds stays locked for ever."""
    threads = [(task / "comm").read_text().strip() for task in Path("/proc/self/task").iterdir()]
    if len(threads) != 1:
        raise SystemExit(f"cannot fork: the imports started {len(threads) - 1} threads ({', '.join(threads)})")


def serve(line: socket.socket, agent: int) -> ForkRequest | None:
    """Fork for every request. Returns in each new rank with its request, and in the parent with None, at the end."""
    while (request := asked(line)) is not None:
        require_one_thread()
        if child := os.fork():
            request.close()
            os.waitpid(child, 0)
            continue
        between = os.getpid()
        if os.fork():
            os._exit(0)
        belong(agent, between)
        if not wait_for_go(request):
            os._exit(128 + signal.SIGKILL)
        return request
    return None


def belong(agent: int, between: int) -> None:
    """In the new rank: be the agent's child and the leader of a session, and die with the agent."""
    while os.getppid() == between:
        time.sleep(_ORPHANED_SECONDS)
    os.setsid()
    kernel.kill_on_parent_exit(agent)


def take_over(request: ForkRequest, environment: Mapping[str, str]) -> None:
    """The rank's descriptors and environment; nothing of the parent's is kept."""
    out, err, report = (
        fcntl.fcntl(fd, fcntl.F_DUPFD, _HIGH) for fd in (request.ends.out, request.ends.err, request.ends.report)
    )
    os.dup2(out, 1)
    os.dup2(err, 2)
    os.dup2(report, _REPORT_FD)
    # Not all numbers that there could be: without close_range(2) a billion of them takes a minute.
    for entry in Path("/proc/self/fd").iterdir():
        if int(entry.name) > _REPORT_FD:
            with suppress(OSError):  # the listing's own
                os.close(int(entry.name))
    os.environ.clear()
    os.environ.update(environment, **{env.REPORT_FD: str(_REPORT_FD)})
    blas_threads.restore(environment)


def run(program: ModuleType, argv: Sequence[str]) -> None:
    """What `python -m` would do with it. A program that stands for others gets the whole command line."""
    if list(argv[1:3]) == ["-m", program.__name__]:
        sys.modules["__main__"] = program
        argv = argv[3:]
        sys.argv = [program.__file__ or "", *argv]
    program.leave(program.main(argv, os.environ))


if __name__ == "__main__":
    main(int(sys.argv[1]))
