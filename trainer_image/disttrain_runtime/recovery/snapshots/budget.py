"""Decides whether snapshots fit into memory. `Snapshots` asks before each one, and with each progress report.

Each rank measures itself and the limits that apply to it, which are its container's and its machine's. Rank zero then
judges all measurements. Ranks under one limit allocate at the same time, so their needs are added up.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from disttrain_runtime.system.memory import MemoryLimit
from disttrain_runtime.system.wording import choose_wording

_START_FRACTIONS = {1: 0.9, 2: 0.8}
"""By the number of generations: they are started if the expected peak stays below this fraction of each limit.

The second generation leaves more room, because it must not be the cause of an OOM kill at a peak that is yet to come.
"""
_KEEP_MARGIN = 0.05
"""They are given up this far above that fraction. The gap keeps noise from ending them."""
_NEGLIGIBLE_FRACTION = 0.002
"""Giving up less than this fraction of a limit would not prevent an OOM kill."""


@dataclass(frozen=True, slots=True)
class RankMemory:
    """The memory of one rank, in bytes.

    Attributes:
        wanted: The size of its files with two generations.
        optional: By how much one generation is smaller.
        allocated: The share of `wanted` that exists, and which the limits therefore count as used.
        reserve: The memory that it needs at its peak in addition to its present use, as for gradients and activations.
        problem: Any other reason why it cannot take a snapshot.
    """

    wanted: int
    optional: int
    allocated: int
    reserve: int
    limits: tuple[MemoryLimit, ...]
    problem: str = ""

    def count_bytes(self, generations: int) -> int:
        """Return the size of the rank's files with one or two generations."""
        return self.wanted if generations > 1 else self.wanted - self.optional


def describe_shortage(ranks: Sequence[RankMemory], generations: int, *, has_started: bool) -> str:
    """Return which limit is too small for one or two generations and how large it must be, or "" if they fit."""
    start_fraction = _START_FRACTIONS[generations]
    fraction = start_fraction + (_KEEP_MARGIN if has_started else 0)
    members: dict[str, list[tuple[int, MemoryLimit]]] = {}
    for rank, memory in enumerate(ranks):
        for limit in memory.limits:
            members.setdefault(limit.key, []).append((rank, limit))
    for entries in members.values():
        rank, limit = max(entries, key=lambda entry: entry[1].used)
        sharing = [ranks[member] for member, _ in entries]
        size = sum(each.count_bytes(generations) for each in sharing)
        peak = limit.used + size + sum(each.reserve - each.allocated for each in sharing)
        is_negligible = 0 < size < _NEGLIGIBLE_FRACTION * limit.size
        if peak > fraction * limit.size and not is_negligible:
            fix = choose_wording(cluster=" (spec.resources.limits.memory)", local="") if limit.is_container else ""
            return (
                f"they take {format_quantity(size)} in the "
                f"{'container' if limit.is_container else 'machine'} of rank {rank}, which has "
                f"{format_quantity(limit.size)} of memory and would need {format_quantity(peak / start_fraction)}{fix}"
            )
    return ""


def format_quantity(size: float) -> str:
    """Return a number of bytes as a Kubernetes quantity, rounded up."""
    return f"{math.ceil(size / 2**20)}Mi"
