"""Carries the ranks' step histories to the volume, through their agent's pipe. A *row* is the record of one step.

A rank that wrote the rows itself could not exit while the volume hangs. The contents of a row mean nothing here; see
`recovery.repeats.history`. The agent imports this module, so it must not import torch.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
from contextlib import suppress
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_runtime.system.durable import create_parents

_HEADER = struct.Struct("=iII")
"""The rank, the offset in its file and the length of the row that follows."""
_DRAIN_RANK = -1
_PIPE_BYTES = 512 * 1024
"""Room for the rows that all ranks of a pod send after a checkpoint."""


def get_history_path(job_dir: Path, rank: int) -> Path:
    """Return the file on the volume with a rank's rows."""
    return job_dir / paths.LOGS / paths.SAVE_RECORDS / f"steps-rank-{rank}"


def send_row(pipe: str, rank: int, offset: int, row: bytes) -> None:
    """Have the agent write a row. The row is dropped if the pipe is full."""
    message = _HEADER.pack(rank, offset, len(row)) + row
    assert len(message) <= select.PIPE_BUF, "longer messages of different ranks could be interleaved"
    with suppress(OSError):
        fd = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(fd, message)
        finally:
            os.close(fd)


class StepRowWriter:
    """The agent's thread that writes the rows. A volume that fails or hangs only loses rows.

    Attributes:
        environment: The variable with the `pipe` for `send_row`.
    """

    def __init__(self, job_dir: Path) -> None:
        self._job_dir = job_dir
        self._drained = threading.Event()
        reading, self._writing = os.pipe()
        with suppress(OSError):  # The user's pipes have reached their limit.
            fcntl.fcntl(reading, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self.environment = {env.STEP_ROW_PIPE: f"/proc/{os.getpid()}/fd/{self._writing}"}
        threading.Thread(target=self._run, args=(reading,), name="step-rows", daemon=True).start()

    def drain(self, timeout: float) -> None:
        """Wait until the rows so far are written, for at most `timeout` seconds."""
        self._drained.clear()
        send_row(self.environment[env.STEP_ROW_PIPE], _DRAIN_RANK, 0, b"")
        self._drained.wait(timeout)

    def close(self) -> None:
        """Let the thread end after the remaining rows."""
        os.close(self._writing)

    def _run(self, reading: int) -> None:
        with os.fdopen(reading, "rb") as pipe:
            while header := pipe.read(_HEADER.size):
                rank, offset, length = _HEADER.unpack(header)
                if rank == _DRAIN_RANK:
                    self._drained.set()
                    continue
                with suppress(OSError):
                    self._write_row(get_history_path(self._job_dir, rank), offset, pipe.read(length))

    def _write_row(self, path: Path, offset: int, row: bytes) -> None:
        if not path.exists():
            create_parents(path, self._job_dir)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o666)
        try:
            os.pwrite(fd, row, offset)
        finally:
            os.close(fd)
