"""`StepHistory`: the outcomes of one rank's recent steps, in a file that outlives the process.

The file is a ring of rows with a fixed size. The checksum of a row also covers the attempt that wrote it, so a torn
row and a row of another process look the same: like the end of the history. Errors of the storage do too.
"""

from __future__ import annotations

import os
import struct
import threading
from collections import deque
from contextlib import suppress
from itertools import islice
from pathlib import Path

import xxhash
from typing_extensions import override

from disttrain_contract.losses import Precision, Sample, StepOutcome
from disttrain_runtime.system.durable import create_parents

_ROW_BYTES = 1536
_CHECKSUM_BYTES = 8
_MAX_STRIDE = 8
"""By how much the step may rise from one row to the next. Lightning counts a step for each optimizer."""
_HEADER = struct.Struct("<BBII4B")
"""The precision, the number of later losses, the layouts of both samples, and the four lengths of `_VALUES`."""
_VALUES = "<{}d{}d{}f{}f"
"""The losses, the learning rates, the gradients and the weights."""


class StepHistory:
    """A file with room for `num_rows` consecutive steps."""

    def __init__(self, path: Path, num_rows: int) -> None:
        self._path = path
        self.num_rows = num_rows

    def _find_offset(self, step: int) -> int:
        return (1 + step % self.num_rows) * _ROW_BYTES  # The agent looks for a label at the start of its files.

    def write(self, attempt: str, outcome: StepOutcome) -> None:
        """Store one step."""
        body = _encode_outcome(outcome).ljust(_ROW_BYTES - _CHECKSUM_BYTES, b"\0")
        with suppress(OSError):
            fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
            try:
                os.pwrite(fd, _compute_checksum(attempt, outcome.step, body) + body, self._find_offset(outcome.step))
            finally:
                os.close(fd)

    def read(self, attempt: str, after_step: int) -> list[StepOutcome]:
        """Return the steps that an attempt has made after this one."""
        try:
            data = self._path.read_bytes()
        except OSError:
            return []
        outcomes = []
        for step in range(after_step + 1, after_step + 1 + self.num_rows):
            row = data[self._find_offset(step) : self._find_offset(step) + _ROW_BYTES]
            body = row[_CHECKSUM_BYTES:]
            if row[:_CHECKSUM_BYTES] == _compute_checksum(attempt, step, body):
                outcomes.append(_decode_outcome(step, body))
            elif step - (outcomes[-1].step if outcomes else after_step) >= _MAX_STRIDE:
                break
        return outcomes

    def clear(self) -> None:
        """Forget all steps."""
        with suppress(OSError):
            os.truncate(self._path, 0)


class BackgroundHistory(StepHistory):
    """A history on a volume, for which no step may wait."""

    def __init__(self, job_dir: Path, name: Path, num_rows: int) -> None:
        super().__init__(job_dir / name, num_rows)
        self._job_dir = job_dir
        self._queue: deque[tuple[str, StepOutcome]] = deque(maxlen=num_rows)
        self._lock = threading.Lock()
        self._is_writing = False

    @override
    def write(self, attempt: str, outcome: StepOutcome) -> None:
        """Store one step soon."""
        with self._lock:
            self._queue.append((attempt, outcome))
            if not self._is_writing:
                self._is_writing = True
                threading.Thread(target=self._write_queue, name="step-history", daemon=True).start()

    def _write_queue(self) -> None:
        with suppress(OSError):
            create_parents(self._path, self._job_dir)
        while True:
            with self._lock:
                self._is_writing = bool(self._queue)
                if not self._is_writing:
                    return
                row = self._queue.popleft()
            super().write(*row)


def _encode_outcome(outcome: StepOutcome) -> bytes:
    gradients, weights = outcome.gradients, outcome.weights
    columns = outcome.losses, outcome.rates, gradients.values, weights.values
    lengths = list(map(len, columns))
    header = _HEADER.pack(outcome.precision, outcome.num_later_losses, gradients.layout, weights.layout, *lengths)
    return header + struct.pack(_VALUES.format(*lengths), *sum(columns, ()))


def _decode_outcome(step: int, body: bytes) -> StepOutcome:
    precision, num_later, gradient_layout, weight_layout, *lengths = _HEADER.unpack_from(body)
    values = iter(struct.unpack_from(_VALUES.format(*lengths), body, _HEADER.size))
    losses, rates, gradients, weights = (tuple(islice(values, length)) for length in lengths)
    samples = Sample(gradient_layout, gradients), Sample(weight_layout, weights)
    return StepOutcome(step, losses, rates, Precision(precision), num_later, *samples)


def _compute_checksum(attempt: str, step: int, body: bytes) -> bytes:
    return xxhash.xxh3_64_digest(f"{attempt} {step}".encode() + body)
