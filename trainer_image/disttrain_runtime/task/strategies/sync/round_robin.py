"""The `roundRobin` method: every H steps, one replica in turn adds its progress to a global model.

After step k H it is the turn of replica r = (k - 1) mod W:

    u = w_r (x_r - c)        w_r = replica r's share of the samples since its last turn
    c ← c + u                x_i ← x_i + u for every other replica i        x_r ← c

At any time, x_i equals the global parameters c plus the progress of replica i since its last turn. After the last
step all replicas take their turn at once. Updates come in a fixed order and are at most W H steps old. This is the
delayed gradient descent of Langford, Smola and Zinkevich 2009, "Slow Learners are Fast", with the progress of several
steps in place of one gradient.

With a compressor C, all replicas receive C(u). The part that C drops stays in the replica and is sent in its next turn:
x_r ← x_r + C(u) - C(u) / w_r. The final exchange is not compressed.

Every replica stores c, so a replica that a resize removes loses only its steps since its last turn.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.distributed.buckets import BufferPool, allocate_buckets, copy_all, pack, unpack, weighted_sum
from disttrain_runtime.task.strategies.compression import Compressor
from disttrain_runtime.task.strategies.sync.local_sgd import (
    LocalSynchronizer,
    SampleCount,
    load_local_progress,
    save_local_progress,
)
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo, SyncContext


class RoundRobin(LocalSynchronizer):
    """Broadcasts one replica's progress at each sync point.

    Attributes:
        unsynced: The samples that were trained on since this replica's last turn.
    """

    replicas_drift = True
    default_every = 4
    """With four replicas, each one has a turn every 16 steps."""
    global_params: dict[str, Tensor]

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.global_params = {name: param.detach().clone() for name, param in self.shard.params.items()}
        self.unsynced = SampleCount()
        self._compressor, self._compressed_names, self._plain_names = self.make_payload_compressor()
        self._keeps_error = self._compressor is not None and self.config.compression.error_feedback
        self._compressed_pool = BufferPool()

    def get_sender(self, finished: int) -> int:
        """Return the replica whose turn it is after this many steps."""
        return (finished // self.every - 1) % self.shard.num_replicas

    @override
    def count_samples(self, local: float, total: float) -> None:
        super().count_samples(local, total)
        self.unsynced.add(local, total)

    @override
    @torch.no_grad()
    def merge_replicas(self, step: StepInfo) -> None:
        is_last_step = step.finished == self.total_steps
        weight = self.unsynced.weight
        global_params = list(self.global_params.values())
        has_turn = is_last_step or self.get_sender(step.finished) == self.shard.replica_index
        if is_last_step:
            updates = weighted_sum(self.params, weight, self.pool, global_params, group=self.shard.replica_group)
        else:
            updates = self._broadcast_update(self.get_sender(step.finished))
        for value, update in zip(global_params, updates, strict=True):
            value.add_(update)
        if not has_turn:
            for param, update in zip(self.params, updates, strict=True):
                param.add_(update)
            return
        if is_last_step or not self._keeps_error:
            copy_all(global_params, self.params)
        elif weight:
            for param, update in zip(self.params, updates, strict=True):
                param.add_(update).sub_(update, alpha=1 / weight)
        self.unsynced = SampleCount()

    def _broadcast_update(self, sender: int) -> list[Tensor]:
        """Return the sender's update u on every replica, in the order of `params`. Collective."""
        updates = self._broadcast(sender, self._compressed_names, self._compressed_pool, self._compressor)
        updates |= self._broadcast(sender, self._plain_names, self.pool, None)
        return [updates[name] for name in self.global_params]

    def _broadcast(
        self, sender: int, names: Sequence[str], pool: BufferPool, compressor: Compressor | None
    ) -> dict[str, Tensor]:
        params = [self.shard.params[name] for name in names]
        group = self.shard.replica_group
        is_sender = sender == self.shard.replica_index
        if is_sender:
            buckets = pack(params, pool, minus=[self.global_params[name] for name in names])
        else:
            buckets = allocate_buckets(params, pool)
        for index, bucket in enumerate(buckets):
            flat = bucket.flat.mul_(self.unsynced.weight) if is_sender else bucket.flat
            if compressor is None:
                dist.broadcast(flat, group=group, group_src=sender)
                continue
            size = compressor.payload_size(index, flat.dtype)
            payload = compressor.encode(index, flat) if is_sender else flat.new_empty(size, dtype=torch.uint8)
            dist.broadcast(payload, group=group, group_src=sender)
            # The sender decodes the payload too, so that the global parameters stay identical.
            compressor.decode_add(index, flat.zero_(), payload)
        return dict(zip(names, unpack(buckets, params), strict=True))

    @override
    def reset(self) -> None:
        copy_all(self.params, list(self.global_params.values()))

    @override
    def rank_local_state_dict(self) -> Mapping[str, Any]:
        if not (self._keeps_error or self.unsynced.total):
            return {}  # Right after its turn, a replica equals the global parameters.
        return save_local_progress(self.shard, [self.unsynced])

    @override
    def load_rank_local_state_dict(
        self, states: Sequence[Mapping[str, Any]], replica_index: int, num_replicas: int
    ) -> None:
        # After a resize, taking over another replica's progress would count it twice.
        state = states[replica_index] if len(states) == num_replicas else {}
        (self.unsynced,) = load_local_progress(self.shard, self.global_params, state, num_fragments=1)
