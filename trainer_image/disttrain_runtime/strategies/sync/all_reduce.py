"""The `allReduce` method: gradients are summed over all replicas in every step, so the replicas stay identical.

Where possible the plan does this during the backward pass, through DDP or FSDP, and this class only supplies the
compression hook. Otherwise it reduces this rank's gradients over the replica group after the backward pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.distributed.buckets import Cast
from disttrain_runtime.strategies.compression import Compressor, is_stateful, make_compressor, make_half_cast
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.parallel.plan import GradHook
from disttrain_runtime.strategies.sync.synchronizer import NoisePlacement, StepInfo, SyncContext, Synchronizer


class AllReduce(Synchronizer):
    """Synchronous data-parallel training, optionally with compressed gradients."""

    overlaps_with_backward = True
    noise_placement = NoisePlacement.AFTER_REDUCTION

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.compressor: Compressor | None = None
        # A plain cast to 16 bits needs no compressor, except as the hook for DDP.
        if not self.shard.is_sharded or is_stateful(self.config.compression):
            params, group = self.shard.exclusive_params, self.shard.replica_group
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
        params, group = self.shard.trainable, self.shard.replica_group
        if self.compressor is not None:
            all_reduce_gradients([param for name, param in params.items() if name not in self.compressor], group)
            self.compressor.all_reduce_({n: _local_gradient(p) for n, p in params.items() if n in self.compressor})
        elif self.shard.num_replicas > 1:
            all_reduce_gradients(params.values(), group, make_half_cast(self.config))

    @override
    def commit(self) -> None:
        if self.compressor is not None:
            self.compressor.skip([name for name, param in self.shard.trainable.items() if param.grad is None])
            self.compressor.commit()

    @override
    def rollback(self) -> None:
        if self.compressor is not None:
            self.compressor.rollback()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {} if self.compressor is None else self.compressor.state_dict()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.compressor is None:
            return
        if self.state.precision.scale < self.compressor.loss_scale:
            self.compressor.rollback()  # The step that this rank did not finish has overflowed on its peers.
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


def all_reduce_gradients(
    params: Iterable[nn.Parameter], group: dist.ProcessGroup | None, cast: Cast | None = None
) -> None:
    """Replace gradients with their sums over a group, using one all-reduce per dtype. Collective.

    A rank that has no gradient for a parameter contributes zeros. If no rank has one, the gradient stays None, so the
    optimizer skips the parameter as it would in a single process.

    Args:
        params: Trainable parameters, in the same order on all ranks.
        group: The ranks to sum over, or None for all.
        cast: Converts the message before it is sent.
    """
    by_dtype: dict[torch.dtype, list[nn.Parameter]] = {}
    for param in params:
        by_dtype.setdefault(param.dtype, []).append(param)
    for members in by_dtype.values():
        is_used = [param.grad is not None for param in members]
        gradients = [_local_gradient(param) for param in members]
        flat = torch.cat([*(gradient.reshape(-1) for gradient in gradients), gradients[0].new_tensor(is_used)])
        if cast is not None:
            flat = cast(flat, dist.get_world_size(group))
        dist.all_reduce(flat, group=group)
        *sums, use_counts = torch.split(flat, [*(gradient.numel() for gradient in gradients), len(members)])
        for gradient, total in zip(gradients, sums, strict=True):
            gradient.copy_(total.view_as(gradient))
        if not all(is_used):
            for param, count in zip(members, use_counts.tolist(), strict=True):
                param.grad = param.grad if count else None


def _local_gradient(param: nn.Parameter) -> Tensor:
    if param.grad is None:
        param.grad = torch.zeros_like(param)
    return to_local(param.grad)
