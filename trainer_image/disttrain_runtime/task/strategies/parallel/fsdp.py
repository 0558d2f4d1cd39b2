"""The FSDP plan: parameters, gradients and optimizer state are sharded over data-parallel ranks, with torch's FSDP2.

A block's parameters are all-gathered before it runs and freed afterwards, and its gradients are reduce-scattered
(Rajbhandari et al. 2020, "ZeRO"; Zhao et al. 2023, "PyTorch FSDP"). With N ranks, the state per rank shrinks by a
factor of N. For P parameters of b bytes, each rank sends 3 (N - 1) / N × P b bytes per step (two all-gathers and one
reduce-scatter), which is 1.5 times as much as all-reduce. Gloo implements reduce-scatter as an all-reduce, which would
turn the 3 into a 4, so on CPUs `AllToAllReduceScatter` is used instead.

`shard: full` shards over all ranks. `shard: hybrid` shards within each worker and makes the workers replicas, so each
of a worker's n ranks sends only 1 / n of the gradients to other workers. With `tensor`, the layers are first split by
tensor parallelism, and each slice is then sharded.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from typing_extensions import override

from disttrain_contract.strategy import NONE
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DP_REPLICATE, DP_SHARD, TENSOR, get_coordinate, make_device_mesh
from disttrain_runtime.errors import EntrypointError, TaskError
from disttrain_runtime.task import call_model
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.task.strategies.compression import HalfCast, make_half_cast
from disttrain_runtime.task.strategies.microbatch import Microbatch
from disttrain_runtime.task.strategies.parallel.pass_monitor import PassMonitor
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo, PlanContext, ShardedPlan
from disttrain_runtime.task.strategies.parallel.reduce_scatter import AllToAllReduceScatter
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.parallel.task_guards import watch_tensors
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.task.strategies.trials import capture_objects, use_trial_weights
from disttrain_runtime.torch_compat.modules import ConvBase
from disttrain_runtime.torch_compat.pytree import tree_map_only

logger = logging.getLogger(__name__)

_AUTOCAST_LAYERS = (nn.Linear, ConvBase, nn.MultiheadAttention)
"""Layers whose parameters autocast converts to 16 bits."""


class FSDP(ShardedPlan):
    """Implements `shard: full` and `shard: hybrid` without a pipeline."""

    _root_blocks: Collection[nn.Module] = ()
    """The blocks that are gathered with the root, because the model uses their parameters from outside."""

    @override
    def warm_up(self, batch: Batch) -> None:
        super().warm_up(batch)
        self._root_blocks = _find_blocks_used_outside(self.task.model, batch, self.precision)

    @property
    @override
    def reduces_gradients(self) -> bool:
        return fsdp_spans_all_ranks(self.ctx)

    @property
    @override
    def num_averaged_ranks(self) -> int:
        return math.prod(self._mesh[axis].size() for axis in self._fsdp_axes)

    @property
    @override
    def num_shards(self) -> int:
        parallelism = self.config.parallelism
        if parallelism.shard == "full":
            return self.group.world_size
        return get_hybrid_shard_size(self.group, parallelism.tensor)

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        position = self._coordinate
        return DataParallelInfo(position.dp_rank, position.dp_size, position.dp_rank, owns_loss=position.tp_rank == 0)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        tp_size = self.config.parallelism.tensor
        self._coordinate = get_coordinate(group.rank, group.world_size, num_stages=1, tp_size=tp_size)
        sizes = {
            DP_REPLICATE: group.world_size // self.num_shards,
            DP_SHARD: self.num_shards // tp_size,
            TENSOR: tp_size,
        }
        # A synchronizer needs its replica group even if there is only one replica.
        required = {DP_SHARD} if self.reduces_gradients else {DP_REPLICATE, DP_SHARD}
        axes = {name: size for name, size in sizes.items() if size > 1 or name in required}
        self._mesh = make_device_mesh(group, axes)
        # FSDP averages gradients over these axes and shards over the last of them.
        self._fsdp_axes = (DP_REPLICATE, DP_SHARD) if self.reduces_gradients and DP_REPLICATE in axes else (DP_SHARD,)

    @override
    def _shard_model(self, model: nn.Module) -> ModelShard:
        if self.tensor_sharder is not None:
            self.tensor_sharder.shard(model, self._mesh[TENSOR])
        if self.config.activation_checkpointing:
            apply_activation_checkpointing([block for block in find_blocks(model) if block is not model] or [model])
        # An evaluation gets 16-bit parameters from FSDP too, so it needs autocast as well.
        model.forward = partial(_forward_with_autocast, self.precision, model.forward)
        policy = make_precision_policy(model, self.precision.dtype)
        apply_fsdp(
            model,
            self._mesh[self._fsdp_axes],
            policy,
            output_dtype=torch.float32 if policy.param_dtype else None,
            reshard_after_forward=True,
            cast=make_half_cast(self.config) if self.reduces_gradients else None,
            root_blocks=self._root_blocks,
        )
        self.materialize(model.modules())
        self._monitor = PassMonitor(model)
        groups = {axis: self._mesh.get_group(axis) for axis in self._mesh.mesh_dim_names or ()}
        replica_group = groups.pop(DP_REPLICATE, None)
        return self._make_shard(model, replica_group=replica_group, shard_groups=groups)

    @override
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        self._monitor.begin_step()
        loss = super().forward_backward(batch, total)
        self._monitor.finish_step(self.group.all_reduce_max if self.reduces_gradients else self.shard.max_in_replica)
        return loss

    @override
    def split_batch(self, batch: Batch) -> Sequence[Microbatch]:
        """Return the same number of microbatches on every rank, because each pass is a collective.

        A rank with too few samples repeats its first microbatch with weight zero.
        """
        count = self.config.accumulate
        microbatches = list(super().split_batch(batch))
        microbatches += [replace(microbatches[0], loss_fraction=0.0)] * (count - len(microbatches))
        return [replace(microbatch, is_last=index == count - 1) for index, microbatch in enumerate(microbatches)]

    @override
    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which every rank accumulates full, unsharded gradients, unless they are large."""
        assert isinstance(self.model, FSDPModule)
        return nullcontext() if self._is_large else _without_gradient_sync(self.model)


