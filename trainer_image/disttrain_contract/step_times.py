"""Describes how the steps of a rank divide into data, computing and waiting, and compares the ranks. Pure.

All ranks take equally long for a step, because all wait for the slowest. The comparison therefore uses the time in
which a rank is busy with data or computing. Rank zero makes it for a `TrainingSession`, and the operator makes it for a
script that is only observed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

MIN_STEPS = 16
"""The number of steps that each rank must have measured before the ranks are compared."""
MIN_EXCESS = 0.5
"""The fraction by which a straggler is busy for longer than its peers."""
MIN_LOST_SECONDS, MIN_LOST_FRACTION = 0.02, 0.1
"""The time that a straggler adds to each step. The scheduler of a busy machine causes shorter delays."""
LENIENT = 0.5
"""The scale of the thresholds below which a rank no longer counts as slow."""
MAX_SHOWN_RANKS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class StepTimes:
    """The parts of a typical step."""

    rank: int | None = None
    """None for the median of all ranks."""
    data_seconds: float
    compute_seconds: float
    wait_seconds: float

    @property
    def busy_seconds(self) -> float:
        """The time that does not depend on other ranks."""
        return self.data_seconds + self.compute_seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class RankTimes(StepTimes):
    """One rank's measurements of its recent steps."""

    rank: int
    spread_seconds: float = 0.0
    """The range of `busy_seconds` in the middle three quarters of the steps."""
    steps: int
    stage: int = 0
    """The rank's position in a pipeline."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Straggler:
    """A rank that slows the group down."""

    rank: int
    factor: float
    """How many times as long as its peers the rank is busy in a step."""
    lost_seconds: float = 0.0
    """The time that it adds to each step."""
    is_data_slow: bool = False
    """Whether more of that time goes to data than to computing."""
    is_persistent: bool = False
    """Whether it has lasted for so long that a move costs less than further waiting."""


def is_comparable(ranks: Sequence[RankTimes]) -> bool:
    """Return whether there are several ranks, and all have measured enough steps."""
    return len(ranks) > 1 and all(times.steps >= MIN_STEPS and times.busy_seconds > 0 for times in ranks)


def find_stragglers(ranks: Sequence[RankTimes], scale: float = 1.0) -> list[Straggler]:
    """Return the ranks that exceed all thresholds times `scale`, slowest first.

    A rank is compared with the lower quartile of its pipeline stage, because a slow node may hold most of the ranks of
    a small job. The difference must exceed the variation between steps, which batches of varying length cause.
    """
    if not is_comparable(ranks):
        return []
    stages = defaultdict(list)
    for times in sorted(ranks, key=lambda times: times.busy_seconds):
        stages[times.stage].append(times)
    references = [peers[(len(peers) - 1) // 4] for peers in stages.values()]
    slowest_stage_seconds = max(reference.busy_seconds for reference in references)
    found = []
    for peers, reference in zip(stages.values(), references, strict=True):
        min_excess = max(MIN_EXCESS * reference.busy_seconds, median_low(times.spread_seconds for times in peers))
        for times in reversed(peers):
            if (excess := times.busy_seconds - reference.busy_seconds) <= scale * min_excess:
                break
            lost = times.busy_seconds - slowest_stage_seconds
            if lost > scale * max(MIN_LOST_SECONDS, MIN_LOST_FRACTION * (times.busy_seconds + times.wait_seconds)):
                factor = round(times.busy_seconds / reference.busy_seconds, 1)
                is_data_slow = times.data_seconds - reference.data_seconds > excess / 2
                found.append(Straggler(rank=times.rank, factor=factor, lost_seconds=lost, is_data_slow=is_data_slow))
    return sorted(found, key=lambda straggler: -straggler.lost_seconds)


def select_shown(ranks: Sequence[RankTimes]) -> tuple[StepTimes, ...]:
    """Return the times for the status: all ranks of a small job, or else the median and the slowest ranks."""
    measured = [times for times in ranks if times.steps]
    slowest = sorted(measured, key=lambda times: -times.busy_seconds)[:MAX_SHOWN_RANKS]
    shown = tuple(_compute_median([times], times.rank) for times in sorted(slowest, key=lambda times: times.rank))
    return shown if len(shown) == len(measured) else (_compute_median(measured, None), *shown)


def _compute_median(ranks: Sequence[RankTimes], rank: int | None) -> StepTimes:
    return StepTimes(
        rank=rank,
        data_seconds=round(median_low(times.data_seconds for times in ranks), 4),
        compute_seconds=round(median_low(times.compute_seconds for times in ranks), 4),
        wait_seconds=round(median_low(times.wait_seconds for times in ranks), 4),
    )
