"""Decides whether snapshots fit into memory. That is asked before each one, and with each progress report.

Each rank measures itself and the limits that apply to it, which are its container's and its machine's. Rank zero then
judges all measurements. Ranks under one limit allocate at the same time, so their needs are added up.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace

from disttrain_contract import env
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.state_file import TRANSFER_BYTES
from disttrain_runtime.recovery.snapshots.writer import WritePlan
from disttrain_runtime.system.memory import MemoryLimit, find_memory_cgroup, read_memory_limits
from disttrain_runtime.system.procfs import read_resident_memory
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


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanDecision:
    """The decision of rank zero about the next snapshot.

    Attributes:
        obstacle: Why no snapshot can be taken, or an empty string.
        shortage: Why the memory suffices for only one generation, or an empty string.
        missing_bytes: The most memory that any rank has yet to allocate.
        is_too_slow: Whether the snapshot may not be complete in the time that is left.
    """

    obstacle: str
    shortage: str
    missing_bytes: int
    is_too_slow: bool


class MemoryBudget:
    """The memory that the snapshots of one call take on this rank.

    Attributes:
        shortage: Why each snapshot overwrites the previous one, or an empty string. It is equal on all ranks.
        total_bytes: The size of the state that this rank would load, or 0 before the first plan.
    """

    def __init__(self, heartbeat: Heartbeat, memory: PodMemory) -> None:
        self._heartbeat = heartbeat
        self._memory = memory
        self._cgroup = find_memory_cgroup()
        self.shortage = ""
        self.total_bytes = self._wanted_bytes = self._optional_bytes = 0

    def record_sizes(self, plan: WritePlan) -> None:
        """Remember the sizes of a plan that is carried out."""
        self._wanted_bytes, self._optional_bytes = plan.count_bytes()
        self.total_bytes = plan.total_bytes

    def _measure(self, wanted: int, optional: int, allocated: int, problem: str = "") -> RankMemory:
        """Return the arguments together with this rank's other needs and the limits that apply to it."""
        resident = read_resident_memory(os.getpid())
        # The kernel's peak includes the parts that the process has loaded, and its total those that it keeps mapped.
        unmapped = max(0, self._memory.loaded_bytes - self._memory.pinned_bytes)
        resident = replace(resident, peak=resident.peak - unmapped)
        peak = resident.exclude_released_files(self._heartbeat.read_anonymous_peak()).peak
        step_bytes = peak - resident.total  # Activations and gradients are freed between two steps.
        buffer_bytes = min(wanted - optional, TRANSFER_BYTES)
        reserve = max(step_bytes, buffer_bytes)
        return RankMemory(wanted, optional, allocated, reserve, tuple(read_memory_limits(self._cgroup)), problem)

    def is_short(self) -> bool:
        """Return whether the next snapshot would give up a generation or all, judging from this rank alone."""
        if not self._wanted_bytes:
            return False
        own = self._measure(self._wanted_bytes, self._optional_bytes, allocated=self._wanted_bytes)
        generations = 2 if own.optional else 1
        return bool(describe_shortage([own], generations, has_started=True))

    def judge(
        self, group: Group, plan: WritePlan, problem: str, *, has_snapshot: bool, is_too_slow: bool
    ) -> PlanDecision:
        """Send this rank's memory needs and its `problem`, if any, to rank zero. Return its decision. Collective."""
        wanted, optional = plan.count_bytes()
        allocated = sum(min(size, file.allocated_bytes) for file, size in plan.list_allocations())
        if os.environ.get(env.WAS_OOM_KILLED) == "1":  # The snapshots may have been the cause, whatever was measured.
            size = format_quantity(wanted - optional)
            problem = f"a process of this job was killed for lack of memory, and they take {size} per rank"
        ranks = group.gather(self._measure(wanted, optional, allocated, problem))
        # Snapshots that exist may use a little more memory, so that noise in the measurements does not end them.
        has_started = bool(self.total_bytes) or has_snapshot
        decision = None
        if group.is_rank_zero:
            decision = _decide(ranks, self.shortage, has_started=has_started, is_too_slow=is_too_slow)
        return group.broadcast(decision, PlanDecision)


def _decide(ranks: Sequence[RankMemory], shortage: str, *, has_started: bool, is_too_slow: bool) -> PlanDecision:
    """Decide whether the ranks keep two generations, one or none. One that `shortage` has given up does not return."""
    if not shortage and any(rank.optional for rank in ranks):
        shortage = describe_shortage(ranks, generations=2, has_started=has_started)
    problems = [rank.problem for rank in ranks if rank.problem]
    obstacle = problems[0] if problems else describe_shortage(ranks, generations=1, has_started=has_started)
    missing_bytes = max(rank.count_bytes(1 if shortage else 2) - rank.allocated for rank in ranks)
    return PlanDecision(obstacle=obstacle, shortage=shortage, missing_bytes=missing_bytes, is_too_slow=is_too_slow)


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
