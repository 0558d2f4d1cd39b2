"""Recovers sharded state from memory: each rank keeps a copy of its shard on a buddy, a rank in another pod.

When a rank dies with the only live copy of a shard, the others cannot continue from their current step. So at some sync
points each rank copies its shard, and sends the copy to its buddy while training continues. A new group resumes at the
latest step for which every shard is in some rank's memory. That is the current step if each shard has a replica, and
otherwise the step of the last copy. If there is no such step, the ranks load a checkpoint.

With shards of n bytes, a rank sends n bytes per copy, and stores n of its own and n of another rank's. The buddy's copy
is overwritten only when all ranks have their own new one, so a complete step exists unless a pod is lost in between.
Checkpoints are written from the own copy, and copies are given up if they do not fit (see `memory_budget`).

`BuddyCopies` makes the copies, and `PodMemory` finds them in new processes. `BuddyReplication` adds the live shards
of ranks that keep their process. See docs/design/0063-shards-outlive-the-rank.md.
"""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from functools import partial
from typing import Any, Protocol

import xxhash

from disttrain_contract import env
from disttrain_runtime.checkpoint.buffers import ExistingCopy
from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import NO_STATE, TransferPlan, recv_state, send_state
from disttrain_runtime.errors import RecoveryError, is_device_failure, is_peer_failure
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.memory_budget import (
    KEEP_FRACTION,
    START_FRACTION,
    RankMemory,
    describe_shortage,
    format_quantity,
)
from disttrain_runtime.recovery.pod_memory import GROUP_ID_BITS, PodMemory
from disttrain_runtime.recovery.shard_buffer import TRANSFER_BYTES, PackedShard, Shard, ShardBuffer
from disttrain_runtime.system.memory import MemoryLimit, find_memory_cgroup, read_bytes_below_peak, read_memory_limits
from disttrain_runtime.system.schedule import PeriodicSchedule

MAX_TIME_FRACTION = 0.03
"""The fraction of the time that copies may take by default, counted as if training waited for the whole transfer."""
FIRST_COPY_SLOWDOWN = 2.5
"""An estimate of how many times longer a process's first copy takes, because it also maps the memory."""
SYNCHRONOUS_BYTES = 4 * 1024 * 1024
"""Training waits for the transfer of a shard up to this size, which takes about as long as starting it."""
COPIES_OFF = "buddy copies are off, so a failure returns to the last checkpoint"
_MAX_LISTED_COPIES = 2


class ShardedState(Protocol):
    """State of which each rank holds one shard."""

    @property
    def num_shards(self) -> int:
        """The number of shards in the current group. Rank r is to hold shard r modulo this number."""

    @property
    def shard_index(self) -> int:
        """The shard that this rank holds, as assigned in the group in which it was created."""

    def layout(self) -> Mapping[str, Any]:
        """Return how the state is sharded, as JSON values that are equal on all ranks. "parts" is the shard count."""

    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        """Use this layout the next time the model is sharded."""

    @property
    def has_pending_update(self) -> bool:
        """Whether an interrupted step has all it needs for its update.

        If any rank has applied an update, all others have applied it or have it pending.
        """

    def commit_update(self) -> None:
        """Apply the pending update, without communication."""

    def rollback(self) -> None:
        """Undo everything since the last sync point."""

    def shard_state_dict(self) -> Shard:
        """Return this rank's shard, with the live tensors."""

    def load_shard_state_dict(self, shard: Shard) -> None:
        """Copy `shard` into this rank's state. Collective."""


@dataclass(frozen=True, slots=True, order=True)
class ShardVersion:
    """Identifies one shard as it was after one step."""

    step: int
    shard: int
    group: int = 0
    """The ID of the group that computed the step. Another group may have computed it differently."""


