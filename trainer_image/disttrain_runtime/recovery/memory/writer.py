"""Divides the state of the ranks into parts, and writes them so that the pods always hold a complete snapshot.

Which tensors are equal on the replicas is found by comparing them in each snapshot, and is never assumed.

A small part, and any part that only one pod has, is written beside its previous generation. A large one is overwritten
while another pod still has that generation: a rank's own part before its buddy's copy, and shared parts in one half of
the pods before the other. The new snapshot is complete when the first of these two turns has ended. So any processes
may die at any time. A pod may be lost at any time if all parts are small, and otherwise between two snapshots.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import xxhash
from torch import Tensor

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.memory import placement
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.state_file import StateFile
from disttrain_runtime.recovery.snapshot.watchers import hash_contents
from disttrain_runtime.serialization.packed import FlatState, Name, PackedState

SHARED_KEY = "shared"
"""The key under which a shared part has its tensors by their reference."""
_MIN_SHARED_BYTES = 4096
"""Comparing a smaller tensor costs more than copying it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WritePlan:
    """What one rank does in one snapshot.

    Attributes:
        own: Its own part.
        slices: The shared parts that it writes for its pod.
        is_late: Whether it writes those in the second turn.
        has_turns: Whether any rank may do so.
        is_small: Whether the own parts of all ranks are small.
        distances: Those of its buddies.
        files: The files of each part that it holds, starting with the one to write.
        sizes: The bytes of each such part, or an upper limit.
        total_bytes: The size of the parts that it would load.
    """

    version: Label
    own: PackedState
    slices: Mapping[int, PackedState]
    is_late: bool
    has_turns: bool
    is_small: bool
    distances: Sequence[int]
    files: Mapping[int, Sequence[StateFile]]
    sizes: Mapping[int, int]
    total_bytes: int

    def list_allocations(self) -> list[tuple[StateFile, int]]:
        """Return each file with the bytes that it needs."""
        return [(file, self.sizes[part]) for part, files in self.files.items() for file in files]


class SnapshotWriter:
    """Writes the snapshots of one rank. The constructor and all methods are collectives."""

    def __init__(self, group: Group, memory: PodMemory, on_chunk: Callable[[], None]) -> None:
        self._group = group
        self._channel = group.open_channel()
        self._memory = memory
        self._on_chunk = on_chunk
        self._placement = placement.Placement(group.world_size, group.local_world_size)

    def plan(self, version: Label, state: FlatState, omitted: Mapping[Name, str]) -> WritePlan:
        """Wait until the previous snapshot is in all of its places, and choose those of the next one.

        Args:
            version: Its label, without the number of slices.
            state: This rank's live state.
            omitted: The tensors that are not copied, each with its reference.
        """
        group = self._group
        memory = self._memory
        memory.settle(group, self._on_chunk)
        memory.wait(self._on_chunk)
        version = replace(version, num_slices=self._placement.count_slices(version.num_shards))
        large = {n: t for n, t in state.tensors.items() if t.nbytes >= _MIN_SHARED_BYTES and n not in omitted}
        references = self._find_shared(large, version.num_shards) if version.num_slices else {}
        own = PackedState(state, {**omitted, **references})
        shared = {reference: large[name] for name, reference in references.items()}
        shared_bytes = sum(tensor.nbytes for tensor in shared.values())
        largest_own, largest_shared = group.all_reduce_max([own.total_bytes, shared_bytes])

        divided = _divide(shared, version.list_shared_parts(group.rank))
        slices = {p: PackedState({SHARED_KEY: divided[p]}) for p in self._placement.list_slices(version, group.rank)}
        has_turns = largest_shared > placement.SMALL_PART_BYTES
        turn = self._placement.find_turn(version.num_shards, group.rank) if has_turns else None
        files = {part: memory.reserve(part, 2 if turn is None else 1) for part in slices}

        is_small = largest_own <= placement.SMALL_PART_BYTES
        distances = self._placement.list_buddy_distances(largest_own)
        sizes = {group.rank: own.total_bytes} | {(group.rank - d) % group.world_size: largest_own for d in distances}
        files |= {part: memory.reserve(part, 2 if is_small or not distances else 1) for part in sizes}
        return WritePlan(
            version=version,
            own=own,
            slices=slices,
            is_late=turn == 1,
            has_turns=has_turns,
            is_small=is_small,
            distances=distances,
            files=files,
            sizes=sizes | {part: packed.total_bytes for part, packed in slices.items()},
            total_bytes=own.total_bytes + shared_bytes,
        )

    def _find_shared(self, tensors: Mapping[Name, Tensor], num_shards: int) -> dict[Name, str]:
        """Return a reference for each tensor that all replicas have under the same name."""
        group = self._group
        digests = hash_contents(list(tensors.values())) if group.world_size > 1 else [b""] * len(tensors)
        references = {
            name: xxhash.xxh3_64_hexdigest(ascii([name, tensor.dtype, *tensor.shape]).encode() + digest)
            for (name, tensor), digest in zip(tensors.items(), digests, strict=True)
        }
        shard = str(group.rank % num_shards)
        message = json.dumps({shard: list(references.values())}).encode()
        common = set(json.loads(group.reduce_bytes_async(message, _intersect)())[shard])
        return {name: reference for name, reference in references.items() if reference in common}

    def write(self, plan: WritePlan) -> BackgroundTransfer | None:
        """Take the snapshot, and return its transfer to the buddies if that goes on in the background."""
        group = self._group
        memory = self._memory
        self._write_parts(plan, {group.rank: plan.own})
        if plan.is_small:
            self._start_exchange(plan)
            memory.wait(self._on_chunk)
        if not plan.is_late:
            self._write_parts(plan, plan.slices)
        group.barrier()
        memory.version = plan.version
        if plan.is_late:
            self._write_parts(plan, plan.slices)
        if plan.has_turns:
            group.barrier()
        memory.keep_only(plan.files)
        return None if plan.is_small else self._start_exchange(plan)

    def _write_parts(self, plan: WritePlan, parts: Mapping[int, PackedState]) -> None:
        for part, packed in parts.items():
            plan.files[part][0].write(packed, replace(plan.version, part=part), self._on_chunk)

    def _start_exchange(self, plan: WritePlan) -> BackgroundTransfer:
        channel = self._channel
        calls = []
        for distance in plan.distances:
            src_rank = (channel.rank - distance) % channel.world_size
            dst_rank = (channel.rank + distance) % channel.world_size
            calls.append(partial(plan.files[channel.rank][0].send, channel, dst_rank))
            calls.append(partial(plan.files[src_rank][0].receive, channel, src_rank))
        return self._memory.start_exchange(calls)


def _intersect(messages: Sequence[bytes]) -> bytes:
    common: dict[str, set[str]] = {}
    for shard, references in (item for message in messages for item in json.loads(message).items()):
        common.setdefault(shard, set(references)).intersection_update(references)
    return json.dumps(common, default=list).encode()


def _divide(tensors: Mapping[str, Tensor], parts: Sequence[int]) -> dict[int, dict[str, Tensor]]:
    """Divide tensors into slices of similar size, in the same way on all ranks."""
    slices: dict[int, dict[str, Tensor]] = {part: {} for part in parts}
    sizes = dict.fromkeys(parts, 0)
    for size, reference in sorted(((tensor.nbytes, key) for key, tensor in tensors.items()), reverse=True):
        part = min(sizes, key=sizes.__getitem__)
        slices[part][reference] = tensors[reference]
        sizes[part] += size
    return slices
