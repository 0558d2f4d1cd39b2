"""Layers are cut in two directions and several ranks compute each together: torch's tensor parallel, on DTensor.

Shoeybi et al. 2019, "Megatron-LM": a `column` layer has a part of its outputs on each rank and needs nothing to be sent; a `row` layer takes
such parts as its inputs, and its outputs are the sum over the ranks: one all-reduce forward and one backward for each pair.
Bytes a rank sends each step, T ranks, activations of a bytes behind a pair: 2 (T - 1) / T × 2 a for each pair (a for the first, if nobody wants
the gradient of its inputs), and with D replicas 2 (D - 1) / D × its parameters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.parallel.style import ParallelStyle
from typing_extensions import override

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DATA, TENSOR, Mesh
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing, find_blocks, get_layer_chain
from disttrain_runtime.strategies.parallel.sequence import (
    COLUMN,
    ROW,
    apply_sequence_parallel,
    check_divisible,
    check_untied,
    reduce_partial_gradients,
)
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.replica import lasting
from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.trainer.data import Batch

_BETWEEN = (nn.ReLU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid, nn.Dropout)
"""Element by element: they do not mind that they see a part of the features."""


class TensorParallel(ShardedStrategy):
    """Tensor × data."""

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self._mesh = Mesh(group, 1, self.config.parallelism.tensor)

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        spot = self._mesh.spot
        return DataParallelInfo(spot.replica, spot.replicas, spot.replica, owns_loss=spot.shard == 0)

    @property
    @override
    def num_shards(self) -> int:
        return self.config.parallelism.tensor

    @override
    def part(self, model: nn.Module) -> nn.Module:
        cut_model(model, self.task.tensor_plan, self._mesh.axis(TENSOR), sequence=self.config.parallelism.sequence)
        _move_whole(model, self.device)
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(find_blocks(model))
        return model

    @override
    def twins(self) -> dist.ProcessGroup:
        return self._mesh.ranks(DATA)

    @override
    def cut_axes(self) -> Mapping[str, dist.ProcessGroup]:
        return {TENSOR: self._mesh.ranks(TENSOR)}

    @override
    def step(self, batch: Batch) -> Tensor:
        self.optimizer.zero_grad(set_to_none=True)
        loss = self.backward(batch, self.weight(batch, 1))
        if self.config.parallelism.sequence:
            reduce_partial_gradients(self.model.parameters(), self._mesh.ranks(TENSOR))
        self.over_replicas()
        self.update()
        return loss

    @override
    def evaluation_model(self) -> nn.Module:
        """Ranks that share layers see the same samples. Buffers are each rank's own; rank 0's count."""
        self.group.broadcast_tensors(lasting(self.model))
        return self.model


def cut_model(model: nn.Module, plan: Mapping[str, str], mesh: DeviceMesh, *, sequence: bool) -> None:
    """In place, as the task says."""
    found = plan_of(model, plan)
    if sequence:
        apply_sequence_parallel(get_layer_chain(model), found, mesh)
    else:
        cut_layers(model, found, mesh)


def _move_whole(model: nn.Module, device: torch.device) -> None:
    """Layers that were not cut; those that were are there already. `model.to` would swap them for others, without the hooks of their gradients,
    and before the cut all of the model might not fit."""
    for layer in model.modules():
        if not any(isinstance(p, DTensor) for p in layer.parameters(recurse=False)):
            layer._apply(lambda value: value.to(device), recurse=False)  # type: ignore[no-untyped-call]


def plan_of(model: nn.Module, given: Mapping[str, str]) -> dict[str, str]:
    """How each linear layer is cut: as the task says, else every pair in an nn.Sequential with only activations between.

    Raises TaskError when nothing would be cut.
    """
    if not given:
        plan = dict(_pairs(model))
        if not plan:
            raise TaskError(
                "Task: tensor parallelism finds no pair of nn.Linear in an nn.Sequential to cut: say it with "
                "tensor_plan={'blocks.*.up': 'column', 'blocks.*.down': 'row'}"
            )
        return plan
    names = [name for name, module in model.named_modules() if isinstance(module, (nn.Linear, nn.Embedding))]
    plan = {}
    for pattern, way in given.items():
        found = [name for name in names if fnmatchcase(name, pattern)]
        if not found:
            raise TaskError(f"Task: tensor_plan names {pattern!r}, but no nn.Linear or nn.Embedding is called so")
        plan |= dict.fromkeys(found, way)
    return plan


def begins_of(model: nn.Module, given: Mapping[str, str], chain: Sequence[str]) -> list[int]:
    """Where a stage of these modules, which feed each other, may begin: not between a `column` layer and its `row` layer, as what goes from
    one to the other is cut."""
    plan = plan_of(model, given)
    parts = {n: w for n, w in plan.items() if w == COLUMN or not isinstance(model.get_submodule(n), nn.Embedding)}
    found, is_open = [], False
    for number, module in enumerate(chain):
        if not is_open:
            found.append(number)
        ways = {way for name, way in parts.items() if _within(name, [module])}
        is_open = (is_open or ways == {COLUMN}) and ROW not in ways
    return found


def _within(name: str, modules: Sequence[str]) -> bool:
    return any(not module or name == module or name.startswith(f"{module}.") for module in modules)


def cut_layers(model: nn.Module, plan: Mapping[str, str], mesh: DeviceMesh, inside: Sequence[str] = ("",)) -> None:
    """In place; only layers whose name begins with one of `inside`. All ranks have equal values, so nothing is sent."""
    styles: dict[str, ParallelStyle] = {}
    for name, way in plan.items():
        if not _within(name, inside):
            continue
        check_divisible(name, layer := model.get_submodule(name), way, mesh.size())
        check_untied(model, name, layer)
        if way == COLUMN:
            styles[name] = ColwiseParallel()
        else:  # an embedding that is cut by words gets all of them
            styles[name] = RowwiseParallel(input_layouts=Replicate() if isinstance(layer, nn.Embedding) else Shard(-1))
    parallelize_module(model, mesh, styles, src_data_rank=None)
    for layer in map(model.get_submodule, styles):
        if isinstance(layer, nn.Embedding) and layer.weight.requires_grad:
            layer.weight.register_post_accumulate_grad_hook(_cut_gradient)  # type: ignore[no-untyped-call]


def _cut_gradient(parameter: Tensor) -> None:
    """torch gives each rank the gradient of all words, also of those that others have."""
    gradient = parameter.grad
    if isinstance(parameter, DTensor) and isinstance(gradient, DTensor) and gradient.placements != parameter.placements:
        parameter.grad = gradient.redistribute(placements=parameter.placements)


def _pairs(model: nn.Module) -> Iterable[tuple[str, str]]:
    for name, module in model.named_modules():
        if not isinstance(module, nn.Sequential):
            continue
        first: str | None = None
        for key, child in module.named_children():
            own = f"{name}.{key}" if name else key
            if isinstance(child, nn.Linear):
                if first is not None:
                    yield from ((first, COLUMN), (own, ROW))
                first = own if first is None else None
            elif not isinstance(child, _BETWEEN):
                first = None
