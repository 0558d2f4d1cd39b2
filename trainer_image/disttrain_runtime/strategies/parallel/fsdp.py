"""Parameters, gradients and optimizer state are cut over the ranks that train on different samples: torch's FSDP2.

Rajbhandari et al. 2020, "ZeRO"; Zhao et al. 2023, "PyTorch FSDP". A block's parameters are gathered before it runs and dropped after;
its gradients are averaged and cut in one go. Bytes a rank sends each step, P parameters of b bytes, N ranks: 3 (N - 1) / N × P b
(gather forward, gather backward, scatter gradients), half as much again as all-reduce; memory for state falls by N. gloo has no
reduce-scatter (it makes an all-reduce of it, and the 3 a 4), so on CPUs the ranks exchange their parts and add them up here.
`hybrid` cuts inside a worker and keeps whole copies between workers, so that only 1 / n of the gradients leaves a worker of n ranks; with
`compression` they leave it compressed, with what is left for later on the rank that has that part.
With `tensor` layers are cut over neighbours first, and each rank's part of them over the ranks that train on different samples.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.nn.modules.conv import _ConvNd
from typing_extensions import override

from disttrain_contract.strategy import NONE
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import CUT, TENSOR, device_mesh, placed, spot_of
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.strategies.compression.half import Narrow
from disttrain_runtime.strategies.microbatch import Microbatch
from disttrain_runtime.strategies.parallel.reduce_scatter import AllToAllReduceScatter
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.parallel.tensor import cut_model
from disttrain_runtime.strategies.precision import Precision
from disttrain_runtime.strategies.replica import lasting
from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.trainer.data import Batch

COPIES = "copies"
_NARROWED = (nn.Linear, _ConvNd, nn.MultiheadAttention)
"""Layers whose parameters autocast makes narrow."""


class FullyShard(ShardedStrategy):
    """`shard: full` or `hybrid`."""

    @property
    def inside(self) -> bool:
        """FSDP knows the ranks of one worker only: what travels between workers is not what it would send."""
        return self.config.parallelism.shard == "hybrid" and self.config.compression.method != NONE

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        shards = self.config.parallelism.tensor
        self._spot = spot_of(group.rank, group.world_size, stages=1, shards=shards)
        sizes = {COPIES: group.world_size // self.num_shards, CUT: self.num_shards // shards, TENSOR: shards}
        needed = {COPIES, CUT} if self.inside else {CUT}  # also with one rank
        axes = {name: size for name, size in sizes.items() if size > 1 or name in needed}
        self._mesh = device_mesh(group, axes)
        means = {CUT} if self.inside else {COPIES, CUT}
        self._over = tuple(name for name in axes if name in means)
        """Axes over whose ranks FSDP takes the mean of gradients; it cuts over the last one."""

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        """Ranks that share layers see the same samples."""
        spot = self._spot
        return DataParallelInfo(spot.replica, spot.replicas, spot.replica, owns_loss=spot.shard == 0)

    @property
    @override
    def num_shards(self) -> int:
        plan = self.config.parallelism
        return self.group.world_size if plan.shard == "full" else ranks_of_worker(self.group, plan.tensor)

    @override
    def part(self, model: nn.Module) -> nn.Module:
        """Blocks one by one, then what is left of the model. Each moves to the device just before it is cut: all of it may not fit there."""
        plan = self.config.parallelism
        if plan.tensor > 1:
            cut_model(model, self.task.tensor_plan, placed(self._mesh[TENSOR]), sequence=plan.sequence)
        blocks = [block for block in find_blocks(model) if block is not model]
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(blocks or [model])
        model.forward = partial(_in_precision, self.precision, model.forward)
        policy = policy_of(model, self.precision.dtype)
        output = torch.float32 if policy.param_dtype else None
        narrow = None if self.inside else self.narrow
        spread(model, self._mesh[self._over], policy, output, keep=False, narrow=narrow)
        return model

    @override
    def twins(self) -> dist.ProcessGroup:
        """With `hybrid`, or there are none."""
        return self._mesh.get_group(COPIES)

    @override
    def cut_axes(self) -> Mapping[str, dist.ProcessGroup]:
        return {name: self._mesh.get_group(name) for name in self._mesh.mesh_dim_names or () if name != COPIES}

    @override
    def step(self, batch: Batch) -> Tensor:
        self.optimizer.zero_grad(set_to_none=True)
        loss = self.backward(batch, self.weight(batch, math.prod(self._mesh[name].size() for name in self._over)))
        if self.inside:
            self.over_replicas()
        self.update()
        return loss

    @override
    def passes(self, batch: Batch) -> Sequence[Microbatch]:
        """As many on every rank, as each pass is a collective: who has too few samples repeats some, with weight zero."""
        count = self.config.accumulate
        found = list(super().passes(batch))
        found += [replace(found[0], loss_fraction=0.0)] * (count - len(found))
        return [replace(micro, is_last=number == count - 1) for number, micro in enumerate(found)]

    @override
    def unsynchronised(self) -> AbstractContextManager[None]:
        """Gradients of these microbatches stay whole, on every rank."""
        return self._adding_up()

    @contextmanager
    def _adding_up(self) -> Iterator[None]:
        model = self.model
        assert isinstance(model, FSDPModule), "fully_shard makes it one"
        model.set_requires_gradient_sync(False)
        try:
            yield
        finally:
            model.set_requires_gradient_sync(True)

    @override
    def evaluation_model(self) -> nn.Module:
        """Buffers are each rank's own; rank 0's count. The forward pass gathers the rest."""
        self.group.broadcast_tensors(lasting(self.model))
        return self.model


def spread(
    model: nn.Module,
    mesh: DeviceMesh,
    policy: MixedPrecisionPolicy,
    output: torch.dtype | None = None,
    *,
    keep: bool,
    narrow: Narrow | None,
) -> None:
    """Cut parameters over these ranks, in place: blocks one by one, then what is left of the model.

    `keep`: what was gathered for a pass stays for the next ones, until gradients are scattered. `output`: the dtype of what comes out.
    `narrow`: how gradients travel, if not as they are.
    """
    scatter = AllToAllReduceScatter(narrow) if narrow is not None or mesh.device_type == "cpu" else None
    for block in (*_apart(find_blocks(model), model), model):
        given = replace(policy, output_dtype=output) if block is model else policy
        cut = fully_shard(block, mesh=mesh, reshard_after_forward=not keep, mp_policy=given)
        cut.set_reduce_scatter_unused_params(True, recurse=False)  # or gradients of others would take their place
        if scatter is not None:
            cut.set_custom_reduce_scatter(scatter)


def let_go(model: nn.Module) -> None:
    """Its parameters are this rank's parts again. What was gathered with `keep` for an evaluation is still there, as no gradients followed."""
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()