def fsdp_spans_all_ranks(ctx: PlanContext) -> bool:
    """Return whether FSDP reduces gradients over all data-parallel ranks, rather than within each worker only.

    With `shard: hybrid`, the traffic between workers is left to the synchronizer unless it is a plain all-reduce.
    """
    return ctx.config.parallelism.shard == "full" or (ctx.overlap_reduction and ctx.config.compression.method == NONE)


def apply_fsdp(
    model: nn.Module,
    mesh: DeviceMesh,
    policy: MixedPrecisionPolicy,
    *,
    output_dtype: torch.dtype | None = None,
    reshard_after_forward: bool,
    cast: HalfCast | None,
    root_blocks: Collection[nn.Module] = (),
) -> None:
    """Shard a model in place: first each block, then the remaining parameters.

    Args:
        model: The model or pipeline stage.
        mesh: The ranks over which gradients are averaged. Parameters are sharded over its last axis.
        policy: The dtypes of gathered parameters and of reduced gradients.
        output_dtype: The dtype to which the model's output is converted.
        reshard_after_forward: If false, gathered parameters are kept until the gradients are reduced.
        cast: Converts gradients before they are sent.
        root_blocks: Blocks that are sharded together with the remaining parameters.

    Raises:
        TaskError: The model has a scalar parameter, or a block trains parameters of different dtypes.
    """
    if scalar := next((name for name, param in model.named_parameters() if not param.dim()), None):
        raise TaskError(
            f"Task: strategy.parallelism.shard cannot split the parameter {scalar!r}, which has no dimensions. Give it "
            "the shape (1,), or remove strategy.parallelism.shard"
        )
    reduce_scatter = AllToAllReduceScatter(cast) if cast is not None or mesh.device_type == "cpu" else None
    assigned: set[nn.Module] = set()
    blocks = [block for block in _find_independent_blocks(model) if block not in root_blocks]
    for block in (*blocks, model):
        _check_uniform_dtype(module for module in block.modules() if module not in assigned)
        assigned.update(block.modules())
        block_policy = replace(policy, output_dtype=output_dtype) if block is model else policy
        sharded = fully_shard(block, mesh=mesh, reshard_after_forward=reshard_after_forward, mp_policy=block_policy)
        # Otherwise a rank that skipped a parameter would send another parameter's gradient in its place.
        sharded.set_reduce_scatter_unused_params(True, recurse=False)
        if reduce_scatter is not None:
            sharded.set_custom_reduce_scatter(reduce_scatter)


def _check_uniform_dtype(modules: Iterable[nn.Module]) -> None:
    """Raise `TaskError` if the trained parameters of modules that are sharded together differ in their dtype."""
    dtypes = {p.dtype for module in modules for p in module.parameters(recurse=False) if p.requires_grad}
    if len(dtypes) > 1:
        raise TaskError(
            "Task: strategy.parallelism.shard needs one dtype for the trained parameters of a block, but one has "
            f"{' and '.join(sorted(map(str, dtypes)))}. Convert all trained parameters to float32, and use "
            "strategy.precision for 16-bit arithmetic"
        )


