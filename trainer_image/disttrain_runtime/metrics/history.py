"""What was measured, line by line: `metrics.jsonl` in the job's directory, and the same for TensorBoard.

A line belongs to a step. A run that goes on from an earlier step drops the lines behind it and writes them again, so
the file is that of a run without any failure: nothing is missing, nothing is there twice.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from itertools import chain
from pathlib import Path
from typing import Any

from tensorboardX.event_file_writer import EventsWriter
from tensorboardX.proto.event_pb2 import Event
from tensorboardX.proto.summary_pb2 import Summary

from disttrain_contract.paths import METRICS, TENSORBOARD
from disttrain_runtime.checkpoint.durable import replace_file


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One measurement. `loss` is the training loss of that very step; `evaluation` is there when there was one."""

    step: int
    time: float
    epoch: int | None = None
    loss: float | None = None
    training: Mapping[str, float] = field(default_factory=dict)
    """What else was measured of the step (see `measures`)."""
    evaluation: Mapping[str, float] = field(default_factory=dict)

    @property
    def kind(self) -> str:
        """A step has at most one line of each."""
        return "evaluation" if self.evaluation else "training"

    def encode(self) -> bytes:
        """A line of the file. What is not there is not said."""
        said: dict[str, Any] = {"step": self.step, "time": round(self.time, 3)}
        said |= {"epoch": self.epoch} if self.epoch is not None else {}
        said |= {"loss": self.loss} if self.loss is not None else {}
        said |= {"training": dict(self.training)} if self.training else {}
        said |= {"evaluation": dict(self.evaluation)} if self.evaluation else {}
        return json.dumps(said).encode() + b"\n"


_FIELDS = {part.name for part in fields(Line)}


def decode(data: bytes) -> list[Line]:
    """Lines, without what is none: one may be torn, by a kill or by a disk that had no more room. A later version may say more in one."""
    found: list[Line] = []
    for text in data.split(b"\n")[:-1]:
        try:
            said = json.loads(text)
            line = Line(**{name: said[name] for name in _FIELDS & said.keys()})
        except (ValueError, TypeError, AttributeError, RecursionError):
            continue
        if isinstance(line.step, int) and all(isinstance(part, dict) for part in (line.training, line.evaluation)):
            found.append(line)
    return found


def until(lines: Iterable[Line], step: int) -> list[Line]:
    """Those of the present past."""
    return [line for line in lines if line.step <= step]


def merged(*parts: Iterable[Line]) -> list[Line]:
    """In order, one of each step and kind: the first that says it."""
    found: dict[tuple[int, bool], Line] = {}
    for line in chain(*parts):
        found.setdefault((line.step, bool(line.evaluation)), line)
    return [found[place] for place in sorted(found)]


class History:
    """Lines in memory, and where there is a volume also there. Rank 0's; whoever writes holds the fence."""

    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.unread = False
        """The file may hold lines that are not among these."""
        self._path: Path | None = None
        self._board: Board | None = None

    def open(self, job_dir: Path, step: int, metric: str | None = None) -> None:
        """Go on from this step, with what is in the file and what is remembered here. An evaluation of this very step that lacks the `metric` that
        is asked for now is to be made again. Raises OSError."""
        self._path = job_dir / METRICS
        data = self._path.read_bytes() if self._path.exists() else b""
        self.unread = False
        told = until(merged(decode(data), self.lines), step)
        self.lines = [n for n in told if n.step != step or not n.evaluation or metric is None or metric in n.evaluation]
        kept = b"".join(line.encode() for line in self.lines)
        if kept != data:
            replace_file(self._path, kept)
        if self._board is not None:
            old, self._board = self._board, None  # none is left behind closed if the new one cannot be made
            old.close()
        self._board = Board(job_dir / TENSORBOARD, self.lines)

    def rewind(self, step: int) -> None:
        """The same without a volume: what is remembered counts."""
        self.lines = until(self.lines, step)

    def has(self, step: int, kind: str) -> bool:
        """Whether this was written already."""
        return any(line.step == step and line.kind == kind for line in reversed(self.lines))

    def add(self, line: Line) -> bool:
        """Remember it, once for each step and kind. False: it was there already."""
        if self.has(line.step, line.kind):
            return False
        self.lines.append(line)
        return True

    def write(self, line: Line) -> None:
        """To the disk. Raises OSError. Another thread may call this, but not while `open` is called."""
        if self._path is not None:
            _append(self._path, line.encode())
        if self._board is not None:
            self._board.add(line)


class Board:
    """TensorBoard's files, made anew from the lines: its own format cannot take anything back."""

    def __init__(self, folder: Path, lines: Iterable[Line]) -> None:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(exist_ok=not folder.is_symlink())  # NFS keeps what a dying rank has open; a link may lead anywhere
        self._events = EventsWriter(str(folder / "events"))  # not SummaryWriter, which writes when a thread finds time
        for line in lines:
            self._put(line)
        self._events.flush()

    def add(self, line: Line) -> None:
        """Handed to the kernel when this returns: a rank ends without goodbye."""
        self._put(line)
        self._events.flush()

    def close(self) -> None:
        """Write no more."""
        self._events.close()

    def _put(self, line: Line) -> None:
        scalars = {f"evaluation/{name}": value for name, value in line.evaluation.items()}
        scalars |= {"training/loss": line.loss} if line.loss is not None else {}
        scalars |= {f"training/{name}": value for name, value in line.training.items()}
        values = [Summary.Value(tag=name, simple_value=value) for name, value in scalars.items()]
        self._events.write_event(Event(wall_time=line.time, step=line.step, summary=Summary(value=values)))


def _append(path: Path, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
    try:
        before = os.fstat(fd).st_size
        try:
            while data:
                data = data[os.write(fd, data) :]
        except OSError:
            os.ftruncate(fd, before)  # else the next line is glued to half of this one
            raise
        os.fsync(fd)
    finally:
        os.close(fd)
