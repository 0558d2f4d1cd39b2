"""The `allReduce` method: gradients are summed over all replicas in every step, so the replicas stay identical.

Where possible the plan does this during the backward pass, through DDP or FSDP, and this class only supplies the
compression hook. Otherwise it reduces this rank's gradients over the replica group after the backward pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from typing_extensions import override

from disttrain_runtime.task.strategies.compression import Compressor, is_stateful, make_compressor, make_half_cast
from disttrain_runtime.task.strategies.parallel.plan import GradHook
from disttrain_runtime.task.strategies.parallel.shard import all_reduce_gradients, get_local_gradient
from disttrain_runtime.task.strategies.sync.synchronizer import NoisePlacement, StepInfo, SyncContext, Synchronizer


class AllReduce(Synchronizer):
    """Synchronous data-parallel training, optionally with compressed gradients."""

    overlaps_with_backward = True
    noise_placement = NoisePlacement.ONCE

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.compressor: Compressor | None = None
        # A plain cast to 16 bits needs no compressor, except as the hook for DDP.
        if not self.shard.is_sharded or is_stateful(self.config.compression):
            params = self.shard.exclusive_params
            group = self.shard.replica_group
            self.compressor = make_compressor(self.config.compression, params, group)
        if self.compressor is not None:
            self.has_rank_local_state = self.compressor.has_residual or self.shard.is_sharded

    @override
    def grad_hook(self) -> GradHook | None:
        if self.compressor is None:
            return None
        return GradHook(self.compressor.ddp_hook, self.compressor.single_bucket)

    @override
    def before_forward(self, step: int) -> None:
        if self.compressor is not None:
            self.compressor.loss_scale = self.state.precision.scale

    @override
    def reduce_gradients(self, step: StepInfo) -> None:
        if self.ctx.gradients_are_reduced:
            return
        params = self.shard.trainable
        group = self.shard.replica_group
        if self.compressor is not None:
            all_reduce_gradients([param for name, param in params.items() if name not in self.compressor], group)
            self.compressor.all_reduce_({n: get_local_gradient(p) for n, p in params.items() if n in self.compressor})
        elif self.shard.num_replicas > 1:
            all_reduce_gradients(params.values(), group, make_half_cast(self.config))

    @override
    def commit(self) -> None:
        if self.compressor is not None:
            self.compressor.skip([name for name, param in self.shard.trainable.items() if param.grad is None])
            self.compressor.commit()

    @override
    def discard(self) -> None:
        if self.compressor is not None:
            self.compressor.discard()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {} if self.compressor is None else self.compressor.state_dict()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.compressor is not None:
            self.compressor.load_state_dict(state)

    @override
    def rank_local_state_dict(self) -> Mapping[str, Any]:
        return {} if self.compressor is None else self.compressor.rank_local_state_dict()

    @override
    def load_rank_local_state_dict(
        self, states: Sequence[Mapping[str, Any]], replica_index: int, num_replicas: int
    ) -> None:
        if self.compressor is not None:
            self.compressor.load_rank_local_state_dict(states, replica_index, num_replicas)