@dataclass(frozen=True, slots=True)
class RankInventory:
    """What one rank has in memory. All ranks exchange this when a group forms."""

    layout: int
    """A digest of the shard layout, or 0 if the rank has nothing."""
    saved_step: int
    """The latest step that the rank knows to be on the volume."""
    live_step: int
    """The step of the rank's live shard, or NO_STATE."""
    copies: frozenset[ShardVersion]
    has_pending_update: bool = False
    """Whether the rank can reach the next sync point without communication."""
    shard: int = 0
    """The index of the live shard."""
    live_group: int = 0
    """The ID of the group in which the live shard reached its step."""
    last_group: int = 0
    """The ID of the last group that the rank belonged to."""
    new_group: int = 0
    """A random ID for the new group. All ranks adopt that of rank zero."""

    def to_ints(self) -> list[int]:
        """Encode the inventory as a list of the same length on all ranks."""
        newest_first = sorted(self.copies, reverse=True)[:_MAX_LISTED_COPIES]
        copies = [value for version in newest_first for value in (version.step, version.shard, version.group)]
        return [
            self.layout,
            self.saved_step,
            self.live_step,
            int(self.has_pending_update),
            self.shard,
            self.live_group,
            self.last_group,
            self.new_group,
            *copies,
            *[NO_STATE] * (3 * _MAX_LISTED_COPIES - len(copies)),
        ]

    @classmethod
    def from_ints(cls, values: Sequence[int]) -> RankInventory:
        """Invert `to_ints`."""
        layout, saved_step, live_step, has_pending_update, shard, live_group, last_group, new_group, *rest = values
        triples = zip(rest[::3], rest[1::3], rest[2::3], strict=True)
        copies = frozenset(ShardVersion(*triple) for triple in triples if triple[0] != NO_STATE)
        return cls(
            layout, saved_step, live_step, copies, bool(has_pending_update), shard, live_group, last_group, new_group
        )

    @property
    def live_version(self) -> ShardVersion:
        """The version of the live shard."""
        return ShardVersion(self.live_step, self.shard, self.live_group)

    def has_version(self, wanted: ShardVersion) -> bool:
        """Return whether the rank has this version, live or as a copy."""
        return wanted in self.copies or wanted == self.live_version


def select_layout(inventories: Sequence[RankInventory], num_shards: int) -> list[RankInventory]:
    """Keep the layout that allows the latest step, and treat ranks with another layout as new.

    A standby may still hold state from before the model was resharded.
    """
    inventories_by_layout = [
        [
            m
            if m.layout == layout
            else replace(m, layout=0, live_step=NO_STATE, copies=frozenset(), has_pending_update=False)
            for m in inventories
        ]
        for layout in dict.fromkeys(m.layout for m in inventories if m.layout)
    ]
    return max(
        inventories_by_layout,
        key=lambda ms: s.step if (s := plan_shard_transfer(apply_pending_updates(ms), num_shards)) else NO_STATE,
        default=list(inventories),
    )


def apply_pending_updates(inventories: Sequence[RankInventory]) -> list[RankInventory]:
    """Return the inventories as they are after ranks apply the pending updates that their peers have applied.

    Only peers of the same group count, because a standby's pending step may since have been computed differently.
    """
    return [
        replace(m, live_step=ahead, has_pending_update=False, live_group=m.last_group)
        if m.has_pending_update and (ahead := _find_later_step(m, inventories))
        else m
        for m in inventories
    ]


def _find_later_step(inventory: RankInventory, others: Sequence[RankInventory]) -> int | None:
    """Return the later step that peers of this rank's last group have reached, if any."""
    return max(
        (o.live_step for o in others if o.live_group == inventory.last_group and o.live_step > inventory.live_step),
        default=None,
    )


def plan_shard_transfer(inventories: Sequence[RankInventory], num_shards: int) -> TransferPlan | None:
    """Plan a transfer for the latest step of which every shard exists. Return None if a checkpoint is newer."""
    named = {(h.step, h.group) for m in inventories for h in (m.live_version, *m.copies) if h.step != NO_STATE}
    for step, group in sorted(named, reverse=True):
        if step < max(m.saved_step for m in inventories):
            return None
        holders = [
            [r for r, m in enumerate(inventories) if m.has_version(ShardVersion(step, p, group))]
            for p in range(num_shards)
        ]
        if all(holders):
            missing = [r for r in range(len(inventories)) if r not in holders[r % num_shards]]
            return TransferPlan(
                step,
                {r: holders[r % num_shards][i % len(holders[r % num_shards])] for i, r in enumerate(missing)},
                group,
            )
    return None


