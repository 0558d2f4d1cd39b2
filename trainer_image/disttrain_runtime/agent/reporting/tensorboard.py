"""Writes the metrics of a `Task` as TensorBoard events, which `HistoryWriter` derives from the job's history.

An event file cannot be truncated, so it is recreated from the history whenever steps are undone or repeated.
"""

from __future__ import annotations

import os
import shutil
import uuid
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from disttrain_contract.history import CurveBuilder, HistoryRecord, RecordKind, decode_records
from disttrain_runtime.agent.reporting import event_file

_SECTIONS = {RecordKind.METRICS: "training", RecordKind.EVALUATION: "evaluation"}


class TensorBoardWriter:
    """Keeps one event file in `folder`, which it owns, equal to the logged metrics of the file `history`."""

    def __init__(self, folder: Path, history: Path) -> None:
        self._folder = folder
        self._history = history
        self._events: Path | None = None
        """The event file, or None if it may lack records."""
        self._last_steps: dict[str, int] = {}

    def add(self, record: HistoryRecord) -> None:
        """Add the record that was last appended to the history. Raises OSError."""
        scalars = _tag_values(record)
        if not scalars and record.kind is not RecordKind.RESTORE:
            return
        events = self._events
        self._events = None
        if events is not None and scalars and all(self._last_steps.get(tag, -1) < record.step for tag in scalars):
            with suppress(FileNotFoundError):  # Another pod may have been rank 0 and replaced the file.
                with os.fdopen(os.open(events, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW), "ab") as file:
                    file.write(event_file.encode_scalars(record.time, record.step, scalars))
                self._last_steps |= dict.fromkeys(scalars, record.step)
                self._events = events
        if self._events is None:
            self._events = self._recreate(record.time)

    def _recreate(self, now: float) -> Path:
        records = [replace(record, values=_tag_values(record)) for record in decode_records(self._history.read_bytes())]
        times = {record.step: record.time for record in records if record.values}
        builder = CurveBuilder()
        builder.add(records)
        series = {tag: points for curves in builder.get_curves() for tag, points in curves.series.items()}
        steps: dict[int, dict[str, float]] = {}
        for tag, points in series.items():
            for step, value in points:
                steps.setdefault(step, {})[tag] = value
        self._last_steps = {tag: points[-1][0] for tag, points in series.items()}
        shutil.rmtree(self._folder, ignore_errors=True)
        # NFS keeps files that a reader has open, so the folder may remain. A symlink could lead anywhere.
        self._folder.mkdir(exist_ok=not self._folder.is_symlink())
        # TensorBoard notices a replaced file only if the new name sorts later.
        path = self._folder / f"events.out.tfevents.{now:.3f}.{uuid.uuid4().hex[:8]}"
        events = (event_file.encode_scalars(times[step], step, steps[step]) for step in sorted(steps))
        path.write_bytes(event_file.encode_header(now) + b"".join(events))
        return path


def _tag_values(record: HistoryRecord) -> dict[str, float]:
    section = _SECTIONS.get(record.kind)
    return {f"{section}/{name}": value for name, value in record.values.items()} if section else {}
