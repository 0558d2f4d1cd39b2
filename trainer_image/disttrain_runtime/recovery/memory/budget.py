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

START_FRACTION = 0.9
"""Snapshots are started if the expected peak stays below this fraction of each limit."""
KEEP_FRACTION = 0.95
"""They are given up above this one. The gap keeps noise from ending them."""
_NEGLIGIBLE_FRACTION = 0.002
"""Giving up less than this fraction of a limit would not prevent an OOM kill."""


@dataclass(frozen=True, slots=True)
class RankMemory:
    """The memory of one rank, in bytes.

    Attributes:
        wanted: The size of its parts.
        allocated: The part of that which exists, and which the limits therefore count as used.
        reserve: What it needs at its peak in addition to its present use, as for gradients and activations.
        problem: Any other reason why it cannot take a snapshot.
    """

    wanted: int
    allocated: int
    reserve: int
    limits: tuple[MemoryLimit, ...]
    problem: str = ""


def describe_shortage(ranks: Sequence[RankMemory], fraction: float) -> str:
    """Return which limit is too small and how large it must be, or "" if the peak stays below `fraction` of each."""
    members: dict[str, list[tuple[int, MemoryLimit]]] = {}
    for rank, memory in enumerate(ranks):
        for limit in memory.limits:
            members.setdefault(limit.key, []).append((rank, limit))
    for entries in members.values():
        rank, limit = max(entries, key=lambda entry: entry[1].used)
        sharing = [ranks[member] for member, _ in entries]
        peak = limit.used + sum(max(0, each.wanted - each.allocated) + each.reserve for each in sharing)
        is_negligible = 0 < sum(each.wanted for each in sharing) < _NEGLIGIBLE_FRACTION * limit.size
        if peak > fraction * limit.size and not is_negligible:
            fix = choose_wording(cluster=" (spec.resources.limits.memory)", local="") if limit.is_container else ""
            return (
                f"they take {format_quantity(sum(each.wanted for each in sharing))} in the "
                f"{'container' if limit.is_container else 'machine'} of rank {rank}, which has "
                f"{format_quantity(limit.size)} of memory and would need {format_quantity(peak / START_FRACTION)}{fix}"
            )
    return ""


def format_quantity(size: float) -> str:
    """Return a number of bytes as a Kubernetes quantity, rounded up."""
    return f"{math.ceil(size / 2**20)}Mi"
