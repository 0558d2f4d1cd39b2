"""`StepHistory`: the outcomes of one rank's recent steps, in a file that outlives the process.

The file is a ring of *rows*, one for each step, with a fixed size. The checksum of a row also covers the attempt that
wrote it, so a torn row and a row of another process look the same: like the end of the history. Errors of the storage
do too.
"""

from __future__ import annotations

import os
import struct
import weakref
from contextlib import suppress
from itertools import islice
from pathlib import Path

import xxhash
from typing_extensions import override

from disttrain_contract import env
from disttrain_contract.losses import Precision, Sample, StepInputs, StepOutcome
from disttrain_runtime.checkpoint.step_rows import get_history_path, send_row
from disttrain_runtime.system.volume_state import run_or_defer

_ROW_BYTES = 1536
_CHECKSUM_BYTES = 8
_MAX_STRIDE = 8
"""By how much the step may rise from one row to the next. Lightning counts a step for each optimizer."""
_HEADER = struct.Struct("<BBII4B")
"""The precision, the number of later losses, the layouts of both samples, and the four lengths of `_VALUES`."""
_VALUES = "<{}d{}d{}f{}f"
"""The losses, the learning rates, the gradients and the weights."""
_INPUTS = struct.Struct("<5I")
"""The `StepInputs` that follow. In a row of an earlier release, these bytes are padding, and so mean "unknown"."""


class StepHistory:
    """A file with room for `num_rows` consecutive steps."""

    def __init__(self, path: Path, num_rows: int) -> None:
        self._path = path
        self.num_rows = num_rows
        self._fd: int | None = None
        """Stays open, because opening a file in each step passes through the runtime's own observers of files."""

    def _find_offset(self, step: int) -> int:
        return (1 + step % self.num_rows) * _ROW_BYTES  # The agent looks for a label at the start of its files.

    def write(self, attempt: str, outcome: StepOutcome) -> None:
        """Store one step."""
        body = _encode_outcome(outcome).ljust(_ROW_BYTES - _CHECKSUM_BYTES, b"\0")
        self._write_row(_compute_checksum(attempt, outcome.step, body) + body, self._find_offset(outcome.step))

    def _write_row(self, row: bytes, offset: int) -> None:
        with suppress(OSError):
            if self._fd is None:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
                finalizer = weakref.finalize(self, os.close, self._fd)
                finalizer.atexit = False
            os.pwrite(self._fd, row, offset)

    def _read_rows(self) -> bytes:
        return self._path.read_bytes()

    def read(self, attempt: str, after_step: int) -> list[StepOutcome]:
        """Return the steps that an attempt has made after this one."""
        try:
            data = self._read_rows()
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


class VolumeHistory(StepHistory):
    """A rank's history on the volume, for which neither a step nor a recovery may wait. The agent writes it."""

    def __init__(self, job_dir: Path, rank: int, num_rows: int) -> None:
        super().__init__(get_history_path(job_dir, rank), num_rows)
        self._rank = rank

    @override
    def _write_row(self, row: bytes, offset: int) -> None:
        send_row(os.environ.get(env.STEP_ROW_PIPE, ""), self._rank, offset, row)

    @override
    def _read_rows(self) -> bytes:
        found: list[bytes] = []
        run_or_defer(lambda: found.append(self._path.read_bytes()))
        return b"".join(found)


def _encode_outcome(outcome: StepOutcome) -> bytes:
    gradients, weights = outcome.gradients, outcome.weights
    columns = outcome.losses, outcome.rates, gradients.values, weights.values
    lengths = list(map(len, columns))
    header = _HEADER.pack(outcome.precision, outcome.num_later_losses, gradients.layout, weights.layout, *lengths)
    return header + struct.pack(_VALUES.format(*lengths), *sum(columns, ())) + _INPUTS.pack(*outcome.inputs)


def _decode_outcome(step: int, body: bytes) -> StepOutcome:
    precision, num_later, gradient_layout, weight_layout, *lengths = _HEADER.unpack_from(body)
    layout = struct.Struct(_VALUES.format(*lengths))
    values = iter(layout.unpack_from(body, _HEADER.size))
    inputs = StepInputs(*_INPUTS.unpack_from(body, _HEADER.size + layout.size))
    losses, rates, gradients, weights = (tuple(islice(values, length)) for length in lengths)
    samples = Sample(gradient_layout, gradients), Sample(weight_layout, weights)
    return StepOutcome(step, losses, rates, Precision(precision), num_later, *samples, inputs)


def _compute_checksum(attempt: str, step: int, body: bytes) -> bytes:
    return xxhash.xxh3_64_digest(f"{attempt} {step}".encode() + body)
