"""The history of a job on its volume: progress reports, logged metrics, checkpoints and restores.

The agent of rank 0 appends one record per line to `paths.history_file`, for every kind of program. Records are never
corrected. Instead, `CurveBuilder` replays them and drops the steps that a later restore has undone. This module does no
I/O.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace

from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build, parse_object

MAX_HISTORY_BYTES = 2 * 1024 * 1024
"""The size at which the file is downsampled to half. It holds about 10,000 records."""
LOSS, SAMPLES_PER_SECOND, STEPS_PER_SECOND = "loss", "samplesPerSecond", "stepsPerSecond"
"""The names of the values that a progress report has besides the program's metrics."""
MAIN_METRIC_VARIABLE = "DISTTRAIN_MAIN_METRIC"
"""Passes the job's annotation `labels.MAIN_METRIC` to the ranks."""
PROGRESS_LINE_PREFIX = "disttrain: "
"""Marks the runtime's progress lines in a job's log, which the CLI omits because it shows the status."""
SENT_BYTES_METRIC = "sentBytesPerStep"
"""The metric that shows how much traffic compression and infrequent synchronization save."""

Point = tuple[int, float]
"""A step and a value."""
AnyPoint = tuple[int, float | str]
"""A step and a value, which is text if it is not finite."""


class RecordKind(StrEnum):
    """The subject of a record."""

    RESTORE = "restore"
    """Training starts or continues after this step."""
    PROGRESS = "progress"
    """A progress report, which has the latest value of each metric."""
    METRICS = "metrics"
    """Values that the program has logged at exactly this step."""
    EVALUATION = "evaluation"
    """The result of a task's evaluation of this step."""
    CHECKPOINT = "checkpoint"


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryRecord:
    """One line of the history."""

    kind: RecordKind
    job: str
    """The job's UID. A job that resumes an earlier one continues its file."""
    incarnation: int
    step: int
    time: float
    """Seconds since the epoch, on the pod's clock."""
    call: int = 0
    """The number of the script's `train()` or `fit()` call, or 0 if the previous record has the same call."""
    values: Mapping[str, float] = field(default_factory=dict)
    non_finite: Mapping[str, str] = field(default_factory=dict)
    """The values that JSON cannot hold, as "NaN", "inf" or "-inf"."""


def encode_record(record: HistoryRecord) -> bytes:
    """Encode a record as one line, without the fields that have their default."""
    optional = ("call", "values", "non_finite")
    fields = {name: value for name, value in asdict(record).items() if value or name not in optional}
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


def decode_records(data: bytes) -> Iterator[HistoryRecord]:
    """Yield the records of a file, skipping lines that are incomplete or malformed."""
    for line in data.split(b"\n")[:-1]:
        try:
            yield build(HistoryRecord, parse_object(line))
        except (ValueError, RecursionError):
            continue


