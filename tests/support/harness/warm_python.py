"""Starts local jobs, torchrun and single scripts from a `warm_server`, so that those of a session share their imports.

The import of torch and a framework would otherwise be two thirds of a job's CPU time. A test of the imports themselves,
or of the memory of a job, has the marker `cold_start`. TEST_COLD_START=1 has that effect on all tests.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, Any

from disttrain_runtime.agent.forkserver.import_scan import Import, scan_program
from disttrain_runtime.agent.launching.launch import build_default_environment
from disttrain_runtime.agent.launching.python_command import PythonCommand
from disttrain_runtime.system.blas_threads import SINGLE_THREAD_ENV
from support.harness import warm_server

is_enabled = False
"""pytest sets it for each test. A benchmark measures the imports too."""
_COLD_VARIABLES = ("TEST_COLD_START", "TEST_WORKER_PYTHON", "TEST_GPUS", "COVERAGE_PROCESS_START", "LD_PRELOAD")
_SIMULATOR = Path(__file__).parents[1] / "gpu/site"
_SERVER = Path(__file__).parents[3] / "trainer_image/disttrain_runtime/../../tests/support/harness/warm_server.py"
"""With this path, the runtime takes the server's frames in a rank's stack for its own, and not for the user's."""
_ROOM_FOR_COMMAND_LINES = " " * 4000


class WarmProcess:
    """A child of a server, with the methods of `subprocess.Popen` that tests use."""

    def __init__(self, argv: Sequence[str], status: IO[bytes]) -> None:
        self.args, self._status = argv, status
        self.returncode: int | None = None
        line = status.readline()
        assert line, "the server of the shared imports has ended; TEST_COLD_START=1 runs the tests without it"
        self.pid = int(line)

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._status, select.POLLIN)
            if not poller.poll(None if timeout is None else 1000 * timeout):
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            with self._status:
                self.returncode = int(self._status.readline())
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def can_share_imports(env: Mapping[str, str]) -> bool:
    """Return whether processes with these variables may be forked. A `sitecustomize` expects to run in each of them."""
    folders = {Path(entry) for entry in env.get("PYTHONPATH", "").split(os.pathsep)} - {_SIMULATOR}
    is_customized = any((folder / "sitecustomize.py").exists() for folder in folders)
    return is_enabled and not is_customized and not any(env.get(name) for name in _COLD_VARIABLES)


def start_python(
    argv: Sequence[str],
    *,
    env: Mapping[str, str],
    cwd: Path,
    stdout: IO[str],
    stderr: IO[str],
    scripts: Iterable[Path] = (),
    pods: int = 1,
) -> WarmProcess | subprocess.Popen[bytes]:
    """Start `python -m MODULE` or `python SCRIPT`, as a fork if that is possible.

    Args:
        argv: The command.
        env: All of its variables.
        cwd: Its working directory.
        stdout: A file for its output.
        stderr: A file for its errors.
        scripts: The files whose frameworks it will import. Paths that are no Python files are ignored.
        pods: The number of pods that divide its simulated GPUs.
    """
    if not can_share_imports(env):
        return subprocess.Popen(argv, env=env, cwd=cwd, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr)
    variables = warm_server.filter_startup_variables({**build_default_environment(2), **env, **SINGLE_THREAD_ENV})
    devices = variables.get("CUDA_VISIBLE_DEVICES", "").split(",")
    variables["CUDA_VISIBLE_DEVICES"] = ",".join(devices[: max(1, len(devices) // pods)])
    server = _start_server(_choose_imports(scripts), frozenset(variables.items()))
    reading, writing = os.pipe()
    with open(writing, "wb"), Path(os.devnull).open() as null:  # noqa: PTH123
        fds = {-1: writing, 0: null.fileno(), 1: stdout.fileno(), 2: stderr.fileno()}
        warm_server.send_request(server, fds, argv=list(map(str, argv)), env=dict(env), cwd=str(cwd))
    return WarmProcess(argv, open(reading, "rb", buffering=0))  # noqa: PTH123


def run_python(
    argv: Sequence[str], *, timeout: float = 900.0, code: int = 0, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command as `start_python` does, and assert that it exits with `code`."""
    with tempfile.TemporaryFile("a+") as stdout, tempfile.TemporaryFile("a+") as stderr:
        process = start_python(argv, stdout=stdout, stderr=stderr, **options)
        try:
            process.wait(timeout)
        finally:
            process.terminate()  # torchrun ends its ranks.
        stdout.seek(0)
        stderr.seek(0)
        result = subprocess.CompletedProcess(argv, process.wait(), stdout.read(), stderr.read())
    assert result.returncode == code, result.stdout + result.stderr
    return result


def _choose_imports(scripts: Iterable[Path]) -> str:
    """Return the imports of torch and of the frameworks that an agent would preload. Jobs import the rest."""
    programs = [PythonCommand(file=str(path), module=None, arguments=()) for path in scripts if path.suffix == ".py"]
    found = [step for program in programs for step in scan_program(program, sys.path) if isinstance(step, Import)]
    lines = ["import torch, torch._dynamo"]
    if any(step.package == "transformers" and "Trainer" in step.names for step in found):
        lines.append("from transformers import LlamaForCausalLM, Trainer")
    # Lightning imports torchmetrics.
    lines += [f"import {name}" for name in ("lightning", "torchmetrics") if any(s.package == name for s in found)][:1]
    return "\n".join(lines)


@lru_cache(maxsize=6)
def _start_server(imports: str, variables: frozenset[tuple[str, str]]) -> socket.socket:
    """Start a server, which ends when the returned socket is closed or dropped."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        server = subprocess.Popen(
            [sys.executable, _SERVER, str(theirs.fileno()), imports, _ROOM_FOR_COMMAND_LINES],
            env={name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH", "TMPDIR") if name in os.environ}
            | dict(variables),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
        )
    server.returncode = 0  # Nothing waits for it.
    return ours
