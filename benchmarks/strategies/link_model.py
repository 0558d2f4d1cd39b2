"""Predict the step time on a slow link.

    compute + bytes / rate + hops × delay

`bytes` is what one rank sends per step, and `hops` is the number of one-way messages that depend on each other. If
communication overlaps with computation, the step takes the longer of the two. The model ignores TCP slow start and the
time for encoding and decoding.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.strategies.formulas import Formula, Sizes
from disttrain_contract.strategy import StrategyConfig

Hops = Callable[[int], float]
"""Maps the world size to the hops per step."""


@dataclass(frozen=True, slots=True)
class Link:
    """The network link of each rank."""

    megabits: float
    delay: float
    """One-way delay in seconds."""

    @property
    def rate(self) -> float:
        """Bytes per second."""
        return self.megabits * 1e6 / 8


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkCase:
    """A strategy to run on the slow link, with its communication cost."""

    name: str
    config: StrategyConfig
    bytes: Formula
    hops: Hops
    overlaps: bool = False
    """Whether communication overlaps with computation."""

    def seconds(self, sizes: Sizes, link: Link, compute: float) -> float:
        """Return the predicted step time, given the computation time in seconds."""
        communication = self.bytes(sizes) / link.rate + self.hops(sizes.ranks) * link.delay
        return max(compute, communication) if self.overlaps else compute + communication


def rings(count: float) -> Hops:
    """Return the hops of `count` sequential ring all-reduces."""
    return lambda ranks: count * 2 * (ranks - 1)


def direct(count: float) -> Hops:
    """Return the hops of `count` sequential all-to-all exchanges."""
    return lambda _: count


def pairs(count: float, sync_every: int) -> Hops:
    """Return the hops of `count` messages to one peer, plus a ring all-reduce at each sync point."""
    return lambda ranks: count + rings(1)(ranks) / sync_every
