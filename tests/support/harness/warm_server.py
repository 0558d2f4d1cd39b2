"""A process that has imported torch and a framework, and whose forks stand in for the interpreters of a local job.

Each process of a job must be a child of the one that starts it, so the imports reach a pod's fork server only through
all of its ancestors: the CLI, the shim and the agent. Before one of these runs any code, it forks idle *spares*. When
it later starts a Python program, a spare becomes that program. The tree of processes is therefore the usual one. The
CLI and the agent also share their own modules, while fork servers and ranks import disttrain by themselves. If a
variable differs on which the imports depend, a spare executes a new interpreter instead.

`warm_python` starts this file. Its top level imports only the standard library.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import json
import os
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

_STARTUP_PREFIXES = (
    "ACCELERATE_", "ATEN_", "CUDA_", "DISTTRAIN_PACKAGES_", "HF_", "HOME", "LANG", "LC_", "LD_PRELOAD", "MALLOC_",
    "MKL_", "OMP_", "OPENBLAS_", "PYTHON", "PYTORCH", "SIMGPU_HOME", "THP_", "TORCH_", "TORCHDYNAMO",
    "TORCHINDUCTOR", "TQDM_", "TRANSFORMERS_", "TRITON_", "TZ", "XDG_",
)  # fmt: skip
"""The variables that the interpreter or a library may read when it is loaded."""
_CLI, _AGENT, _FORK_SERVER = (
    "disttrain.cli.main",
    "disttrain_runtime.agent",
    "disttrain_runtime.agent.forkserver.server",
)
_TORCHRUN = "torch.distributed.run"
_SHIM, _RANK = "shim", "rank"
_CHILDREN = {_CLI: (_SHIM, 6), _SHIM: (_AGENT, 1), _AGENT: (_FORK_SERVER, 1), _TORCHRUN: (_RANK, 4)}
"""The program that each program starts, and its number of spares. Further processes are new interpreters."""
_OWN_IMPORTS = """
import cel, disttrain.cli.local_run, disttrain.cli.render.rerun, disttrain.cli.run, disttrain.local.controller
import disttrain.local.runner, disttrain.sdk.check, disttrain_runtime.agent.app, disttrain_runtime.agent.entry
import disttrain_runtime.agent.reporting.operator_client, typer._adapters
disttrain.sdk.check.with_defaults({})
"""
_OWN_VARIABLES = {"_DISTTRAIN_TIME_SCALE", "DISTTRAIN_DISABLE"}
"""The variables that these modules read when they are imported."""
_PR_SET_PDEATHSIG = 1
_FIRST_TEMPORARY_FD = 512

Request = dict[str, Any]


def filter_startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables on which the imports depend, in a form that can be compared."""
    result = {name: value for name, value in environment.items() if name.startswith(_STARTUP_PREFIXES)}
    result.pop("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", None)  # Only torchrun reads it.
    if "PYTHONPATH" in result:  # In a fork server, the runtime's `sitecustomize` only removes this entry again.
        entries = result["PYTHONPATH"].split(os.pathsep)
        result["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if not entry.endswith("instrumentation/site"))
    if result.get("CUDA_VISIBLE_DEVICES"):  # The simulated GPU only counts them.
        result["CUDA_VISIBLE_DEVICES"] = ",".join("0" for _ in result["CUDA_VISIBLE_DEVICES"].split(","))
    return result


def send_request(channel: socket.socket, fds: Mapping[int, int], **request: Any) -> None:
    """Ask for a process with `argv`, `env` and `cwd`. `fds` maps its descriptors to those of this process."""
    message = json.dumps({**request, "fds": list(fds)}).encode()
    socket.send_fds(channel, [message], list(fds.values()), socket.MSG_NOSIGNAL)


def _receive_request(channel: socket.socket) -> Request:
    """Return the next request, or exit if its sender has ended."""
    message, fds, _, _ = socket.recv_fds(channel, 1 << 18, 16)
    if not message:
        os._exit(0)
    request = json.loads(message)
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, _FIRST_TEMPORARY_FD) for fd in fds]
    for fd in fds:
        os.close(fd)
    return request | {"fds": dict(zip(request["fds"], moved, strict=True))}


def _name_program(argv: Sequence[str]) -> str | None:
    if Path(argv[0]).parent != Path(sys.executable).parent or not Path(argv[0]).name.startswith("python"):
        return None
    match argv[1:]:
        case ["-m", module, *_]:
            return module
        case ["-c", code, *_] if f"{_AGENT}.entry" in code:  # This is the driver of `AgentProcess`.
            return _AGENT
        case ["-I", "-S", script, *_] if script.endswith("/local/shim.py"):
            return _SHIM
        case ["-u", script, *_] | [script, *_] if script.endswith(".py"):
            return _RANK
    return None


