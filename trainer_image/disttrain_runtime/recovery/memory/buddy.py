"""Recovers sharded state from memory: each rank keeps a copy of its shard on a buddy, a rank in another pod.

When a rank dies with the only live copy of a shard, the others cannot continue from their current step. So at some sync
points each rank copies its shard, and sends the copy to its buddy while training continues. A new group resumes at the
latest step for which every shard is in some rank's memory. That is the current step if each shard has a replica, and
otherwise the step of the last copy. If there is no such step, the ranks load a checkpoint.

With shards of n bytes, a rank sends n bytes per copy, and stores n of its own and n of another rank's. The buddy's copy
is overwritten only when all ranks have their own new one, so a complete step exists unless a pod is lost in between.
A task writes checkpoints from the own copy, and copies are given up if they do not fit (see `budget`).

`BuddyCopies` makes the copies, and `PodMemory` finds them in new processes.
See docs/design/0063-shards-outlive-the-rank.md.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from functools import partial
from typing import Any

import xxhash

from disttrain_contract import env
from disttrain_runtime.checkpoint.memory_file import OWN_SHARD, Label
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError, is_device_failure, is_peer_failure
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.memory.budget import (
    KEEP_FRACTION,
    START_FRACTION,
    RankMemory,
    describe_shortage,
    format_quantity,
)
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.shard_buffer import TRANSFER_BYTES, PackedShard, Shard
from disttrain_runtime.serialization.structure import collect_tensors
from disttrain_runtime.system.memory import MemoryLimit, find_memory_cgroup, read_bytes_below_peak, read_memory_limits

MAX_TIME_FRACTION = 0.03
"""The fraction of the time that copies may take by default, counted as if training waited for the whole transfer."""
FIRST_COPY_SLOWDOWN = 2.5
"""An estimate of how many times longer a process's first copy takes, because it also maps the memory."""
SYNCHRONOUS_BYTES = 4 * 1024 * 1024
"""Training waits for the transfer of a shard up to this size, which takes about as long as starting it."""
COPIES_OFF = "buddy copies are off, so a failure returns to the last checkpoint"
RANK_STATE = "rank_state"
"""The key of a shard under which it has the result of `SessionClient.rank_state_dict`."""
_NO_COPY = -1