class BuddyCopies:
    """The two copies of one rank.

    Attributes:
        owner: The value for `Label.owner`.
        call: The value for `Label.call`.
        num_shards: The number of shards, or 0 before `join`.
        group_id: The ID of the process group that computes the steps.
        obstacle: Why the ranks have stopped making copies, or an empty string. It is equal on all ranks.
        is_being_saved: Returns whether the checkpoint writer may be reading the result of `replicate`.
    """

    def __init__(
        self, every_steps: int | None, clock: Callable[[], float], memory: PodMemory | None = None, owner: str = ""
    ) -> None:
        """Open the buffers.

        Args:
            every_steps: The steps between copies. None means as often as `MAX_TIME_FRACTION` allows, and 0 never.
            clock: Returns monotonic seconds.
            memory: The agent's files, after `start_fetch`. Without them, the copies end with this process.
            owner: Identifies the training call. The copies of another one are never restored.
        """
        self._every_steps = every_steps
        self._clock = clock
        self.owner = _digest(owner.encode())
        self._memory = memory
        self._own, self._peer = memory.own_buffers if memory is not None else (ShardBuffer(), ShardBuffer())
        self._exchange: BackgroundTransfer | None = None
        self._channel: Group | None = None
        """The connections for copies, or None if this group makes none."""
        self.num_shards = 0
        self._last_step = NO_STATE
        self._num_copies = 0
        self._cost = 0.0
        self._ended = 0.0
        self._cgroup = find_memory_cgroup()
        self._shard_bytes = 0
        self._recovery_bytes = 0
        """The host memory that a recovery takes in addition to the live shard and the copies."""
        self._peak_allocated_bytes = 0
        self._num_checks = 0
        self.is_being_saved: Callable[[], bool] = lambda: False
        self.call = 0
        self.group_id = memory.group_id if memory is not None else 0
        self.obstacle = ""

    @property
    def has_replicas(self) -> bool:
        """Whether several ranks hold each shard, so that no copies are made during training."""
        return self.num_shards > 0 and self.num_shards < self._group.world_size

    @property
    def is_active(self) -> bool:
        """Whether this group makes copies."""
        return self._channel is not None

    @property
    def last_step(self) -> int:
        """The step of this group's last copy, or NO_STATE."""
        return self._last_step

    @property
    def note(self) -> str:
        """The sentence about `obstacle` for the job's status, or an empty string."""
        return self.obstacle and f"{COPIES_OFF}: {self.obstacle}"

    def join(self, group: Group, num_shards: int) -> None:
        """Attach to a process group in which rank r holds shard r modulo `num_shards`. Collective."""
        self.cancel()
        self._group = group
        self.num_shards = num_shards
        self._channel = None
        self._last_step = NO_STATE
        self._num_checks = 0
        self.obstacle = ""
        if group.world_size == num_shards > 1:
            never = group.all_reduce_max([self._every_steps == 0])[0]  # Pods may have different settings.
            self._channel = None if never else group.open_channel()

    def is_due(self, step: int, now: float) -> bool:
        """Return whether rank zero should request a copy after `step`."""
        if self._channel is None:
            return False
        if self._exchange is None:
            return True
        if self._every_steps is not None:
            return step // self._every_steps > self._last_step // self._every_steps
        next_cost = (self._cost + self._exchange.seconds) / (FIRST_COPY_SLOWDOWN if self._num_copies == 1 else 1)
        return self._exchange.is_done and now - self._ended >= next_cost / MAX_TIME_FRACTION

    def steps_until_due(self, step: int) -> int | None:
        """Return the number of steps until the next step-based copy, if there is one."""
        return PeriodicSchedule(every_steps=self._every_steps).steps_until(step) if self._channel is not None else None

    def replicate(
        self, step: int, get_shard: Callable[[], Shard], on_tensor: Callable[[], None]
    ) -> ExistingCopy | None:
        """Copy this rank's shard and start sending it to the buddy, or set `obstacle`. Collective, at a sync point.

        No rank may call this while `is_being_saved`.

        Returns:
            The copy, if one was made. It refers to the live tensors, so use it at once and do not keep it.
        """
        if self._channel is None:
            if self._own.label is None and not self.is_being_saved():
                self._own.release()  # `discard` may have left it to the writer.
            return None
        assert not self.is_being_saved(), "the checkpoint would mix two steps"
        group = self._group
        began = self._clock()
        self.wait()
        packed, problem = self._pack(get_shard)
        largest = self._agree_on_obstacle(problem)  # After this exchange, the previous copy has arrived everywhere.
        if self.obstacle:
            return None
        if step == self._last_step:  # The state may have changed, and the labels would not tell the copies apart.
            self._own.label = None
            self._peer.label = None
            group.barrier()
        self._own.write(packed, self._build_label(step, packed), on_tensor)
        group.barrier()
        distance = self._buddy_distance
        send = partial(self._own.send, self._channel, (group.rank + distance) % group.world_size)
        receive = partial(self._peer.receive, self._channel, (group.rank - distance) % group.world_size)
        self._cost = self._clock() - began
        self._exchange = BackgroundTransfer((send, receive), self._clock)
        if largest <= SYNCHRONOUS_BYTES:
            self.wait()
            group.barrier()
        self._num_copies += 1
        self._last_step = step
        self._ended = self._clock()
        return self._own.share(packed)

    def check_memory(self, get_shard: Callable[[], Shard]) -> None:
        """Set `obstacle` if the copies no longer fit, or if that of `keep` would not. Collective, at a sync point."""
        if self.has_replicas and self._memory is not None and not self.obstacle:
            # Listing the tensors takes time, and their size rarely changes after the first steps.
            self._agree_on_obstacle(self._pack(get_shard)[1] if self._num_checks.bit_count() <= 1 else "")
        elif self._exchange is not None:
            self._agree_on_obstacle("")

    @property
    def _buddy_distance(self) -> int:
        """The buddy is in another pod if there is one, because all ranks of a pod can fail together."""
        return self._group.local_world_size if self._group.world_size > self._group.local_world_size else 1

    def _pack(self, get_shard: Callable[[], Shard]) -> tuple[PackedShard, str]:
        """Record the size of the shard, and return it together with why it cannot be copied, if that is so."""
        try:
            packed = PackedShard(get_shard())
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):
                raise
            return PackedShard({}), f"the state cannot be copied ({error})"
        self._shard_bytes = packed.total_bytes
        if self._memory is None:  # A survivor keeps its live shard until it has built the next one.
            self._recovery_bytes = sum(tensor.nbytes for _, tensor in packed.tensors if tensor.is_cpu)
        return packed, ""

    def _measure_buffers(self) -> int:
        allocated = self._own.allocated_bytes + self._peer.allocated_bytes
        self._peak_allocated_bytes = max(self._peak_allocated_bytes, allocated)
        return allocated

    def _agree_on_obstacle(self, problem: str) -> int:
        """Give up the copies if any rank has a problem or too little memory. Return the largest shard. Collective."""
        allocated = self._measure_buffers()
        loaded = self._memory.loaded_bytes if self._memory is not None else 0
        released = max(self._peak_allocated_bytes - allocated, loaded)  # The process's peak includes earlier copies.
        reserve = max(read_bytes_below_peak() - released, self._recovery_bytes, min(self._shard_bytes, TRANSFER_BYTES))
        if os.environ.get(env.WAS_OOM_KILLED) == "1":
            problem = (
                "a process of this job was killed for lack of memory, and the copies take "
                f"{format_quantity(self._shard_bytes * (1 if self.has_replicas else 2))} per rank"
            )
        own = [self._shard_bytes, problem, allocated, reserve, list(map(astuple, read_memory_limits(self._cgroup)))]
        rows = [json.loads(row) for row in self._group.gather_bytes(json.dumps(own).encode())]
        verdict = json.dumps(self._judge_memory(rows)).encode() if self._group.is_rank_zero else None
        self.obstacle, largest = json.loads(self._group.broadcast_bytes(verdict))
        self._num_checks += 1
        if self.obstacle:
            self.wait()
            self.close()
        return int(largest)

    def _judge_memory(self, rows: Sequence[Any]) -> tuple[str, int]:
        sizes: list[int] = [row[0] for row in rows]
        ranks = []
        for rank, (size, _, allocated, reserve, limits) in enumerate(rows):
            if self.has_replicas:  # A pod holds each shard once.
                wanted = size if rank % self._group.local_world_size < self.num_shards else 0
            else:
                wanted = size + sizes[rank - self._buddy_distance]
            ranks.append(RankMemory(wanted, allocated, reserve, [MemoryLimit(*limit) for limit in limits]))
        fraction = KEEP_FRACTION if self._num_checks else START_FRACTION
        return next((row[1] for row in rows if row[1]), "") or describe_shortage(ranks, fraction), max(sizes)

    def keep(self, point: SyncPoint, shard: Shard, on_chunk: Callable[[], None], *, is_whole: bool = False) -> None:
        """Leave the live shard to the next process, after the group has failed. This does not communicate.

        Args:
            point: The sync point.
            shard: The state.
            on_chunk: Called after each chunk that is written.
            is_whole: Whether a group of any size can load it.

        Raises:
            RecoveryError: It does not fit into memory.
        """
        assert self._memory is not None
        packed = PackedShard(shard)
        label = replace(self._build_label(point.step, packed), stage=point.stage, revision=point.revision)
        label = replace(label, num_ranks=label.world_size, world_size=0 if is_whole else label.world_size)
        if obstacle := self.obstacle or self._memory.keep(packed, label, self._group.rank, on_chunk):
            raise RecoveryError(obstacle)

    def _build_label(self, step: int, packed: PackedShard) -> Label:
        return Label(
            step=step,
            shard=self._group.rank % self.num_shards,
            group=self.group_id,
            num_shards=self.num_shards,
            owner=self.owner,
            call=self.call,
            world_size=self._group.world_size,
            tensor_bytes=packed.tensor_bytes,
            total_bytes=packed.total_bytes,
        )

    def wait(self) -> None:
        """Wait until this rank has sent and received the last copy."""
        if self._exchange is not None:
            self._exchange.finish()

    def cancel(self) -> None:
        """Give up the transfer after the group was aborted. A copy that has arrived completely stays."""
        if self._exchange is not None:
            self._exchange.cancel()
        self._exchange = None

    def close(self) -> None:
        """Drop the copies, and make no more in this group."""
        self._channel = None
        self.cancel()
        self.discard()

    def discard(self, keep: tuple[int, int] | None = None) -> None:
        """Drop this call's copies, except those with the step and the group ID in `keep`."""
        self._measure_buffers()
        for buffer in (self._own, self._peer):
            label = buffer.label
            if label is None or (label.owner == self.owner and (label.step, label.group) != keep):
                buffer.label = None
                if buffer is self._peer or not self.is_being_saved():
                    buffer.release()

    def list_copies(self) -> dict[ShardVersion, ShardBuffer]:
        """Return this call's complete copies."""
        return {
            ShardVersion(label.step, label.shard, label.group): buffer
            for buffer in (self._peer, self._own)
            if (label := buffer.label) is not None and label.owner == self.owner
        }

    def discard_other_calls(self) -> None:
        """Drop the copies of other calls once this one trains, so that a later call cannot take them for its own."""
        for buffer in (self._own, self._peer):
            if (label := buffer.label) is not None and label.owner != self.owner:
                buffer.release()