def downsample_history(data: bytes, limit: int) -> bytes:
    """Reduce a file to at most `limit` bytes, with the remaining records evenly spaced over all steps.

    Records with the same kind and metric names form a group, and the largest groups shrink first. Rare records, such as
    evaluations and checkpoints, therefore remain complete.
    """
    groups: dict[object, list[_Line]] = defaultdict(list)
    call = 0
    for position, record in enumerate(decode_records(data)):
        call = record.call or call
        record = replace(record, call=call)  # The record that has started the call may be dropped.
        names = frozenset(record.values), frozenset(record.non_finite)
        groups[record.kind, names].append(_Line(position, record, encode_record(record)))
    kept: list[_Line] = []
    for done, group in enumerate(sorted(groups.values(), key=_count_bytes)):
        lines = _downsample_group(group, limit // (len(groups) - done))
        limit -= _count_bytes(lines)
        kept += lines
    return b"".join(line.data for line in sorted(kept, key=lambda line: line.position))


@dataclass(frozen=True, slots=True)
class _Line:
    position: int
    record: HistoryRecord
    data: bytes


def _count_bytes(lines: Iterable[_Line]) -> int:
    return sum(len(line.data) for line in lines)


def _downsample_group(lines: list[_Line], limit: int) -> list[_Line]:
    """Keep the last line of each range of 2**n steps. The ranges nest, so that repeating this spares older lines."""
    shift = 0
    while _count_bytes(lines) > limit:
        if shift < 64:
            lines = list({(n.record.job, n.record.call, n.record.step >> shift): n for n in lines}.values())
        else:  # Each job or call has only one line left.
            lines = lines[(len(lines) + 1) // 2 :]
        shift += 1
    return lines


@dataclass(slots=True)
class Curves:
    """The history of one `train()` or `fit()` call, or of a whole program that has no such calls."""

    call: int
    reported: dict[str, list[Point]] = field(default_factory=dict)
    logged: dict[str, list[Point]] = field(default_factory=dict)
    non_finite: dict[str, list[tuple[int, str]]] = field(default_factory=dict)
    checkpoints: list[HistoryRecord] = field(default_factory=list)
    undone: dict[str, list[AnyPoint]] = field(default_factory=dict)
    """The points that restores have dropped. For each step, they are those of the latest start that has reached it."""

    @property
    def series(self) -> dict[str, list[Point]]:
        """The finite points of each metric, ordered by step.

        Logged values take precedence, because a report repeats a value until the next one is logged. The loss is new in
        each report, so its curve is the one with more points.
        """
        series = {name: points for part in (self.reported, self.logged) for name, points in part.items() if points}
        if LOSS in series:
            series[LOSS] = max(series[LOSS], self.reported.get(LOSS, []), key=len)
        return series

    @property
    def series_with_non_finite(self) -> dict[str, list[AnyPoint]]:
        """All points of each metric, ordered by step."""
        series: dict[str, dict[int, float | str]] = defaultdict(dict)
        for part in (self.series, self.non_finite):
            for name, points in part.items():
                series[name].update(points)
        return {name: sorted(points.items()) for name, points in series.items() if points}

    @property
    def undone_series(self) -> dict[str, list[AnyPoint]]:
        """The dropped points that lie beyond the end of their metric's curve."""
        ends = {name: points[-1][0] for name, points in self.series_with_non_finite.items()}
        series = {name: [p for p in points if p[0] > ends.get(name, -1)] for name, points in self.undone.items()}
        return {name: points for name, points in series.items() if points}

    def rewind(self, step: int) -> None:
        """Move everything after `step` out of the curves."""
        for name, known in self.series_with_non_finite.items():
            if dropped := [point for point in known if point[0] > step]:
                self.undone[name] = dropped + [p for p in self.undone.get(name, ()) if p[0] > dropped[-1][0]]
        for points in (*self.reported.values(), *self.logged.values()):
            _drop_after(points, step)
        for texts in self.non_finite.values():
            _drop_after(texts, step)
        self.checkpoints = [record for record in self.checkpoints if record.step <= step]

    def add(self, record: HistoryRecord) -> None:
        """Add a record, which replaces earlier ones of its own and later steps."""
        if record.kind is RecordKind.RESTORE:
            self.rewind(record.step)
        elif record.kind is RecordKind.CHECKPOINT:
            while self.checkpoints and self.checkpoints[-1].step >= record.step:
                self.checkpoints.pop()
            self.checkpoints.append(record)
        else:
            series = self.reported if record.kind is RecordKind.PROGRESS else self.logged
            for name, value in record.values.items():
                points = series.setdefault(name, [])
                _drop_after(points, record.step - 1)
                points.append((record.step, value))
            for name, text in record.non_finite.items():
                texts = self.non_finite.setdefault(name, [])
                _drop_after(texts, record.step - 1)
                texts.append((record.step, text))


def _drop_after(points: list[Point] | list[tuple[int, str]], step: int) -> None:
    while points and points[-1][0] > step:
        points.pop()


class CurveBuilder:
    """Replays records in the order of the file."""

    def __init__(self) -> None:
        self._calls: dict[int, Curves] = {}
        self._jobs: list[str] = []
        self._incarnation = self._call = 0
        self.last_calls: dict[int, int] = {}
        """The call in which each incarnation of the latest job was last seen."""
        self.has_replaced_job = False
        """Whether the latest job has started over where an earlier one had trained."""

    def add(self, records: Iterable[HistoryRecord]) -> None:
        """Add records, except the records from a pod that was still running after it had been replaced."""
        for record in records:
            if record.job not in self._jobs:
                self._begin_job(record)
            if record.job == self._jobs[-1] and record.incarnation >= self._incarnation:
                self._incarnation = record.incarnation
                self._call = record.call or self._call
                self.last_calls[record.incarnation] = self._call
                self._calls.setdefault(self._call, Curves(self._call)).add(record)

    def _begin_job(self, first: HistoryRecord) -> None:
        self._jobs.append(first.job)
        self._incarnation = 0
        self._call = 0
        self.last_calls = {}
        starts_over = first.kind is not RecordKind.RESTORE or first.step == 0
        self.has_replaced_job = starts_over and bool(self._calls)
        if starts_over:
            self._calls = {}

    def get_curves(self, job_uid: str | None = None) -> list[Curves]:
        """Return the curves of each call, in order. There are none if the latest records are not from `job_uid`."""
        if not self._jobs or job_uid not in (None, self._jobs[-1]):
            return []
        return [self._calls[call] for call in sorted(self._calls)]


def build_curves(data: bytes, job_uid: str | None = None) -> list[Curves]:
    """Return the curves of each call in a history file. See `CurveBuilder.get_curves`."""
    builder = CurveBuilder()
    builder.add(decode_records(data))
    return builder.get_curves(job_uid)
