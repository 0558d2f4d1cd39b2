"""The tensor-parallel plan: several ranks compute each linear layer together, using torch's DTensor.

Layers are split in pairs, as in Shoeybi et al. 2019, "Megatron-LM". A `column` layer produces a slice of its outputs on
each rank without communication. The following `row` layer takes these slices as inputs, and its output is the sum over
the ranks. Each pair thus costs one all-reduce in the forward pass and one in the backward pass.

With T ranks and a bytes of activations after a pair, each rank sends 2 (T - 1) / T × 2 a bytes per pair and step (half
of that for the first pair if its input needs no gradient). All-reduce over D replicas adds 2 (D - 1) / D times the
rank's parameters. The FSDP and pipeline plans use the functions in this module too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase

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
from disttrain_runtime.strategies.parallel.plan import DataParallelInfo, ShardedPlan
from disttrain_runtime.strategies.parallel.sequence import (
    COLUMN,
    ROW,
    apply_sequence_parallel,
    check_divisible,
    check_untied,
    reduce_partial_gradients,
)
from disttrain_runtime.strategies.parallel.shard import ModelShard

_ELEMENTWISE_LAYERS = (nn.ReLU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid, nn.Dropout)
"""Layers that work on a slice of the features, and so may stand between the two layers of a pair."""


class TensorParallel(ShardedPlan):
    """Implements tensor parallelism without FSDP or a pipeline. The remaining ranks form replicas."""

    @property
    @override
    def reduces_gradients(self) -> bool:
        return False

    @property
    @override
    def num_averaged_ranks(self) -> int:
        return 1

    @property
    @override
    def num_shards(self) -> int:
        return self.config.parallelism.tensor

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        position = self._mesh.coordinate
        return DataParallelInfo(position.dp_rank, position.dp_size, position.dp_rank, owns_loss=position.tp_rank == 0)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self._mesh = Mesh(group, num_stages=1, tp_size=self.config.parallelism.tensor)

    @override
    def _shard_model(self, model: nn.Module) -> ModelShard:
        tp_mesh = self._mesh.submesh(TENSOR)
        apply_tensor_parallel(model, self.task.tensor_plan, tp_mesh, sequence=self.config.parallelism.sequence)
        self.materialize(model.modules())
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(find_blocks(model))
        groups = {TENSOR: self._mesh.get_group(TENSOR)}
        return self._make_shard(model, replica_group=self._mesh.get_group(DATA), shard_groups=groups)

    @override
    def finish_backward(self) -> None:
        if self.config.parallelism.sequence:
            reduce_partial_gradients(self.model.parameters(), self._mesh.get_group(TENSOR))


def apply_tensor_parallel(model: nn.Module, patterns: Mapping[str, str], mesh: DeviceMesh, *, sequence: bool) -> None:
    """Shard a model's layers in place, as `Task.tensor_plan` specifies, with or without sequence parallelism."""
    styles = resolve_tensor_plan(model, patterns)
    if sequence:
        apply_sequence_parallel(get_layer_chain(model), styles, mesh)
    else:
        shard_layers(model, styles, mesh)


def resolve_tensor_plan(model: nn.Module, patterns: Mapping[str, str]) -> dict[str, str]:
    """Return "column" or "row" for each layer that is to be sharded, by name.

    Args:
        model: The unsharded model.
        patterns: `Task.tensor_plan`, whose keys are glob patterns. If it is empty, every pair of linear layers in an
            `nn.Sequential` with only element-wise layers between them is used.

    Raises:
        TaskError: A pattern matches no layer, or no layer would be sharded.
    """
    if not patterns:
        styles = dict(_find_linear_pairs(model))
        if not styles:
            raise TaskError(
                "Task: tensor parallelism found no pair of nn.Linear layers in an nn.Sequential. Name the layers, for "
                "example with tensor_plan={'blocks.*.up': 'column', 'blocks.*.down': 'row'}"
            )
        return styles
    names = [name for name, module in model.named_modules() if isinstance(module, (nn.Linear, nn.Embedding))]
    styles = {}
    for pattern, style in patterns.items():
        matches = [name for name in names if fnmatchcase(name, pattern)]
        if not matches:
            raise TaskError(f"Task: the tensor_plan pattern {pattern!r} matches no nn.Linear or nn.Embedding")
        styles |= dict.fromkeys(matches, style)
    return styles


def find_stage_starts(model: nn.Module, patterns: Mapping[str, str], chain: Sequence[str]) -> list[int]:
    """Return the positions in a chain of modules at which a pipeline stage may begin.

    A stage may not begin between a column layer and its row layer, because the activations there are sharded.
    """
    paired = {
        name: style
        for name, style in resolve_tensor_plan(model, patterns).items()
        if style == COLUMN or not isinstance(model.get_submodule(name), nn.Embedding)
    }
    starts, is_inside_pair = [], False
    for position, module in enumerate(chain):
        if not is_inside_pair:
            starts.append(position)
        styles = {style for name, style in paired.items() if _is_within(name, [module])}
        is_inside_pair = (is_inside_pair or styles == {COLUMN}) and ROW not in styles
    return starts


def shard_layers(model: nn.Module, styles: Mapping[str, str], mesh: DeviceMesh, within: Sequence[str] = ("",)) -> None:
    """Shard layers in place. Nothing is sent, because all ranks start with the same values.

    Args:
        model: The unsharded model.
        styles: The result of `resolve_tensor_plan`.
        mesh: The tensor-parallel ranks.
        within: Only layers inside these modules are sharded.
    """
    torch_styles: dict[str, ParallelStyle] = {}
    for name, style in styles.items():
        if not _is_within(name, within):
            continue
        layer = model.get_submodule(name)
        check_divisible(name, layer, style, mesh.size())
        check_untied(model, name, layer)
        if style == COLUMN:
            torch_styles[name] = ColwiseParallel()
        else:  # An embedding that is sharded by vocabulary needs all the token IDs.
            input_layout = Replicate() if isinstance(layer, nn.Embedding) else Shard(-1)
            torch_styles[name] = RowwiseParallel(input_layouts=input_layout)
    parallelize_module(model, mesh, torch_styles, src_data_rank=None)
    for layer in map(model.get_submodule, torch_styles):
        if isinstance(layer, nn.Embedding) and layer.weight.requires_grad:
            layer.weight.register_post_accumulate_grad_hook(_shard_embedding_gradient)  # type: ignore[no-untyped-call]


def _shard_embedding_gradient(param: Tensor) -> None:
    """Keep only this rank's rows of the gradient. Torch computes those of the whole vocabulary on every rank."""
    gradient = param.grad
    if isinstance(param, DTensor) and isinstance(gradient, DTensor) and gradient.placements != param.placements:
        param.grad = gradient.redistribute(placements=param.placements)


def _is_within(name: str, modules: Sequence[str]) -> bool:
    return any(not module or name == module or name.startswith(f"{module}.") for module in modules)


def _find_linear_pairs(model: nn.Module) -> Iterable[tuple[str, str]]:
    for path, module in model.named_modules():
        if not isinstance(module, nn.Sequential):
            continue
        first: str | None = None
        for key, child in module.named_children():
            name = f"{path}.{key}" if path else key
            if isinstance(child, nn.Linear):
                if first is not None:
                    yield from ((first, COLUMN), (name, ROW))
                first = name if first is None else None
            elif not isinstance(child, _ELEMENTWISE_LAYERS):
                first = None