def make_precision_policy(model: nn.Module, dtype: torch.dtype | None) -> MixedPrecisionPolicy:
    """Return a policy that converts parameters before the all-gather if autocast would convert them after it.

    The results are the same, and half as many bytes are sent. All other parameters, as in norms and
    embeddings, are gathered and used in full precision. torch 2.14 cannot choose the dtype per parameter, so there all
    parameters are gathered in full precision.
    """
    if dtype is None or not hasattr(MixedPrecisionPolicy, "param_dtype_override_fn"):
        return MixedPrecisionPolicy()
    # IDs instead of references, so that each full parameter can be freed as soon as it is sharded.
    full_precision = {
        id(param)
        for module in model.modules()
        if not isinstance(module, _AUTOCAST_LAYERS)
        for param in module.parameters(recurse=False)
    }
    return MixedPrecisionPolicy(
        param_dtype=dtype,
        reduce_dtype=torch.float32,
        cast_forward_inputs=False,
        param_dtype_override_fn=lambda param: param.dtype if id(param) in full_precision else None,
    )


def get_hybrid_shard_size(group: Group, tp_size: int) -> int:
    """Return the number of ranks per worker, after checking that `shard: hybrid` can shard over them.

    Raises:
        EntrypointError: A worker has too few ranks, or a number that `tp_size` does not divide.
    """
    ranks = group.local_world_size
    if ranks < 2 * tp_size or group.world_size % ranks:
        tensor = f" and tensor is {tp_size}" if tp_size > 1 else ""
        raise EntrypointError(
            f"strategy.parallelism.shard: hybrid shards the model over the ranks of a worker, but a worker has {ranks} "
            f"of the {group.world_size} ranks{tensor}. Set processesPerWorker to {2 * tp_size} or more, or use "
            "shard: full"
        )
    if ranks % tp_size:
        raise EntrypointError(
            f"strategy.parallelism.shard: hybrid keeps a whole model in each worker, but a worker has {ranks} ranks "
            f"and tensor is {tp_size}. Make processesPerWorker a multiple of {tp_size}"
        )
    return ranks


def _find_independent_blocks(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the blocks that share no parameter with other modules. The rest is sharded together with the root."""
    owners: dict[int, set[nn.Module]] = {}
    for module in model.modules():
        for param in module.parameters(recurse=False):
            owners.setdefault(id(param), set()).add(module)
    dropped = _find_dropped_layers(model)
    blocks = [block for block in _unpack_containers(find_blocks(model)) if block not in dropped]
    uses = Counter(id(param) for block in blocks for param in block.parameters())
    for block in blocks:
        members = set(block.modules())
        if block is not model and all(owners[id(p)] <= members and uses[id(p)] == 1 for p in block.parameters()):
            yield block


def _find_blocks_used_outside(model: nn.Module, batch: Batch, precision: Precision) -> set[nn.Module]:
    """Try which blocks have a parameter that a forward pass uses outside the block, where it is not gathered."""
    blocks = [block for block in _unpack_containers(find_blocks(model)) if block is not model]
    running: list[nn.Module] = []
    found: set[nn.Module] = set()
    owners: dict[str, nn.Module] = {}

    def leave(block: nn.Module, *_: Any) -> None:
        running.remove(block)

    def note_use(name: str) -> None:
        if owners[name] not in running:
            found.add(owners[name])

    # If training has the same error, its first step reports it with a traceback.
    with suppress(Exception), use_trial_weights(model, precision.device):
        params = {}
        for index, block in enumerate(blocks):
            block.register_forward_pre_hook(lambda block, _: running.append(block), prepend=True)
            block.register_forward_hook(leave)
            for name, param in block.named_parameters(str(index)):
                owners[name], params[name] = block, param
        restore = capture_objects(model)
        try:
            with torch.no_grad(), precision.autocast(), watch_tensors(params.items(), note_use):
                call_model(model, tree_map_only(Tensor, torch.clone, batch.inputs))
        finally:
            restore()
    return found


def _unpack_containers(blocks: Iterable[nn.Module]) -> Iterator[nn.Module]:
    """Replace the containers that are never called, and whose parameters would never be gathered, by their elements."""
    for block in blocks:
        if type(block).forward is nn.Module.forward and isinstance(block, (nn.ModuleList, nn.ModuleDict)):
            yield from _unpack_containers(block.children())
        else:
            yield block


def _find_dropped_layers(model: nn.Module) -> set[nn.Module]:
    """Return the layers that LayerDrop (Fan et al. 2020) skips at random, in the convention of transformers.

    Each rank skips other layers, so they cannot be gathered one by one.
    """
    dropped: set[nn.Module] = set()
    for module in model.modules():
        rate = getattr(module, "layerdrop", getattr(getattr(module, "config", None), "layerdrop", 0))
        if isinstance(rate, float) and rate > 0:
            dropped.update(layer for child in module.children() if isinstance(child, nn.ModuleList) for layer in child)
    if dropped:
        logger.warning("layerdrop is set, so those layers are gathered all at once. Set it to 0 to save memory")
    return dropped


@contextmanager
def _without_gradient_sync(model: FSDPModule) -> Iterator[None]:
    model.set_requires_gradient_sync(False)
    try:
        yield
    finally:
        model.set_requires_gradient_sync(True)


def _forward_with_autocast(precision: Precision, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    with precision.autocast():
        return forward(*args, **kwargs)
