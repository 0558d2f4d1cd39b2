"""The `modelAveraging` method: replicas train independently and are replaced by their average every H steps.

    x ← Σ_r w_r x_r        w_r = replica r's share of the samples since the last sync point

See McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", and Stich 2019,
"Local SGD Converges Fast and Communicates Little". With `synchronousSteps` it is post-local SGD (Lin et al. 2020,
"Don't Use Large Mini-Batches, Use Local SGD").

Each worker is one replica, whose ranks sum their gradients in every step, as in torch's post-local SGD.

The optimizer state is averaged too (Yu, Jin and Yang 2019, "On the Linear Speedup Analysis of Communication Efficient
Momentum SGD"). All state is then identical at a sync point, so a resize loses nothing, and momentum SGD with H = 1
equals all-reduce. The price is traffic: AdamW has two moments, so three times the model is sent every H steps.

With compression or worker-level privacy only deltas may be sent, and `DiLoCo` implements this method instead.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from typing_extensions import override

from disttrain_runtime.distributed.buckets import average_, count_all_reduce_bytes, count_bucket_bytes
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.task.strategies.sync.local_sgd import LocalSynchronizer
from disttrain_runtime.task.strategies.sync.moments import MomentCollector
from disttrain_runtime.task.strategies.sync.synchronizer import NoisePlacement, StepInfo, SyncContext


@dataclass(frozen=True, slots=True)
class _LossScale:
    """The state dict of a rank's loss scaler."""

    state: dict[str, Any]


class ModelAveraging(LocalSynchronizer):
    """Averages parameters and optimizer state."""

    reduces_inside_worker = True
    shares_optimizer_state = True
    noise_placement = NoisePlacement.PER_REPLICA
    default_every = 8
    """Lin et al. see no loss of accuracy with up to 8 or 16 local steps."""

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self._synchronous_steps = self.config.synchronization.synchronous_steps or 0
        self._message_bytes = 0

    @override
    def join(self, group: Group) -> None:
        # Only the default group of a task is known to carry CPU tensors.
        is_own_group = self.shard.is_sharded or self.shard.replica_group is not None
        self._moments = MomentCollector(self.shard.replica_group, self.shard.device if is_own_group else None)

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished <= self._synchronous_steps or super().is_sync_step(finished)

    @override
    def merge_replicas(self, step: StepInfo) -> None:
        is_scaled = self.config.precision == "fp16"
        if is_scaled and self.shard.sum_over_replicas([not self.state.optimizer.state])[0]:
            self.state.optimizer.state.clear()  # Some replica has overflowed in every step, so it has no moments.
        tensors = [*self.params, *self._moments.collect(self.ctx.read_optimizer_state())]
        average_(tensors, self.samples.weight, self.pool, self.shard.peers)
        self._message_bytes = count_bucket_bytes(tensors)
        if is_scaled:
            precision = self.state.precision
            precision.load_state_dict(self.group.broadcast(_LossScale(precision.state_dict())).state)

    def count_sent_bytes(self) -> int:
        """Return the bytes of parameters and optimizer state that this replica has sent at the last sync point."""
        return count_all_reduce_bytes(self._message_bytes, self.shard.num_replicas)