class BuddyCopies:
    """The two copies of one rank.

    Attributes:
        owner: The value for `Label.owner`.
        call: The value for `Label.call`.
        num_shards: The number of shards, or 0 before `join`.
        group_id: The ID of the process group that computes the steps.
        obstacle: Why the ranks have stopped making copies, or an empty string. It is equal on all ranks.
        is_being_saved: Returns whether a checkpoint is being written from the result of `read_own_copy`.
    """

    def __init__(
        self,
        every_steps: int | None,
        clock: Callable[[], float],
        memory: PodMemory,
        owner: str,
        portable_shards: int | None = None,
    ) -> None:
        """Open the buffers.

        Args:
            every_steps: The steps between copies. None means as often as `MAX_TIME_FRACTION` allows, and 0 never.
            clock: Returns monotonic seconds.
            memory: The agent's files, after `start_fetch`.
            owner: Identifies the training call. The copies of another one are never restored.
            portable_shards: See `TrainingCall.num_shards`.
        """
        self._every_steps = every_steps
        self._clock = clock
        self.owner = xxhash.xxh3_64_intdigest(owner.encode()) >> 2 | 1
        self._portable_shards = portable_shards
        self._may_grow = False
        self._memory = memory
        self._own, self._peer = memory.own_buffers
        self._exchange: BackgroundTransfer | None = None
        self._channel: Group | None = None
        """The connections for copies, or None if this group makes none."""
        self.num_shards = 0
        self._last_step = _NO_COPY
        self._num_copies = 0
        self._cost = 0.0
        self._ended = 0.0
        self._cgroup = find_memory_cgroup()
        self._shard_bytes = 0
        self._rank_state_bytes = 0
        self._peak_allocated_bytes = 0
        self._num_checks = 0
        self.is_being_saved: Callable[[], bool] = lambda: False
        self.call = 0
        self.group_id = memory.group_id
        self.obstacle = ""

    @property
    def has_replicas(self) -> bool:
        """Whether several ranks hold each shard, so that survivors leave their live state. So does a single rank."""
        return self.num_shards > 0 and (self.num_shards < self._group.world_size or self._may_grow)

    @property
    def is_active(self) -> bool:
        """Whether this group makes copies."""
        return self._channel is not None

    def join(self, group: Group, num_shards: int, *, may_grow: bool = False) -> None:
        """Prepare for a group in which rank r holds shard r modulo `num_shards`. Collective.

        Args:
            may_grow: Whether a single rank may have to leave its state to a larger group.
        """
        self._may_grow = may_grow and group.world_size == 1
        self.cancel()
        self._group = group
        self.num_shards = num_shards
        self._channel = None
        self._last_step = _NO_COPY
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

    def replicate(self, step: int, get_shard: Callable[[], Shard], on_tensor: Callable[[], None]) -> None:
        """Copy this rank's shard and start sending it to the buddy, or set `obstacle`. Collective, at a sync point.

        No rank may call this while `is_being_saved`.
        """
        if self._channel is None:
            return
        assert not self.is_being_saved(), "the checkpoint would mix two steps"
        group = self._group
        began = self._clock()
        self.wait()
        packed, problem = self._pack(get_shard)
        largest = self._agree_on_obstacle(problem)  # After this exchange, the previous copy has arrived everywhere.
        if self.obstacle:
            return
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

    def read_own_copy(self, step: int) -> dict[str, Any] | None:
        """Return views of this rank's copy, if `replicate` has made one of `step`."""
        return self._own.read() if self.is_active and self._last_step == step else None

    def check_memory(self, get_shard: Callable[[], Shard]) -> None:
        """Set `obstacle` if the copies no longer fit, or if that of `keep` would not. Collective, at a sync point."""
        if self.obstacle:
            self.discard()  # A checkpoint may have needed the own copy until now.
        elif self.has_replicas:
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
            shard = get_shard()
            packed = PackedShard(shard)
            self._rank_state_bytes = sum(tensor.nbytes for tensor in collect_tensors({"": shard.get(RANK_STATE)}))
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):
                raise
            return PackedShard({}), f"the state cannot be copied ({error})"
        self._shard_bytes = packed.total_bytes
        return packed, ""

    def _measure_buffers(self) -> int:
        allocated = self._own.allocated_bytes + self._peer.allocated_bytes
        self._peak_allocated_bytes = max(self._peak_allocated_bytes, allocated)
        return allocated

    def _agree_on_obstacle(self, problem: str) -> int:
        """Give up the copies if any rank has a problem or too little memory. Return the largest shard. Collective."""
        allocated = self._measure_buffers()
        loaded = self._memory.loaded_bytes
        released = max(self._peak_allocated_bytes - allocated, loaded)  # The process's peak includes earlier copies.
        reserve = max(read_bytes_below_peak() - released, min(self._shard_bytes, TRANSFER_BYTES))
        if os.environ.get(env.WAS_OOM_KILLED) == "1":
            problem = (
                "a process of this job was killed for lack of memory, and the copies take "
                f"{format_quantity(self._shard_bytes * (1 if self.has_replicas else 2))} per rank"
            )
        limits = list(map(astuple, read_memory_limits(self._cgroup)))
        own = [self._shard_bytes, problem, allocated, reserve, limits, self._rank_state_bytes]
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
        for rank, (size, _, allocated, reserve, limits, rank_state_bytes) in enumerate(rows):
            if self.has_replicas:  # A pod holds each shard once.
                wanted = size if rank % self._group.local_world_size < self.num_shards else rank_state_bytes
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
        packed = PackedShard({key: value for key, value in shard.items() if key != RANK_STATE})
        label = replace(self._build_label(point.step, packed), stage=point.stage, revision=point.revision)
        label = replace(label, num_ranks=self._group.world_size, world_size=0 if is_whole else label.world_size)
        if obstacle := self.obstacle or self._memory.keep(packed, label, self._group.rank, on_chunk):
            raise RecoveryError(obstacle)
        if rank_state := shard.get(RANK_STATE):
            packed = PackedShard({RANK_STATE: rank_state})
            label = replace(label, shard=OWN_SHARD, tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes)
            self._peer.write(packed, label, on_chunk)

    def _build_label(self, step: int, packed: PackedShard) -> Label:
        return Label(
            step=step,
            shard=self._group.rank % self.num_shards,
            group=self.group_id,
            num_shards=self.num_shards,
            owner=self.owner,
            call=self.call,
            world_size=0 if self.num_shards == self._portable_shards else self._group.world_size,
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

    def discard(self) -> None:
        """Drop this call's copies."""
        self._measure_buffers()
        for buffer in (self._own, self._peer):
            if (label := buffer.label) is None or label.owner == self.owner:
                buffer.label = None
                if buffer is self._peer or not self.is_being_saved():
                    buffer.release()

    def discard_other_calls(self) -> None:
        """Drop the copies of other calls once this one trains, so that a later call cannot take them for its own."""
        for buffer in (self._own, self._peer):
            if (label := buffer.label) is not None and label.owner != self.owner:
                buffer.release()
