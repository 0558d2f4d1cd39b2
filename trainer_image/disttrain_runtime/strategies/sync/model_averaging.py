"""The `modelAveraging` method: replicas train independently and are replaced by their average every H steps.

    x ← Σ_r w_r x_r        w_r = replica r's share of the samples since the last sync point

See McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data", and Stich 2019,
"Local SGD Converges Fast and Communicates Little". With `synchronousSteps` it is post-local SGD (Lin et al. 2020,
"Don't Use Large Mini-Batches, Use Local SGD").

The optimizer state is averaged too (Yu, Jin and Yang 2019, "On the Linear Speedup Analysis of Communication Efficient
Momentum SGD"). All state is then identical at a sync point, so a resize loses nothing, and momentum SGD with H = 1
equals all-reduce. The price is traffic: AdamW has two moments, so three times the model is sent every H steps.

With compression or worker-level privacy only deltas may be sent, and `DiLoCo` implements this method instead.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from typing_extensions import override

from disttrain_runtime.distributed.buckets import average_
from disttrain_runtime.strategies.sync.local_sgd import LocalSynchronizer
from disttrain_runtime.strategies.sync.moments import MomentCollector
from disttrain_runtime.strategies.sync.synchronizer import NoisePlacement, StepInfo, SyncContext


@dataclass(frozen=True, slots=True)
class _LossScale:
    """The state dict of a rank's loss scaler."""

    state: dict[str, Any]


class ModelAveraging(LocalSynchronizer):
    """Averages parameters and optimizer state."""

    shares_optimizer_state = True
    noise_placement = NoisePlacement.PER_REPLICA
    default_every = 8
    """Lin et al. see no loss of accuracy with up to 8 or 16 local steps."""

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self._synchronous_steps = self.config.synchronization.synchronous_steps or 0
        self._moments = MomentCollector(self.shard.replica_group, self.shard.device if self.shard.is_sharded else None)

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished <= self._synchronous_steps or super().is_sync_step(finished)

    @override
    def merge_replicas(self, step: StepInfo) -> None:
        optimizer = self.state.optimizer
        precision = self.state.precision
        if self.config.precision == "fp16" and self.shard.sum_over_replicas([not optimizer.state])[0]:
            optimizer.state.clear()  # Every step of some replica has overflowed so far, so it has no moments.
        tensors = [*self.params, *self._moments.collect(self.state.optimizer_state_dict()["state"])]
        average_(tensors, self.samples.weight, self.pool, self.shard.replica_group)
        if loss_scale := precision.state_dict():
            precision.load_state_dict(self.group.broadcast(_LossScale(loss_scale)).state)