def _apart(blocks: Sequence[nn.Module], model: nn.Module) -> Iterator[nn.Module]:
    """Those that share no parameter with others. What is shared is cut with the rest of the model."""
    owners: dict[int, set[nn.Module]] = {}
    for module in model.modules():
        for parameter in module.parameters(recurse=False):
            owners.setdefault(id(parameter), set()).add(module)
    held = Counter(id(p) for block in blocks for p in block.parameters())
    for block in blocks:
        inside = set(block.modules())
        if block is not model and all(owners[id(p)] <= inside and held[id(p)] == 1 for p in block.parameters()):
            yield block


def policy_of(model: nn.Module, dtype: torch.dtype | None) -> MixedPrecisionPolicy:
    """What autocast would narrow behind the gathering is narrowed before it: the same numbers come out, and half the bytes travel.

    All else (norms, embeddings, what a module does with parameters of its own) is computed in full width, and gathered so.
    """
    if dtype is None:
        return MixedPrecisionPolicy()
    # By identity: a whole parameter may go as soon as it is cut.
    wide = {id(p) for m in model.modules() if not isinstance(m, _NARROWED) for p in m.parameters(recurse=False)}
    return MixedPrecisionPolicy(
        param_dtype=dtype,
        reduce_dtype=torch.float32,
        cast_forward_inputs=False,
        param_dtype_override_fn=lambda parameter: parameter.dtype if id(parameter) in wide else None,
    )


def _in_precision(precision: Precision, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Evaluation gets narrow weights, too."""
    with precision.autocast():
        return forward(*args, **kwargs)


def ranks_of_worker(group: Group, tensor: int) -> int:
    """Raises EntrypointError where `hybrid` cannot cut over them."""
    if group.local_world_size < 2 * tensor or group.world_size % group.local_world_size:
        raise EntrypointError(
            f"strategy.parallelism.shard hybrid cuts the model over the ranks of a worker, "
            f"but a worker has {group.local_world_size} of {group.world_size}{f', and tensor is {tensor}' if tensor > 1 else ''}: "
            f"set processesPerWorker to {2 * tensor} or more, or shard: full"
        )
    if group.local_world_size % tensor:
        raise EntrypointError(
            f"strategy.parallelism.shard hybrid keeps a whole model in each worker, but a worker has {group.local_world_size} ranks "
            f"and tensor is {tensor}: make it divide them"
        )
    return group.local_world_size
