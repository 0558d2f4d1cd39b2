"""The `gossip` method: every H steps, each replica averages its parameters with one randomly chosen peer.

    x_r ← ½ x_r + ½ x_i        where replica i sends to replica r

This is push-sum (Assran et al. 2019, "Stochastic Gradient Push for Distributed Deep Learning"). Replicas are paired
again for each exchange, and if their number is odd, three of them form a cycle. Every replica thus sends and receives
exactly once, so Σ x_r is preserved and all x_r converge to the mean. For the same reason the weights of push-sum are
always 1, and are omitted.

Each optimizer step u_r is scaled by the replica's share w_r of the samples, so that Σ x_r moves by W Σ_r w_r u_r. The
share counts samples even if the task defines `weight`, because all replicas would have to wait for each other to find
the total.

With a compressor C, replicas send their change since the last sync point, at which all were equal to a:

    x_r ← x_r + ½ C(x_i - a) - ½ C(x_r - a)

A replica subtracts exactly the amount that its peer adds, so Σ x_r is still preserved, and the part that C drops stays
in the replica (the compensating rule of Carli et al. 2010, "Gossip consensus algorithms via quantized communication").

At a sync point all replicas are replaced by their mean. The metric `replicaDistance` is their relative distance from
it just before that: sqrt(Σ_r |x_r - mean|² / W) / |mean|.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import DEFAULT_GLOBAL_SYNC_STEPS
from disttrain_runtime.distributed.buckets import BufferPool, allocate_buckets, copy_all, pack, unpack, weighted_sum
from disttrain_runtime.task.rng import permutation
from disttrain_runtime.task.strategies.compression import Compressor
from disttrain_runtime.task.strategies.sync.local_sgd import LocalSynchronizer
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo, SyncContext
from disttrain_runtime.torch_compat.tensors import foreach_add_, foreach_mul_

_PAIRING_SEED = 0x60551
"""The pairing must be the same on all ranks and vary between steps. It may be the same in every job."""


class Gossip(LocalSynchronizer):
    """Averages random pairs of replicas between sync points."""

    exchanges_between_steps = True

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.sync_every = self.config.synchronization.global_sync_every_steps or DEFAULT_GLOBAL_SYNC_STEPS
        self._compressor, compressed, plain = self.make_payload_compressor()
        self._compressed = [self.shard.params[name] for name in compressed]
        self._plain = [self.shard.params[name] for name in plain]
        self._anchor = [torch.empty_like(param) for param in self._compressed]
        """The values of the compressed parameters at the last sync point."""
        self._before_step: list[Tensor] = []
        self._sq_distance = 0.0
        self._receive_pool, self._delta_pool = BufferPool(), BufferPool()

    @override
    def before_optimizer_step(self, step: StepInfo, *, overflowed: bool) -> None:
        self._before_step = [param.detach().clone() for param in self.params] if step.relative_batch_size != 1.0 else []

    @override
    @torch.no_grad()
    def exchange(self, step: StepInfo) -> None:
        for param, old in zip(self.params, self._before_step, strict=False):
            param.copy_(old + step.relative_batch_size * (param - old))
        self._before_step = []
        if step.finished % self.every or self.shard.num_replicas == 1:
            return
        targets = choose_targets(step.finished, self.shard.num_replicas)
        self._mix_plain(targets)
        if self._compressor is not None:
            self._mix_compressed(targets, self._compressor)

    def _mix_plain(self, targets: Sequence[int]) -> None:
        params = self._plain
        outgoing = pack(params, self.pool)
        incoming = allocate_buckets(params, self._receive_pool)
        for sent, received in zip(outgoing, incoming, strict=True):
            self._send_and_receive(targets, sent.flat, received.flat)
        peer_values = unpack(incoming, params)
        if params and all(param.dtype == value.dtype for param, value in zip(params, peer_values, strict=True)):
            foreach_add_(params, peer_values)
            foreach_mul_(params, 0.5)
            return
        # 16-bit parameters are averaged in the buckets, so that they are rounded only once.
        for param, value, peer_value in zip(params, unpack(outgoing, params), peer_values, strict=True):
            param.copy_(value.add_(peer_value).mul_(0.5))

    def _mix_compressed(self, targets: Sequence[int], compressor: Compressor) -> None:
        buckets = pack(self._compressed, self._delta_pool, minus=self._anchor)
        for index, bucket in enumerate(buckets):
            sent = compressor.encode(index, bucket.flat).clone()  # The payload may share the bucket's memory.
            received = torch.empty_like(sent)
            self._send_and_receive(targets, sent, received)
            compressor.decode_add(index, bucket.flat.zero_(), received, 0.5)
            compressor.decode_add(index, bucket.flat, sent, -0.5)
        for param, change in zip(self._compressed, unpack(buckets, self._compressed), strict=True):
            param.add_(change)

    def _send_and_receive(self, targets: Sequence[int], outgoing: Tensor, incoming: Tensor) -> None:
        group = self.shard.replica_group
        replica = self.shard.replica_index
        operations = [
            dist.P2POp(dist.isend, outgoing, group=group, group_peer=targets[replica]),
            dist.P2POp(dist.irecv, incoming, group=group, group_peer=targets.index(replica)),
        ]
        for work in dist.batch_isend_irecv(operations):
            work.wait()

    @override
    @torch.no_grad()
    def merge_replicas(self, step: StepInfo) -> None:
        means = weighted_sum(self.params, 1 / self.shard.num_replicas, self.pool, group=self.shard.replica_group)
        for param, mean in zip(self.params, means, strict=True):
            param.sub_(mean)  # In place, to measure the distance without another copy of the model.
        self._sq_distance = float(self.shard.global_sq_norm(self.shard.params))
        copy_all(means, self.params)

    @override
    def commit(self) -> None:
        copy_all(self._compressed, self._anchor)

    @override
    def reset(self) -> None:
        copy_all(self._compressed, self._anchor)

    @override
    def metrics(self) -> Mapping[str, float]:
        (total,) = self.group.sum_floats([self._sq_distance])  # Every rank of a replica has that replica's value.
        sq_norm = float(self.shard.global_sq_norm(self.shard.params))
        return {"replicaDistance": (total / self.group.world_size / sq_norm) ** 0.5} if sq_norm else {}


def choose_targets(step: int, num_replicas: int) -> list[int]:
    """Return the replica to which each replica sends after a step. The result is the same on all ranks."""
    order = [int(replica) for replica in permutation(_PAIRING_SEED, step, num_replicas)]
    num_paired = num_replicas - 3 if num_replicas % 2 and num_replicas > 1 else num_replicas - num_replicas % 2
    targets = list(range(num_replicas))
    for cycle in [*(order[i : i + 2] for i in range(0, num_paired, 2)), order[num_paired:]]:
        for sender, receiver in zip(cycle, cycle[1:] + cycle[:1], strict=True):
            targets[sender] = receiver
    return targets
