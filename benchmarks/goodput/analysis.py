"""Draws the kills, counts the useful steps in a step log, and models other failure rates. Pure."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from itertools import pairwise
from statistics import median

from benchmarks.recovery.step_log import StepRecord

RANKS = 2
Kill = tuple[float, int]
"""The seconds since the start of a segment, and the rank."""


def draw_kills(seed: int, seconds: float, count: int, segments: int) -> list[list[Kill]]:
    """Return the kills of each segment, at uniformly random times.

    A quarter of the mean time between kills stays free after each one, within its segment. Every system then has a
    rank to kill at the same times, and the end of a segment hides no part of a recovery.
    """
    rng = random.Random(seed)
    length = seconds / segments
    gap = seconds / count / 4
    for _ in range(100_000):
        times = sorted(rng.uniform(0, seconds) for _ in range(count))
        if all(b - a >= gap for a, b in pairwise(times)) and all(at % length <= length - gap for at in times):
            return [[(at % length, rng.randrange(RANKS)) for at in times if at // length == i] for i in range(segments)]
    raise ValueError(f"{count} kills do not fit into {segments} segments. Use fewer of either.")


@dataclass(frozen=True, slots=True)
class Counts:
    """What a system did in some time.

    Attributes:
        useful: Steps that it had not made before. One without some ranks counts as its share of the batch.
        repeated: Steps that it made again.
        steady_steps: Steps of all ranks that directly followed another one. They include saves and snapshots.
    """

    seconds: float = 0.0
    kills: int = 0
    useful: float = 0.0
    repeated: int = 0
    steady_steps: int = 0
    steady_seconds: float = 0.0

    def __add__(self, other: Counts) -> Counts:
        return Counts(*(a + b for a, b in zip(astuple(self), astuple(other), strict=True)))

    @property
    def steps_per_hour(self) -> float:
        return 3600 * self.useful / self.seconds

    @property
    def kills_per_hour(self) -> float:
        return 3600 * self.kills / self.seconds

    @property
    def step_seconds(self) -> float:
        return self.steady_seconds / self.steady_steps

    @property
    def seconds_per_kill(self) -> float:
        """The mean training time that a kill has cost."""
        return (self.seconds - self.useful * self.step_seconds) / self.kills


def count_steps(records: Sequence[StepRecord], start: int, end: int, kills: int) -> Counts:
    """Count the steps that ended between two times, which are in nanoseconds."""
    first = max(record.step for record in records if record.at <= start)
    inside = [record for record in records if start < record.at <= end]
    shares = {record.step: record.world_size / RANKS for record in inside if record.step > first}
    leader = [record for record in inside if record.rank == 0]
    steady = [
        (b.at - a.at) / 1e9 for a, b in pairwise(leader) if a.pid == b.pid and a.world_size == b.world_size == RANKS
    ]
    earlier = {record.step for record in records if record.rank == 0 and record.at <= start}
    repeated = len(leader) - len({record.step for record in leader} - earlier)
    return Counts((end - start) / 1e9, kills, sum(shares.values()), repeated, len(steady), sum(steady))


def estimate_save(records: Sequence[StepRecord], save_steps: int) -> tuple[float, float]:
    """Return the seconds of a step, and those by which a save delays training, including its background work.

    The half of an interval that follows a save is compared with the other half, so a drift of the machine cancels.
    """
    ends = {record.step: record.at / 1e9 for record in records if record.rank == 0}
    half = save_steps // 2
    saves = range(2 * save_steps, max(ends) - save_steps + 1, save_steps)  # The first save allocates the buffers.
    halves = [(ends[s + half] - ends[s], ends[s + 2 * half] - ends[s + half]) for s in saves]
    return median(quiet for _, quiet in halves) / half, median(busy - quiet for busy, quiet in halves)


def compute_best_interval(save_seconds: float, seconds_per_failure: float) -> float:
    """Return the optimal seconds between saves (Young, 1974)."""
    return math.sqrt(2 * save_seconds * seconds_per_failure)


def model_steps_per_hour(
    counts: Counts, save_seconds: float, choose_interval: Callable[[float], float], kills_per_hour: float
) -> float:
    """Estimate the useful steps per hour at another failure rate.

    Args:
        counts: The measurement, which gives the step time and the cost of a kill apart from repeated steps.
        save_seconds: The cost of a save or a snapshot, or 0 for a system that has none and repeats nothing.
        choose_interval: Returns the seconds between saves, given those between failures.
        kills_per_hour: A positive rate.
    """
    step = counts.step_seconds
    lost = counts.seconds_per_kill
    if save_seconds:
        interval = choose_interval(3600 / kills_per_hour)
        lost += interval / 2 - counts.repeated * step / counts.kills
        step *= (1 + save_seconds / interval) / (1 + save_seconds / choose_interval(counts.seconds / counts.kills))
    return max(0, 3600 - kills_per_hour * lost) / step
