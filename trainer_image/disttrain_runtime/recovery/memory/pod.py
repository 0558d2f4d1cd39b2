"""`PodMemory`: the training state that ranks leave in files of their agent, and that the next ranks load.

Each local rank owns two files for shards, and all ranks of the pod can read all of them. A pod therefore needs each
shard once, and a replicated model is a single shard. A third file has what only that rank and a few others had. When a
new process group forms, the ranks choose the newest step of which all of this exists. A pod that lacks a shard fetches
it in the background, while the script sets up its model and its data. The files are kept until the ranks have made a
new step, so a further failure loses nothing that a pod holds.

See docs/design/0064-restart-from-memory.md.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, MAX_ATTEMPTS, OWN_SHARD, Label, RankFile, StateKey
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.memory.budget import KEEP_FRACTION, RankMemory, describe_shortage
from disttrain_runtime.recovery.memory.exchange import list_held_ranks
from disttrain_runtime.recovery.memory.shard_buffer import PackedShard, ShardBuffer
from disttrain_runtime.recovery.rank_state import from_bytes, to_bytes
from disttrain_runtime.system.memory import find_memory_cgroup, read_memory_limits

if TYPE_CHECKING:
    from disttrain_runtime.rank.runtime import RankRuntime

GROUP_ID_BITS = 62
"""The size of a group ID, which must fit into a signed 64-bit integer."""


@dataclass(frozen=True, slots=True)
class FetchPlan:
    """The state from which a group continues, and how it reaches the pods that lack it.

    Attributes:
        version: The `Label.version` of the copies.
        sources: The sending rank for each receiving rank, in the order of the transfers. A receiver may send too.
        state_transfers: The sender, the receiver and the key of each rank's own state that must be sent, in order.
    """

    version: Label
    sources: Mapping[int, int]
    state_transfers: Sequence[tuple[int, int, StateKey]] = ()


def find_lost_ranks(version: Label, held: Collection[StateKey], world_size: int) -> list[int]:
    """Return the ranks whose own state a group of `world_size` needs to continue from `version`, and nobody has."""
    ranks = range(min(version.num_ranks, world_size))
    return [rank for rank in ranks if version.get_state_key(rank) not in held]


def plan_fetch(
    labels: Sequence[Collection[Label]], local_world_size: int, states: Sequence[Mapping[StateKey, int]] = ()
) -> FetchPlan | None:
    """Choose the newest complete state, and send each pod one copy of each shard that it lacks.

    Each rank also gets its own state and that of the ranks whose buddy it is, so that a further loss is covered.

    Args:
        labels: What each rank has in its own files. Rank r needs shard r modulo the number of shards.
        local_world_size: The number of consecutive ranks in one pod.
        states: The size of each state in the `RankFile` of each rank. A survivor's own copy is the largest.

    Returns:
        The plan, which is identical on all ranks, or None if no state is complete.
    """
    holders: defaultdict[Label, defaultdict[int, deque[int]]] = defaultdict(lambda: defaultdict(deque))
    for rank, own in enumerate(labels):
        for label in own:
            holders[label.version][label.shard].append(rank)
    sizes = sorted((size, rank, key) for rank, own in enumerate(states) for key, size in own.items())
    senders_of = {key: rank for _, rank, key in sizes}
    whole = (version for version, shards in holders.items() if len(shards) == version.num_shards)
    version = max((v for v in whole if not find_lost_ranks(v, senders_of, len(labels))), default=None)
    if version is None:
        return None
    present = {(rank // local_world_size, shard) for shard, ranks in holders[version].items() for rank in ranks}
    sources = {}
    for rank in range(len(labels)):
        shard = rank % version.num_shards
        if (rank // local_world_size, shard) not in present:
            present.add((rank // local_world_size, shard))
            senders = holders[version][shard]
            sources[rank] = senders[0]
            senders.rotate(-1)
            senders.append(rank)  # The number of senders doubles in each round.
    transfers = [
        (senders_of[key], rank, key)
        for rank in range(len(labels) if version.num_ranks else 0)
        for owner in sorted({held % version.num_ranks for held in list_held_ranks(rank, len(labels), local_world_size)})
        if (key := version.get_state_key(owner)) not in states[rank]
    ]
    return FetchPlan(version, sources, tuple(transfers))


class PodMemory:
    """The files of one pod, as one of its ranks sees them.

    Attributes:
        own_buffers: The two that only this rank writes, or an empty list if it may not recover from memory.
        is_available: Whether all ranks of the current group have such files.
        group_id: A random number that identifies the current group in labels.
        loaded_bytes: The size of the copy that this process has loaded.
        rank_file: The contents of this rank's third file.
        loss: Why the newest state in memory is incomplete, if that is because of a rank's own state.
    """

    def __init__(self, paths: Sequence[str], local_rank: int, *, is_rejected: bool = False) -> None:
        """Open the files.

        Args:
            paths: `FILES_PER_RANK` files for each local rank, or none.
            local_rank: The position of this rank in its pod.
            is_rejected: Whether earlier attempts with the present copies have failed.
        """
        self._paths = [path for index, path in enumerate(paths, 1) if index % FILES_PER_RANK]
        self._buffers = [ShardBuffer(path) for path in self._paths]
        self._rank_path = paths[(local_rank + 1) * FILES_PER_RANK - 1] if paths else os.devnull
        with Path(self._rank_path).open("rb") as file:
            self.rank_file = RankFile.read(file.fileno())
        self.loss = ""
        self.own_buffers = self._buffers[2 * local_rank : 2 * local_rank + 2]
        self.is_available = False
        self.group_id = self.loaded_bytes = 0
        self._world: weakref.ref[dist.ProcessGroup] | None = None
        self._version: Label | None = None
        self._transfer: BackgroundTransfer | None = None
        self._on_chunk: Callable[[], None] = lambda: None
        for buffer in self.own_buffers:
            if (label := buffer.label) is not None and (is_rejected or label.attempts >= MAX_ATTEMPTS):
                buffer.label = None

    def start_fetch(self, group: Group, num_shards: int = 1) -> Label | None:
        """Start fetching the newest complete state, and return its version. Collective.

        Further calls in the same process group only return the version. All other copies are dropped.

        Args:
            num_shards: How many shards a state must have that a group of another size has left.
        """
        world = dist.group.WORLD  # A single rank may have none.
        if world is not None and self._world is not None and self._world() is world:
            return self._version
        self._world = weakref.ref(world) if world is not None else None
        if self._transfer is not None:  # The script has replaced its process group.
            self._transfer.cancel()
            self._transfer = None
        labels = [
            label
            for buffer in self.own_buffers
            if (label := buffer.label) and label.shard != OWN_SHARD
            if (label.world_size == group.world_size if label.world_size else label.num_shards == num_shards)
        ]
        sizes = [[key, len(state)] for key, state in self.rank_file.states.items()]
        new_id = random.SystemRandom().getrandbits(GROUP_ID_BITS)
        own = [bool(self.own_buffers), new_id, list(map(astuple, labels)), sizes]
        rows = [json.loads(row) for row in group.all_gather_bytes(json.dumps(own).encode())]
        self.is_available = all(row[0] for row in rows)
        self.group_id = rows[0][1]
        inventory = [[Label(*fields) for fields in row[2]] for row in rows]
        states = [{StateKey(*key): size for key, size in row[3]} for row in rows]
        plan = plan_fetch(inventory, group.local_world_size, states) if self.is_available else None
        self.loss = _describe_loss(inventory, states) if self.is_available and plan is None else ""
        self._version = plan.version if plan is not None else None
        for buffer in self.own_buffers:
            if not self._is_wanted(buffer.label):
                buffer.release()
        if plan is not None and plan.state_transfers:
            self._fetch_states(plan, states, group.open_channel())
        if plan is not None and plan.sources:
            self._transfer = BackgroundTransfer(self._list_transfers(plan, group.open_channel()))
        return self._version

    def _is_wanted(self, label: Label | None) -> bool:
        if label is None or (version := self._version) is None:
            return False
        if label.shard == OWN_SHARD:  # It does not change between the sync points of one step.
            return (label.group, label.step) == (version.group, version.step)
        return label.version == version

    def read_own_shard(self) -> dict[str, Any]:
        """Return what the previous process in this place has left as `OWN_SHARD` for the state of `load`, if any."""
        return next((b.read() for b in self.own_buffers if (x := b.label) and x.shard == OWN_SHARD), {})

    def _fetch_states(self, plan: FetchPlan, sizes: Sequence[Mapping[StateKey, int]], channel: Group) -> None:
        """Make this rank's small transfers. All ranks go through them in the same order, so none waits in a cycle."""
        states = self.rank_file.states
        for src_rank, dst_rank, key in plan.state_transfers:
            if src_rank == channel.rank:
                channel.send(from_bytes(states[key]), dst_rank)
            elif dst_rank == channel.rank:
                received = torch.empty(sizes[src_rank][key], dtype=torch.uint8, device="cpu")
                channel.receive(received, src_rank)
                states[key] = to_bytes(received)
        self.rank_file.call = plan.version.call
        self.write_rank_file()

    def write_rank_file(self) -> None:
        """Leave `rank_file` to the next process."""
        with Path(self._rank_path).open("r+b") as file:
            self.rank_file.write(file.fileno())

    def clear_rank_file(self) -> None:
        """Drop what the earlier processes have left in `rank_file`."""
        self.rank_file = RankFile()
        os.truncate(self._rank_path, 0)

    def _list_transfers(self, plan: FetchPlan, channel: Group) -> list[Callable[[], None]]:
        """Return this rank's sends and its receive, as one function for each shard."""
        num_shards = plan.version.num_shards
        buffers = {buffer.label.shard: buffer for buffer in self.own_buffers if buffer.label is not None}
        steps: defaultdict[int, list[Callable[[Callable[[], None]], None]]] = defaultdict(list)
        for dst_rank, src_rank in plan.sources.items():
            shard = dst_rank % num_shards
            if dst_rank == channel.rank:
                # Both files can be in use only if no other rank needs this shard, and the ranks were renumbered.
                buffers[shard] = next((b for b in self.own_buffers if b.label is None), None) or ShardBuffer()
                self._buffers.append(buffers[shard])
                steps[shard].append(partial(buffers[shard].receive, channel, src_rank))
            elif src_rank == channel.rank:
                steps[shard].append(partial(buffers[shard].send, channel, dst_rank))

        def run(shard: int) -> None:
            for step in steps[shard]:
                step(lambda: self._on_chunk())

        return [partial(run, shard) for shard in steps]

    def load(self, group: Group, on_chunk: Callable[[], None]) -> dict[str, Any]:
        """Wait until all pods have the state that `start_fetch` has found, and return this rank's shard. Collective.

        Its tensors are views of a file, and valid until that changes or for good after `detach`.

        Raises:
            TransferError: The state arrived damaged.
        """
        version = self._version
        assert version is not None
        self.wait(on_chunk)
        for own in self.own_buffers:
            if (held := own.label) is not None:
                own.label = replace(held, attempts=held.attempts + 1)
        group.barrier()
        wanted = (version, group.rank % version.num_shards)
        buffer, label = next((b, x) for b in self._buffers if (x := b.label) and (x.version, x.shard) == wanted)
        self.loaded_bytes = label.total_bytes
        return buffer.read()

    def detach(self) -> None:
        """Stop depending on the fetched files. After all ranks of the pod have done so, their owners may reuse them."""
        self.wait(lambda: None)
        self._version = None
        del self._buffers[len(self._paths) :]
        ShardBuffer.copy_live_views()

    def wait(self, on_chunk: Callable[[], None]) -> None:
        """Wait until this rank has sent and received its part of the fetch."""
        if self._transfer is not None:
            self._on_chunk = on_chunk
            try:
                self._transfer.finish()
            finally:
                self._on_chunk = lambda: None
            self._transfer = None

    def keep(self, packed: PackedShard, label: Label, rank: int, on_chunk: Callable[[], None]) -> str:
        """Leave the shard of `rank` to the next process, unless the pod has it. This does not communicate.

        If the ranks of a pod have stopped at different steps, it keeps both, because the newer one may be incomplete.

        Returns:
            Why the shard does not fit into memory, or an empty string.
        """
        own = self.own_buffers[0]
        with Path(self._paths[label.shard % len(self._paths)]).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            others = [(b, x) for b in self._buffers if (x := b.label) and x.shard == label.shard]
            others = [
                (b, x) for b, x in others if x.group != label.group or (x.step, x.stage) == (label.step, label.stage)
            ]
            if any(other.group == label.group and other.version >= label.version for _, other in others):
                return ""
            memory = RankMemory(packed.total_bytes, own.allocated_bytes, 0, read_memory_limits(find_memory_cgroup()))
            if shortage := describe_shortage([memory], KEEP_FRACTION, rank):
                return shortage
            own.write(packed, label, on_chunk)
            for buffer, _ in others:
                if buffer is not own:
                    buffer.release()
        return ""


def _describe_loss(labels: Sequence[Collection[Label]], states: Sequence[Collection[StateKey]]) -> str:
    oldest = min((label for own in labels for label in own), default=None)
    if oldest is None or not (ranks := find_lost_ranks(oldest, set().union(*states), len(labels))):
        return ""
    return f"step {oldest.step} could not be restored from memory, because rank {ranks[0]} was lost with its buddies"


@cache
def get_pod_memory(runtime: RankRuntime) -> PodMemory:
    """Return the memory of this rank's pod."""
    config = runtime.config
    is_rejected = config.identity.rejects_survivors_since > 0
    return PodMemory(runtime.shard_files, config.rank_info.local_rank, is_rejected=is_rejected)