class _Spares:
    """The idle children of this process, which can become one program."""

    def __init__(self, program: str | None) -> None:
        self._program = program
        self._idle: list[tuple[int, socket.socket]] = []

    def fork(self, count: int) -> Request | None:
        """Return None in this process, and in a spare the request that it has got."""
        for _ in range(count):
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            if pid := os.fork():
                theirs.close()
                self._idle.append((pid, ours))
                continue
            for channel in (ours, *(channel for _, channel in self._idle)):
                channel.close()
            with theirs:
                request = _receive_request(theirs)
                if request["has_session"]:
                    os.setsid()
                if request["dies_with_parent"]:
                    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
                theirs.send(b"started")
            return request
        return None

    def start(self, argv: Sequence[str], fds: Mapping[int, int], **request: Any) -> int | None:
        """Return the PID of a spare that now runs the command, or None if none can."""
        while self._idle and _name_program(argv) == self._program:
            pid, channel = self._idle.pop()
            with channel, suppress(OSError):  # The product kills the children that it does not know.
                send_request(channel, fds, argv=argv, **request)
                if channel.recv(16):
                    for limit in (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE):
                        resource.prlimit(pid, limit, resource.getrlimit(limit))
                    return pid
        return None

    def serve_popen(self) -> None:
        """Let `subprocess.Popen` use the spares."""
        fork_exec = subprocess._fork_exec

        def start(*arguments: Any) -> int:
            argv, _, _, kept, cwd, env, stdin, _, _, stdout, _, stderr, _, errors, _, has_session, *_, prepare = (
                arguments
            )
            fds = {number: fd for number, fd in enumerate((stdin, stdout, stderr)) if fd != -1}
            pid = self.start(
                [os.fsdecode(word) for word in argv],
                fds | {fd: fd for fd in kept if fd != errors},
                env=dict(os.environ) if env is None else dict(os.fsdecode(entry).split("=", 1) for entry in env),
                cwd=str(Path(os.fsdecode(cwd or ".")).absolute()),
                has_session=has_session,
                dies_with_parent=prepare is not None,  # That is all that the agent prepares for its fork server.
            )
            return pid or fork_exec(*arguments)

        subprocess._fork_exec = start


def _run(request: Request, startup: Mapping[str, str]) -> NoReturn:
    """Turn this process into the requested one."""
    while True:
        argv, program = request["argv"], _name_program(request["argv"])
        for number, fd in request["fds"].items():
            os.dup2(fd, number)
            os.close(fd)
        os.chdir(request["cwd"])
        variables = filter_startup_variables(request["env"])
        if program == _CLI:  # It divides the devices among the pods.
            variables.pop("CUDA_VISIBLE_DEVICES", None)
        if not variables.items() <= startup.items():
            os.execve(argv[0], argv, request["env"])
        os.environ.clear()
        os.environ.update(request["env"])
        tempfile.tempdir = None
        child, count = _CHILDREN.get(program, (None, 0))
        spares = _Spares(child)
        if (request := spares.fork(count)) is None:
            _run_program(argv, program, spares)


def _run_program(argv: list[str], program: str | None, spares: _Spares) -> NoReturn:
    if program not in (_CLI, _SHIM, _AGENT) or _OWN_VARIABLES & os.environ.keys():
        for name in [name for name in sys.modules if name.startswith("disttrain")]:
            del sys.modules[name]
    from disttrain_runtime.system.process import set_command_line

    set_command_line(argv)
    sys.orig_argv, sys.modules["__main__"] = argv, ModuleType("__main__")
    code: Any = 0
    try:
        if program == _SHIM:
            _run_shim(argv, spares)
        elif program == _RANK:
            _run_rank(argv)
        else:
            if program in _CHILDREN:
                spares.serve_popen()
            if argv[1] == "-c":
                sys.path[0], sys.argv = "", ["-c", *argv[3:]]
                exec(argv[2], vars(sys.modules["__main__"]))
            else:
                sys.path[0], sys.argv = str(Path.cwd()), argv[2:]
                runpy._run_module_as_main(program)
    except SystemExit as error:
        code = error.code
    except BaseException:
        sys.excepthook(*sys.exc_info())
        code = 1
    # The interpreter would need a second to take the libraries apart.
    threading._shutdown()
    atexit._run_exitfuncs()
    if not isinstance(code, int | None):
        print(code, file=sys.stderr)
        code = 1
    os._exit(code or 0)


def _run_shim(argv: Sequence[str], spares: _Spares) -> NoReturn:
    shim: dict[str, Any] = {"__name__": "shim"}
    exec(compile(Path(argv[3]).read_bytes(), argv[3], "exec"), shim)
    execute = shim["_start"]

    def start(command: Sequence[str]) -> int:
        with Path(os.devnull).open() as null:
            options = {"env": dict(os.environ), "cwd": ".", "has_session": False, "dies_with_parent": True}
            return spares.start(command, {0: null.fileno()}, **options) or execute(command)

    shim["_start"] = start
    os._exit(shim["main"](argv[4:]))


def _run_rank(argv: Sequence[str]) -> None:
    """Run a script, with new seeds and with the rank that Lightning reads when it is imported."""
    from disttrain_runtime.agent.forkserver.preload import Preloaded, adopt_in_rank

    adopt_in_rank(Preloaded())
    sys.argv = list(argv[2:] if argv[1] == "-u" else argv[1:])
    sys.path[0] = str(Path(sys.argv[0]).resolve().parent)
    runpy.run_path(sys.argv[0], run_name="__main__")


def serve(control: socket.socket, imports: str) -> NoReturn:
    """Run the imports, and then start a process for each request. Its descriptor -1 gets its PID and its exit code."""
    startup = filter_startup_variables(os.environ)
    sys.path[0] = os.devnull
    gc.disable()
    exec(f"{imports}\n{_OWN_IMPORTS}", {})
    gc.freeze()
    gc.enable()
    while True:
        request = _receive_request(control)
        if not os.fork():
            break
        for fd in request["fds"].values():
            os.close(fd)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
    control.close()
    status = request["fds"].pop(-1)
    if pid := os.fork():
        with suppress(OSError):
            os.write(status, b"%d\n" % pid)
            os.write(status, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.close(status)
    _run(request, startup)


if __name__ == "__main__":
    serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
