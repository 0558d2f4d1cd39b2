"""The step log, from which the recovery of every system is measured in the same way.

After each optimizer step, every rank appends one line to a shared file:

    step rank world_size pid nanoseconds digest samples

`step` is stored in the optimizer state, so it goes back when state is restored. A step is complete once `world_size`
ranks have logged it. Times are CLOCK_MONOTONIC on one machine.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

NO_DIGEST = "-"


@dataclass(frozen=True, slots=True)
class StepRecord:
    """One line of the log: a rank has finished a step."""

    step: int
    rank: int
    world_size: int
    pid: int
    at: int
    """Time in nanoseconds."""
    digest: str
    """Digest of the parameters after the step, or `NO_DIGEST` if none was computed."""
    samples: tuple[int, ...]

    @classmethod
    def parse(cls, line: str) -> StepRecord:
        """Parse a line that `StepLogWriter` wrote."""
        step, rank, world_size, pid, at, digest, samples = line.split()
        ids = tuple(int(s) for s in samples.split(","))
        return cls(int(step), int(rank), int(world_size), int(pid), int(at), digest, ids)


class StepLogWriter:
    """Appends to the log. Each line is one write in append mode, so lines of different ranks do not interleave."""

    def __init__(self, file: str) -> None:
        self._fd = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)

    def write(self, step: int, rank: int, world_size: int, digest: str, samples: Sequence[int]) -> None:
        """Log a finished step with the current time."""
        ids = ",".join(map(str, samples))
        line = f"{step} {rank} {world_size} {os.getpid()} {time.monotonic_ns()} {digest or NO_DIGEST} {ids}\n"
        os.write(self._fd, line.encode())


class StepLog:
    """Reads the log incrementally and holds all records in the order in which they were written."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._offset = 0
        self._partial_line = b""
        self.records: list[StepRecord] = []

    def refresh(self) -> StepLog:
        """Read the new records and return self."""
        try:
            with self._file.open("rb") as opened:
                opened.seek(self._offset)
                data = opened.read()
        except FileNotFoundError:
            return self
        self._offset += len(data)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        self.records += [StepRecord.parse(line.decode()) for line in lines]
        return self

    def pid(self, rank: int) -> int:
        """Return the PID that most recently logged a step for this rank."""
        return next(m.pid for m in reversed(self.records) if m.rank == rank)

    @property
    def latest_step(self) -> int:
        """The step of the latest record, or 0 if there is none."""
        return self.records[-1].step if self.records else 0


@dataclass(frozen=True, slots=True)
class Recovery:
    """The timeline of one recovery. Times are seconds since the fault."""

    before: int
    """The highest step that any rank had finished before the fault."""
    again_at: float
    """Time of the first complete step, repeated or new, with the failed rank replaced or excluded."""
    again_step: int
    new_at: float
    """Time of the first complete step above `before`."""
    full_at: float
    """Time of the first complete step above `before` at the original world size."""

    @property
    def recomputed(self) -> int:
        """The number of steps that were repeated."""
        return max(0, self.before + 1 - self.again_step)


def find_recovery(records: Sequence[StepRecord], fault: int, rank: int) -> Recovery | None:
    """Return the recovery from a fault that hit `rank` at time `fault` (ns), or None if it is still in progress."""
    earlier = [m for m in records if m.at <= fault]
    before = max(m.step for m in earlier)
    victim = next(m.pid for m in reversed(earlier) if m.rank == rank)
    world_size = earlier[-1].world_size
    later = [m for m in records if m.at > fault and m.pid != victim]
    complete = complete_steps(later)
    again = next(((at, step) for at, step, _ in complete if _is_reconfigured(later, step, at, rank)), None)
    new = next((at for at, step, _ in complete if step > before), None)
    full = next((at for at, step, size in complete if step > before and size == world_size), None)
    if again is None or new is None or full is None:
        return None
    return Recovery(
        before, _seconds_since(fault, again[0]), again[1], _seconds_since(fault, new), _seconds_since(fault, full)
    )


def complete_steps(records: Iterable[StepRecord]) -> list[tuple[int, int, int]]:
    """Return (time, step, world size) for each complete step, ordered by the time its last rank finished."""
    seen: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
    values = []
    for record in records:
        ranks = seen[record.step, record.world_size]
        ranks.add(record.rank)
        if len(ranks) == record.world_size:
            values.append((record.at, record.step, record.world_size))
            ranks.clear()
    return sorted(values)


def _is_reconfigured(later: Sequence[StepRecord], step: int, at: int, rank: int) -> bool:
    """Return whether a step ran after reconfiguration, with the failed rank replaced or excluded."""
    ranks = {m.rank: m for m in later if m.step == step and m.at <= at}
    return rank in ranks or len(ranks) == next(iter(ranks.values())).world_size


def _seconds_since(fault: int, at: int) -> float:
    return (at - fault) / 1e9
