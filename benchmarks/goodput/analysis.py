"""Draws the kills, and derives useful steps, pauses and the speed of the machine from a job's logs. Pure."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import mean

from benchmarks.recovery.step_log import StepRecord

RANKS = 2
Kill = tuple[float, int]
"""The seconds since the job's first step, and the rank."""
_UPDATES_PER_GROUP = 40


def draw_kills(seed: int, seconds: float, count: int) -> list[Kill]:
    """Return kills at uniformly random times.

    A quarter of the mean time between kills stays free after each one. Every system then has a rank to kill at the
    same times, and the end of the job hides no part of a recovery.
    """
    rng = random.Random(seed)
    gap = seconds / count / 4
    times = sorted(rng.uniform(0, seconds - count * gap) for _ in range(count))
    return [(at + index * gap, rng.randrange(RANKS)) for index, at in enumerate(times)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """What a job did in some time.

    Attributes:
        useful: Steps that it had not made before. One without some ranks counts as its share of the batch.
        repeated: Steps that it made again.
        steady_steps: Steps of all ranks that directly followed another one. They include saves and snapshots.
    """

    seconds: float
    useful: float
    repeated: int
    steady_steps: int
    steady_seconds: float

    @property
    def step_seconds(self) -> float:
        """The mean step between kills."""
        return self.steady_seconds / self.steady_steps

    def divide_lost_time(self, step_seconds: float) -> tuple[float, float, float]:
        """Return the seconds lost to restarts, to repeated steps and between kills, given an undisturbed step."""
        repeating = self.repeated * step_seconds
        between = self.steady_seconds - self.steady_steps * step_seconds
        return self.seconds - self.useful * step_seconds - repeating - between, repeating, between


def list_steady_steps(records: Sequence[StepRecord]) -> list[tuple[float, int]]:
    """Return the seconds and the number of each step of all ranks that directly followed another one."""
    leader = [record for record in records if record.rank == 0]
    return [
        ((b.at - a.at) / 1e9, b.step)
        for a, b in pairwise(leader)
        if a.pid == b.pid and a.world_size == b.world_size == RANKS
    ]


def count_steps(records: Sequence[StepRecord], start: int, end: int) -> Counts:
    """Count the steps that ended between two times, which are in nanoseconds."""
    first = max(record.step for record in records if record.at <= start)
    inside = [record for record in records if start < record.at <= end]
    shares = {record.step: record.world_size / RANKS for record in inside if record.step > first}
    leader = [record for record in inside if record.rank == 0]
    earlier = [record for record in records if record.rank == 0 and record.at <= start]
    steady = [seconds for seconds, _ in list_steady_steps([*earlier[-1:], *leader])]
    repeated = len(leader) - len({record.step for record in leader} - {record.step for record in earlier})
    return Counts(
        seconds=(end - start) / 1e9, useful=sum(shares.values()), repeated=repeated,
        steady_steps=len(steady), steady_seconds=sum(steady),
    )  # fmt: skip


def estimate_update(seconds: Sequence[float]) -> float:
    """Return the time of the optimizer's arithmetic where nothing else competes with it, as a mean over the job.

    The lower quartile of each group of consecutive updates follows the drift of the machine. It leaves out the updates
    that background work has slowed down, so that they still count as lost time.
    """
    count = max(1, len(seconds) // _UPDATES_PER_GROUP)
    groups = [seconds[i * len(seconds) // count : (i + 1) * len(seconds) // count] for i in range(count)]
    return mean(sorted(group)[len(group) // 4] for group in groups)


def list_pauses(ends: dict[int, float], every_steps: int, skipped: int) -> list[tuple[float, float]]:
    """Return the seconds that each save or snapshot has cost, and those of an undisturbed step after it.

    The first half of each interval is compared with its second half. Waits and slower steps therefore count, and a
    drift of the machine cancels. An interval begins with the step that is saved, which may already include the pause.

    Args:
        ends: The time in seconds at which each step has ended.
        every_steps: The even number of steps between two saves.
        skipped: The number of first saves to leave out, because they allocate memory.
    """
    half = every_steps // 2
    starts = range((skipped + 1) * every_steps - 1, max(ends) - every_steps + 1, every_steps)
    halves = [(ends[s + half] - ends[s], ends[s + every_steps] - ends[s + half]) for s in starts]
    return [(busy - quiet, quiet / half) for busy, quiet in halves]


def compute_best_interval(save_seconds: float, seconds_per_failure: float) -> float:
    """Return the optimal seconds between saves (Young, 1974)."""
    return math.sqrt(2 * save_seconds * seconds_per_failure)
