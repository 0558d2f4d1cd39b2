"""The files of the metrics history: `metrics.jsonl` in the job's directory, and the same data for TensorBoard.

Each record belongs to a step. A run that resumes at an earlier step drops the later records and writes them again, so
the files look like those of a run without failures.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from itertools import chain
from pathlib import Path
from typing import Any

from disttrain_contract.paths import METRICS, TENSORBOARD
from disttrain_runtime.system.durable import replace_file
from disttrain_runtime.trainer import event_file


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsRecord:
    """One line of the history, with either the training metrics or the evaluation of a step."""

    step: int
    time: float
    epoch: int | None = None
    loss: float | None = None
    training: Mapping[str, float] = field(default_factory=dict)
    """The step's metrics other than the loss, such as the learning rate."""
    evaluation: Mapping[str, float] = field(default_factory=dict)

    @property
    def kind(self) -> str:
        """Either "training" or "evaluation". A step has at most one record of each kind."""
        return "evaluation" if self.evaluation else "training"

    def encode(self) -> bytes:
        """Return the record as a line of JSON, without its empty fields."""
        values: dict[str, Any] = {"step": self.step, "time": round(self.time, 3)}
        values |= {"epoch": self.epoch} if self.epoch is not None else {}
        values |= {"loss": self.loss} if self.loss is not None else {}
        values |= {"training": dict(self.training)} if self.training else {}
        values |= {"evaluation": dict(self.evaluation)} if self.evaluation else {}
        return json.dumps(values).encode() + b"\n"


_FIELDS = {part.name for part in fields(MetricsRecord)}


def decode(data: bytes) -> list[MetricsRecord]:
    """Parse the file. Lines torn by a kill or a full disk are skipped, and unknown fields are ignored."""
    result: list[MetricsRecord] = []
    for text in data.split(b"\n")[:-1]:
        try:
            values = json.loads(text)
            record = MetricsRecord(**{name: values[name] for name in _FIELDS & values.keys()})
        except (ValueError, TypeError, AttributeError, RecursionError):
            continue
        if isinstance(record.step, int) and all(
            isinstance(part, dict) for part in (record.training, record.evaluation)
        ):
            result.append(record)
    return result


def records_until(records: Iterable[MetricsRecord], step: int) -> list[MetricsRecord]:
    """Return the records up to and including `step`."""
    return [record for record in records if record.step <= step]


def merge_records(*parts: Iterable[MetricsRecord]) -> list[MetricsRecord]:
    """Return the records in order, keeping the first one of each step and kind."""
    result: dict[tuple[int, bool], MetricsRecord] = {}
    for record in chain(*parts):
        result.setdefault((record.step, bool(record.evaluation)), record)
    return [result[key] for key in sorted(result)]


class History:
    """The records in memory and, once opened on rank zero, in files. The caller must hold the fence to write."""

    def __init__(self) -> None:
        self.records: list[MetricsRecord] = []
        self.is_unread = False
        """Whether the file may hold records that are not in memory."""
        self._path: Path | None = None
        self._tensorboard: TensorBoardWriter | None = None

    def open(self, job_dir: Path, step: int, metric: str | None = None) -> None:
        """Merge the file with the records in memory, and truncate both after `step`.

        An evaluation of `step` itself is dropped if it lacks `metric`, so that it is repeated.

        Raises:
            OSError: The files cannot be read or written.
        """
        self._path = job_dir / METRICS
        data = self._path.read_bytes() if self._path.exists() else b""
        self.is_unread = False
        merged = records_until(merge_records(decode(data), self.records), step)
        self.records = [
            n for n in merged if n.step != step or not n.evaluation or metric is None or metric in n.evaluation
        ]
        encoded = b"".join(record.encode() for record in self.records)
        if encoded != data:
            replace_file(self._path, encoded)
        if self._tensorboard is not None:
            # If the new writer fails, no closed one remains.
            old = self._tensorboard
            self._tensorboard = None
            old.close()
        self._tensorboard = TensorBoardWriter(job_dir / TENSORBOARD, self.records)

    def rewind(self, step: int) -> None:
        """Drop the records after `step` from memory."""
        self.records = records_until(self.records, step)

    def has(self, step: int, kind: str) -> bool:
        """Return whether there is a record of this step and kind."""
        return any(record.step == step and record.kind == kind for record in reversed(self.records))

    def add(self, record: MetricsRecord) -> bool:
        """Add a record to memory. Return False if its step already has one of that kind."""
        if self.has(record.step, record.kind):
            return False
        self.records.append(record)
        return True

    def write(self, record: MetricsRecord) -> None:
        """Append a record to the files. Another thread may call this, but not during `open`. Raises OSError."""
        if self._path is not None:
            _append(self._path, record.encode())
        if self._tensorboard is not None:
            self._tensorboard.add(record)


class TensorBoardWriter:
    """Writes TensorBoard event files. They are recreated on each open, because their format cannot be truncated."""

    def __init__(self, folder: Path, records: Iterable[MetricsRecord]) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        # NFS keeps files that a dying rank has open, so the folder may remain. A symlink could lead anywhere.
        folder.mkdir(exist_ok=not folder.is_symlink())
        now = time.time()  # noqa: TID251 - TensorBoard notices a replaced file only if the new name sorts later
        self._events = (folder / f"events.out.tfevents.{int(now)}.{os.getpid()}").open("wb")
        self._events.write(event_file.encode_header(now))
        for record in records:
            self._write_event(record)
        self._events.flush()

    def add(self, record: MetricsRecord) -> None:
        """Write and flush a record, because a rank exits without running destructors."""
        self._write_event(record)
        self._events.flush()

    def close(self) -> None:
        """Close the event file."""
        self._events.close()

    def _write_event(self, record: MetricsRecord) -> None:
        scalars = {f"evaluation/{name}": value for name, value in record.evaluation.items()}
        scalars |= {"training/loss": record.loss} if record.loss is not None else {}
        scalars |= {f"training/{name}": value for name, value in record.training.items()}
        self._events.write(event_file.encode_scalars(record.time, record.step, scalars))


def _append(path: Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    try:
        before = os.fstat(fd).st_size
        try:
            while data:
                data = data[os.write(fd, data) :]
        except OSError:
            os.ftruncate(fd, before)  # Otherwise the next record would continue this partial line.
            raise
        os.fsync(fd)
    finally:
        os.close(fd)
