"""Reaches the workers of a local run from another process, as `pods/exec` reaches those of a job on a cluster."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from disttrain.local import directory
from disttrain.local.kubelet import get_pod_pid
from disttrain.sdk.errors import TimedOut, Unreachable
from disttrain.sdk.job import Worker
from disttrain.sdk.usage import collect_usage
from disttrain_contract import inspection, usage


@dataclass(frozen=True, slots=True)
class LocalAccess:
    """The `WorkerAccess` of the run in an output directory."""

    output_dir: Path

    def list_workers(self) -> Sequence[Worker]:
        """Return the pods, or none once the run has ended, because their process IDs may have been used again."""
        if not directory.is_in_use(self.output_dir):
            return ()
        return sorted(map(Worker, directory.read_pods(self.output_dir)), key=lambda worker: worker.index)

    def run(self, worker: Worker, arguments: Sequence[str], seconds: float) -> str:
        return _run_module(inspection.MODULE, worker, arguments, seconds)

    def connect(self, worker: Worker, address: str) -> SocketPipe:
        return SocketPipe(address)


def measure_usage(workers: Sequence[Worker]) -> Mapping[str, usage.WorkerUsage]:
    """Return the CPU, memory and GPU use of running local workers, by name."""
    return collect_usage(workers, lambda worker: _run_module(usage.MODULE, worker))


def _run_module(module: str, worker: Worker, arguments: Sequence[str] = (), seconds: float | None = None) -> str:
    command = [sys.executable, "-P", "-m", module, *arguments, str(get_pod_pid(dict(worker.raw)))]
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds, check=False
        ).stdout
    except subprocess.TimeoutExpired as error:
        raise TimedOut(f"the worker has not answered within {error.timeout:.0f} s") from error


class SocketPipe:
    """The `Pipe` to a debugger on this machine."""

    def __init__(self, address: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        with self._guard():
            self._socket.connect("\0" + address)

    def write(self, data: bytes) -> None:
        with self._guard():
            self._socket.sendall(data)

    def read(self, seconds: float) -> bytes:
        with self._guard():
            self._socket.settimeout(seconds)
            if not (data := self._socket.recv(64 * 1024)):
                raise ConnectionError("it was closed")
            return data

    def close(self) -> None:
        self._socket.close()

    @contextmanager
    def _guard(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._socket.close()
            raise Unreachable(f"the connection to the debugger was lost: {error}") from error
