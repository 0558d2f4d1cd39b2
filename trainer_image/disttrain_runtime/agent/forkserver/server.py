"""The fork server process, which imports torch and the runtime once and forks a rank for each request.

    python -m disttrain_runtime.agent.forkserver.server FD

`client` starts it. To remain safe to fork, it has a single thread, never initializes CUDA and runs no user code. Each
rank is forked twice, so that it is orphaned and adopted by the agent (PID 1 or a subreaper), which reaps it like any
other child. From then on the rank behaves as if its own command line had been executed.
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
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from disttrain_contract import env
from disttrain_runtime.agent.forkserver.protocol import (
    PRELOAD_VARIABLE,
    ForkRequest,
    receive_request,
    wait_for_confirmation,
)
from disttrain_runtime.bundle.bytecode import compile_in_background
from disttrain_runtime.system import blas_threads, process, procfs

_ADOPTION_POLL_SECONDS = 0.0002
"""The interval at which a new rank checks whether the intermediate process has exited."""
_REPORT_FD = 3
_FIRST_TEMPORARY_FD = 64
"""Higher than every descriptor number that the rank is given."""


def main(fd: int) -> None:
    """Serve requests on the socket `fd`. This never returns, in the server or in a rank."""
    agent = os.getppid()
    process.set_process_name(process.FORK_SERVER)
    control = socket.socket(fileno=fd)
    if fd != _REPORT_FD:
        os.dup2(0, _REPORT_FD)  # No library may get the number that ranks need.
    program = import_modules(os.environ[PRELOAD_VARIABLE].split(","))
    require_one_thread()
    control.sendall(b"ready")
    request = serve(control, agent)
    if request is None:  # The agent has exited, so skip the interpreter's teardown.
        os._exit(0)
    argv, environment = request.read()
    apply_request(request, environment)
    sys.orig_argv = argv
    process.set_command_line(argv)
    process.set_process_name(process.process_name(int(environment["RANK"])))
    run_program(program, argv)


def import_modules(names: list[str]) -> ModuleType:
    """Import the modules and return the first one, which is the ranks' program."""
    gc.disable()  # Collections would take a fifth of the import time and free almost nothing.
    compile_in_background(names)
    environment = dict(os.environ)
    program = importlib.import_module(names[0])
    if hasattr(program, "preload"):
        program.preload(names[1:])
    else:
        for name in names[1:]:
            importlib.import_module(name)
        # At the top of the file, this import would delay the start of the compilation.
        from disttrain_runtime.agent.forkserver import task

        task.preload(environment)
    gc.freeze()  # The collector writes to the objects that it visits, which would unshare their pages after a fork.
    gc.enable()
    return program


def require_one_thread() -> None:
    """Exit if there is a second thread, because any lock that it holds would stay locked in a forked child."""
    if threads := procfs.list_unsafe_threads():
        raise SystemExit(f"cannot fork: the imports started additional threads ({', '.join(threads)})")


def _fork() -> int:
    with warnings.catch_warnings():
        # Python 3.12 and newer also warn about the threads that `require_one_thread` knows to be safe.
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        return os.fork()


def serve(control: socket.socket, agent: int) -> ForkRequest | None:
    """Fork once per request. Return the request in each new rank, and None in the server once the agent has exited."""
    while (request := receive_request(control)) is not None:
        require_one_thread()
        if child := _fork():
            request.close()
            os.waitpid(child, 0)
            continue
        intermediate = os.getpid()
        if _fork():
            os._exit(0)
        attach_to_agent(agent, intermediate)
        if not wait_for_confirmation(request):
            os._exit(128 + signal.SIGKILL)
        return request
    return None


def attach_to_agent(agent: int, intermediate: int) -> None:
    """Wait until the agent has adopted this process, then start a session and arrange to die with the agent."""
    while os.getppid() == intermediate:
        time.sleep(_ADOPTION_POLL_SECONDS)
    os.setsid()
    process.kill_on_parent_exit(agent)


def apply_request(request: ForkRequest, environment: Mapping[str, str]) -> None:
    """Replace the server's descriptors and environment with the rank's."""
    out, err, report = (
        fcntl.fcntl(fd, fcntl.F_DUPFD, _FIRST_TEMPORARY_FD)
        for fd in (request.fds.out, request.fds.err, request.fds.report)
    )
    os.dup2(out, 1)
    os.dup2(err, 2)
    os.dup2(report, _REPORT_FD)
    # Close only the open descriptors. Without close_range(2), trying a billion numbers takes a minute.
    for entry in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # The descriptor of the listing is already closed.
            if int(entry.name) > _REPORT_FD and not entry.is_char_device():  # A library may keep /dev/urandom open.
                os.close(int(entry.name))
    os.environ.clear()
    os.environ.update(environment, **{env.REPORT_FD: str(_REPORT_FD)})
    blas_threads.restore_thread_count(environment)


def run_program(program: ModuleType, argv: Sequence[str]) -> None:
    """Run the program as `python -m` would. A program that runs others, like `script`, gets the whole command line."""
    if list(argv[1:3]) == ["-m", program.__name__]:
        from disttrain_runtime.agent.forkserver import task

        task.prepare_rank(argv)
        sys.modules["__main__"] = program
        argv = argv[3:]
        sys.argv = [program.__file__ or "", *argv]
    program.leave(program.main(argv, os.environ))


if __name__ == "__main__":
    main(int(sys.argv[1]))