class BuddyReplication:
    """Restores the shard of a rank that keeps its process, from live shards or from copies."""

    def __init__(self, state: ShardedState, copies: BuddyCopies) -> None:
        self._state = state
        self.copies = copies
        self._group_id = 0
        """The ID of the current group."""
        self._origin = NO_STATE, 0
        """The step at which the current group resumed, and the ID of the group that computed it."""
        self._committed_step: int | None = None
        """The step that this rank reached by applying a pending update in a `restore` that was interrupted."""

    def join(self, group: Group) -> None:
        """Attach to a new process group, after the state has joined it. Collective."""
        self._group = group
        self.copies.join(group, self._state.num_shards)

    def replicate(self, step: int, on_tensor: Callable[[], None] = lambda: None) -> ExistingCopy | None:
        """Copy this rank's shard and start sending it to the buddy. Collective, at a sync point."""
        self.copies.group_id = self._get_version(step, 0).group
        return self.copies.replicate(step, self._state.shard_state_dict, on_tensor)

    @property
    def _shard_index(self) -> int:
        return self._group.rank % self._state.num_shards

    def _get_version(self, step: int, shard: int) -> ShardVersion:
        """Return the version of a shard at `step`, with the ID of the group that computed that step."""
        return ShardVersion(step, shard, self._origin[1] if step == self._origin[0] else self._group_id)

    def restore(
        self, last_sync_step: int, saved_step: int, on_chunk: Callable[[], None] = lambda: None
    ) -> tuple[int, str] | None:
        """Load the latest step of which all shards are in memory. Collective, after `join`.

        Args:
            last_sync_step: The step of this rank's live shard, or NO_STATE.
            saved_step: The latest step that this rank knows to be on the volume.
            on_chunk: Called after each chunk that is transferred.

        Returns:
            The step and its source, "survivor" or "buddy". None if there is no such step or a checkpoint is newer.
        """
        last_sync_step = last_sync_step if self._committed_step is None else self._committed_step
        layout = json.dumps(self._state.layout()).encode() if last_sync_step != NO_STATE else b""
        new_group = random.SystemRandom().getrandbits(GROUP_ID_BITS)
        if last_sync_step != NO_STATE and self._state.layout()["parts"] == self._state.num_shards:
            inventory = RankInventory(
                _digest(layout), saved_step, last_sync_step, frozenset(self.copies.list_copies()),
                self._state.has_pending_update, self._state.shard_index,
                live_group=self._get_version(last_sync_step, 0).group, last_group=self._group_id, new_group=new_group,
            )  # fmt: skip
        else:
            inventory = RankInventory(0, saved_step, NO_STATE, frozenset(), new_group=new_group)
        inventories = select_layout(
            [RankInventory.from_ints(row) for row in self._group.all_gather_ints(inventory.to_ints())],
            self._state.num_shards,
        )
        if not inventories[self._group.rank].layout:
            last_sync_step = NO_STATE
            self.copies.discard()
        inventories = apply_pending_updates(inventories)
        if inventories[self._group.rank].live_step != last_sync_step:
            self._state.commit_update()
            last_sync_step = self._committed_step = inventories[self._group.rank].live_step
        plan = (
            plan_shard_transfer(inventories, self._state.num_shards)
            if self._share_layout(inventories, layout)
            else None
        )
        self.copies.discard(keep=(plan.step, plan.group) if plan else None)
        self._state.rollback()
        if plan is not None:
            self._state.load_shard_state_dict(
                self._transfer_shards(plan, inventories[self._group.rank].live_version, on_chunk)
            )
        self._group_id = inventories[0].new_group
        self._committed_step = None
        if plan is None:
            self._origin = NO_STATE, 0
            return None
        self._origin = plan.step, plan.group
        num_shards = self._state.num_shards
        is_from_live_shards = all(
            inventories[h].live_version == ShardVersion(plan.step, r % num_shards, plan.group)
            for r, h in plan.sources.items()
        )
        return plan.step, "survivor" if is_from_live_shards else "buddy"

    def _share_layout(self, inventories: Sequence[RankInventory], layout: bytes) -> bool:
        """Share the survivors' layout with new ranks, and return whether it fits this group. Collective."""
        digests = [m.layout for m in inventories]
        if len({digest for digest in digests if digest}) != 1:
            return False
        first = next(rank for rank, digest in enumerate(digests) if digest)
        agreed = json.loads(self._group.broadcast_bytes(layout if self._group.rank == first else None, first))
        if agreed["parts"] != self._state.num_shards:
            return False
        self._state.adopt_layout(agreed)
        return True

    def _transfer_shards(self, plan: TransferPlan, live_version: ShardVersion, on_chunk: Callable[[], None]) -> Shard:
        """Exchange the missing shards and return this rank's. All ranks go through the pairs in the same order."""
        local_shard = self._find_shard(ShardVersion(plan.step, self._shard_index, plan.group), live_version)
        for dst_rank, holder in plan.sources.items():
            if holder == self._group.rank:
                shard = self._find_shard(
                    ShardVersion(plan.step, dst_rank % self._state.num_shards, plan.group), live_version
                )
                assert shard is not None, "the plan names only ranks that have the shard"
                send_state(shard, self._group, dst_rank, on_chunk)
            elif dst_rank == self._group.rank:
                local_shard = recv_state(self._group, holder, on_chunk)
        assert local_shard is not None, "the plan has a source for every missing shard"
        return local_shard

    def _find_shard(self, wanted: ShardVersion, live_version: ShardVersion) -> Shard | None:
        if wanted == live_version:
            return self._state.shard_state_dict()
        buffer = self.copies.list_copies().get(wanted)
        return buffer.read() if buffer is not None else None


def _digest(layout: bytes) -> int:
    """Return a digest that fits into a signed 64-bit integer and is 0 only for an empty layout."""
    return xxhash.xxh3_64_intdigest(layout) >> 2 | 1 if layout else 0
