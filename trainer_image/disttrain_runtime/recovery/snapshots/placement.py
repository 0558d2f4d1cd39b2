"""Decides which rank holds which part of a snapshot, and how the parts get there after a restart. Pure."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from disttrain_runtime.checkpoint.memory_file import Label

SMALL_PART_BYTES = 16 * 1024 * 1024
"""A part up to this size always has two generations. If it is a rank's own, it goes to two buddies at once."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The pods of a group, each of which has `local_world_size` consecutive ranks."""

    world_size: int
    local_world_size: int

    def count_slices(self, num_shards: int) -> int:
        """Return the value for `Label.num_slices`. A single rank has a shared part too, as its group may grow."""
        return 0 if num_shards == self.world_size > 1 else max(1, self.local_world_size // num_shards)

    def list_slices(self, version: Label, rank: int) -> list[int]:
        """Return the shared parts that a rank holds for its pod."""
        local_rank = rank % self.local_world_size
        replicas = range(local_rank % version.num_shards, self.local_world_size, version.num_shards)
        return version.list_shared_parts(rank)[replicas.index(local_rank) :: len(replicas)]

    def count_replica_pods(self, num_shards: int) -> int:
        """Return the number of pods that hold each shared part."""
        return self.world_size // max(self.local_world_size, num_shards)

    def find_half(self, num_shards: int, rank: int) -> int:
        """Return 0 or 1 for the half of the pods with a rank's shared parts to which its own pod belongs."""
        return 2 * (rank // max(self.local_world_size, num_shards)) // self.count_replica_pods(num_shards)

    def list_buddy_distances(self, part_bytes: int) -> list[int]:
        """Return how many ranks after a rank its buddies are, which hold its own part in other pods."""
        pods = self.world_size // self.local_world_size
        # Pods on the same node tend to be neighbors, or else to have a fixed distance.
        distances = [1, max(2, pods // 2)] if part_bytes <= SMALL_PART_BYTES else [1]
        return [distance * self.local_world_size for distance in distances if distance < pods]


class Transfer(NamedTuple):
    """One part that goes from one rank to another."""

    part: int
    src_rank: int
    dst_rank: int


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """The snapshot from which a group continues. All ranks go through the transfers in order, so none waits in a cycle.

    Attributes:
        version: The `Label.version` of its parts.
        needed: The transfers without which a rank could not load it.
        backups: The transfers that give the buddies their copies again.
        parts: The parts that each rank must hold in the end.
        previous: The complete snapshot that must stay until the backups have arrived, if `version` is not complete.
    """

    version: Label
    needed: Sequence[Transfer]
    backups: Sequence[Transfer]
    parts: Sequence[Collection[int]]
    previous: Label | None = None


def plan_fetch(labels: Sequence[Collection[Label]], local_world_size: int) -> FetchPlan | None:
    """Choose the snapshot to load, given the labels of each rank's files. Return None if each one lacks a part."""
    world_size = len(labels)
    placement = Placement(world_size, local_world_size)
    holders: defaultdict[Label, defaultdict[int, deque[int]]] = defaultdict(lambda: defaultdict(deque))
    largest: defaultdict[Label, int] = defaultdict(int)
    for rank, own in enumerate(labels):
        for label in own:
            holders[label.version][label.part].append(rank)
            if label.part >= 0:
                largest[label.version] = max(largest[label.version], label.total_bytes)

    def find_newest(min_pods: int) -> Label | None:
        for version in sorted(holders, reverse=True):
            places = (holders[version][part] for part in version.list_all_parts(world_size))
            if all(len({rank // local_world_size for rank in ranks}) >= min_pods for ranks in places):
                return version
        return None

    newest, complete = find_newest(min_pods=1), find_newest(min_pods=2)
    if newest is None:
        return None
    plan = _plan_transfers(placement, newest, holders[newest], largest[newest])
    if complete is None or complete == newest:
        return plan
    if not plan.needed:
        return replace(plan, previous=complete)
    # Pods that overwrite their shared parts have no memory to fetch the newest beside the complete ones. If a pod has
    # been lost, the newest snapshot may have been complete until then.
    return _plan_transfers(placement, complete, holders[complete], largest[complete]) if all(labels) else plan


def _plan_transfers(
    placement: Placement, version: Label, senders: Mapping[int, deque[int]], own_bytes: int
) -> FetchPlan:
    world_size = placement.world_size
    present = {(part, rank) for part, ranks in senders.items() for rank in ranks}
    parts: list[set[int]] = [set() for _ in range(world_size)]

    def place(wanted: Sequence[Sequence[int]]) -> list[Transfer]:
        transfers = []
        for rank, part in ((rank, part) for rank, own in enumerate(wanted) for part in own):
            parts[rank].add(part)
            if (part, rank) not in present:
                present.add((part, rank))
                transfers.append(Transfer(part, senders[part][0], rank))
                senders[part].rotate(-1)
                senders[part].append(rank)  # The number of senders doubles in each round.
        return transfers

    ranks = range(world_size)
    distances = placement.list_buddy_distances(own_bytes)
    needed = place([[rank % version.world_size, *placement.list_slices(version, rank)] for rank in ranks])
    backups = place([[(rank - distance) % world_size % version.world_size for distance in distances] for rank in ranks])
    return FetchPlan(version, needed, backups, parts)


def describe_loss(labels: Sequence[Collection[Label]]) -> str:
    """Return why `plan_fetch` has found nothing, or an empty string if no rank has any part."""
    if not (held := [label for own in labels for label in own]):
        return ""
    version = max(held).version
    part = max(version.list_all_parts(len(labels)) - {label.part for label in held if label.version == version})
    lost = f"the state of rank {part}" if part >= 0 else "all of the weights"
    return f"the snapshot of step {version.step} was not used, because no remaining pod has {lost}"
