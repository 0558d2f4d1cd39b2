"""Finds out whether the ranks of a loop hold different parts of its model, and describes each part for an export.

```python
torch.manual_seed(rank)
model.expert = nn.Linear(512, 512)  # Each rank has its own values under the same name, so each must save them.
optimizer = AdamW(model.parameters())
for batch in loader:
    train_step(batch)
```

A script does not declare that. Stages, `DTensor`s and DDP on a subgroup show it, and so do parameters whose shapes or
initial values differ between the ranks, as with experts or hand-written tensor parallelism.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain_contract.export import remove_wrapper_names
from disttrain_contract.loop_shards import ShardIndex, ShardTensor
from disttrain_runtime.checkpoint.framework import hash_description
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.state.buffers import list_buffers
from disttrain_runtime.recovery.state.dtensors import get_local_tensor, is_dtensor
from disttrain_runtime.recovery.state.rank_state import export_weights
from disttrain_runtime.serialization.digests import compute_joint_checksum
from disttrain_runtime.serialization.splits import DimSplit, compute_slice_bounds
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects, list_master_weights, unwrap_stage

_MODULE_WRAPPERS = ("DistributedDataParallel", "DataParallel", "Float16Module")
"""The classes of torch and Megatron that keep a model in `module`. Elsewhere, that name is part of the model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition:
    """The division of the model, on which the ranks agree when they enter a loop.

    Attributes:
        model: The value for `CallIdentity.model`.
        digest: The value for `LoopEntry.partition`.
        is_sharded: Whether each rank has state of its own.
        is_replicated: Whether DDP keeps all trained parameters on all ranks. If neither is true, the weights are equal
            so far, and only training shows whether they stay so.
    """

    model: str
    digest: str
    is_sharded: bool
    is_replicated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankPartition:
    """One rank's part of the models.

    Attributes:
        model: A hash of the shapes of the parameters.
        layout: A hash of the rank's stages, its subgroups and the placements of its parameters.
        weights: A hash of the initial weights, or an empty string if DDP replicates them.
    """

    model: str
    layout: str
    weights: str
    is_split: bool
    is_replicated: bool


def find_partition(group: Group, objects: LoopObjects, weights_digest: int) -> Partition:
    """Compare the ranks' models, given the digest of this rank's `objects.parameters`. Collective."""
    parameters, external = objects.parameters, objects.external_parameters
    subgroups = [w.process_group for w in objects.ddp_wrappers if w.process_group.size() < group.world_size]
    structure = [sorted({s.stage_index for s in objects.stages}), list(map(dist.get_process_group_ranks, subgroups))]
    is_split = objects.is_sharded or any(map(is_dtensor, external)) or any(structure)
    is_replicated = not is_split and _is_synchronized(objects)
    values = [get_local_tensor(p) for p in external if not (nn.parameter.is_lazy(p) or p.is_meta)]
    own = _RankPartition(
        model=hash_description(list(map(_get_shape, parameters))),
        layout=hash_description([structure, *map(_describe_layout, [] if is_replicated else parameters + external)]),
        weights="" if is_replicated else hash_description([weights_digest, compute_joint_checksum(values)]),
        is_split=is_split,
        is_replicated=is_replicated,
    )
    ranks = group.all_gather(own)
    models = [rank.model for rank in ranks]
    are_different = len({(rank.model, rank.layout, rank.weights) for rank in ranks}) > 1
    return Partition(
        model=models[0] if len({*models}) == 1 else hash_description(models),
        digest=hash_description([rank.layout for rank in ranks]),
        is_sharded=are_different or any(rank.is_split for rank in ranks),
        is_replicated=all(rank.is_replicated for rank in ranks),
    )


def _is_synchronized(objects: LoopObjects) -> bool:
    return objects.is_collective and not any(
        parameter.requires_grad and name in wrapper.parameters_to_ignore
        for wrapper in objects.ddp_wrappers
        for name, parameter in wrapper.module.named_parameters()
    )


def _get_shape(parameter: Tensor) -> list[int] | None:
    return None if torch.nn.parameter.is_lazy(parameter) else list(getattr(parameter, "ds_shape", parameter.shape))


def _describe_layout(parameter: Any) -> object:
    if not is_dtensor(parameter):
        return _get_shape(parameter)
    mesh = parameter.device_mesh
    dimensions = [getattr(placement, "dim", None) for placement in parameter.placements]
    return _get_shape(parameter), dimensions, mesh.shape, mesh.get_coordinate()


def list_named_weights(models: Mapping[str, nn.Module], *, is_sharded: bool) -> dict[str, Tensor]:
    """Return the weights by the names that they have without wrappers, after the prefixes of `list_prefixes`."""
    weights: dict[str, Tensor] = {}
    for prefix, model in zip(list_prefixes(models), models.values(), strict=True):
        own = export_weights(model) | (list_sharded_parameters(model) if is_sharded else {})
        weights |= {prefix + name: tensor for name, tensor in _unwrap_names(model, own).items()}
    return weights


def list_named_buffers(models: Mapping[str, nn.Module]) -> dict[str, tuple[nn.Module, str]]:
    """Return the results of `list_buffers` under the names of `list_named_weights`."""
    named = zip(list_prefixes(models), models.values(), strict=True)
    return {prefix + name: each for prefix, m in named for name, each in _unwrap_names(m, list_buffers(m)).items()}


def list_prefixes(paths: Collection[str]) -> list[str]:
    """Return the start of each model's names, which is its variable if there are several models."""
    if len(paths) == 1:
        return [""]
    short = [f"{_unwrap_path(path)}." for path in paths]
    is_ambiguous = any(second.startswith(first) for first, second in pairwise(sorted(short)))
    return [f"{path}." for path in paths] if is_ambiguous else short


def _unwrap_path(path: str) -> str:
    return re.sub(r"(\.(_forward_|_original_)?module)+$", "", remove_wrapper_names(path))


def _unwrap_names(model: nn.Module, tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the wrappers from the names of a model's tensors."""
    members = list_model_members(model)
    classes = {
        cls for cls in set(map(type, members.modules)) if any(b.__name__ in _MODULE_WRAPPERS for b in cls.__mro__)
    }
    named = zip(members.module_names, members.modules, strict=True)
    prefixes = [f"{path}.module.".lstrip(".") for path, module in named if type(module) in classes]
    return dict(zip(_remove_wrappers(tuple(tensors), tuple(prefixes)), tensors.values(), strict=True))


@lru_cache(maxsize=16)
def _remove_wrappers(names: tuple[str, ...], prefixes: tuple[str, ...]) -> list[str]:
    dotted = [name.replace(":", ".").lstrip(".") for name in names]
    renamed = []
    for name in dotted:
        for prefix in reversed(prefixes):  # Inner wrappers come first.
            if name.startswith(prefix):
                name = prefix.removesuffix("module.") + name.removeprefix(prefix)
        renamed.append(remove_wrapper_names(name))
    # A wrapper may have a tensor of its own with the name of one inside it.
    return renamed if len(set(renamed)) == len(set(dotted)) else dotted


def describe_shard(objects: LoopObjects) -> bytes:
    """Return the `ShardIndex` of this rank's `list_named_weights`. This does not communicate."""
    if any(each.has_master_weights for each in objects.engines):
        return ShardIndex(obstacle="they hold the flat weights of DeepSpeed").encode()
    members = [(path, *item) for path, model in objects.models.items() for item in _list_members(model).items()]
    prefixes = dict(zip(objects.models, list_prefixes(objects.models), strict=True))
    live = {prefixes[path] + name: tensor for path, name, tensor in members}
    keys = {id(tensor): key for key, tensor in live.items()}
    stages = {stage.stage_index: _list_members(unwrap_stage(stage)) for stage in objects.stages}
    if len({(stage.stage_index, id(unwrap_stage(stage))) for stage in objects.stages}) > len(stages):
        return ShardIndex(obstacle="the loop has several pipelines").encode()
    rest, used = live, set(keys)
    staged = _add_buffers(objects, {id(tensor) for own in stages.values() for tensor in own.values()})
    if stages:
        rest = {key: live[key] for identity, key in keys.items() if identity not in staged}
        used = staged | _add_buffers(objects, _find_updated_ids(objects))
    external = objects.external_parameters
    if len(list_master_weights(objects.parameters, external)) < len(external):
        return ShardIndex(obstacle="the loop trains parameters that belong to no module").encode()
    tensors = []
    for stage, own in [*stages.items(), (None, rest)]:
        for name, tensor in own.items():
            if id(tensor) not in keys or (offsets := _find_offsets(tensor)) is None:
                return ShardIndex(obstacle=f"{name} is stored in a layout that cannot be joined").encode()
            tensors.append(
                ShardTensor(
                    key=keys[id(tensor)],
                    name=name,
                    stage=stage,
                    dtype=str(tensor.dtype).removeprefix("torch."),
                    shape=tuple(tensor.shape),
                    offsets=offsets,
                    is_buffer=not isinstance(tensor, nn.Parameter),
                    is_idle=id(tensor) not in used,
                )
            )
    # Another rank may have another number of models, and so keys with or without their names.
    staged_keys = tuple(
        key
        for path, name, t in members
        if id(t) in staged
        for key in (name, (prefixes[path] or f"{_unwrap_path(path)}.") + name)
    )
    return ShardIndex(tensors=tuple(tensors), staged_keys=staged_keys).encode()


def _add_buffers(objects: LoopObjects, ids: set[int]) -> set[int]:
    """Return these IDs of parameters, and the IDs of the buffers in the same layers."""
    layers = (layer for model in objects.models.values() for layer in model.modules())
    owners = (layer for layer in layers if not ids.isdisjoint(map(id, layer.parameters(recurse=False))))
    return ids | {id(buffer) for layer in owners for buffer in layer.buffers(recurse=False)}


def _find_updated_ids(objects: LoopObjects) -> set[int]:
    """Return the IDs of the parameters that may have been updated. An optimizer may have been given the whole model."""
    ids: set[int] = set()
    for optimizer in objects.optimizers:
        for group in optimizer.param_groups:
            ids.update(map(id, [p for p in group["params"] if optimizer.state.get(p)] or group["params"]))
    return ids


def _list_members(model: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and the persistent buffers themselves, not views of them."""
    saved = {name.replace(":", ".").lstrip(".") for name in export_weights(model)}
    buffers = {name: buffer for name, buffer in model.named_buffers(remove_duplicate=False) if name in saved}
    return _unwrap_names(model, list_sharded_parameters(model) | buffers)


def _find_offsets(tensor: Any) -> tuple[int, ...] | None:
    """Return where this rank's part of a tensor starts, or None unless it is one block of the values."""
    if not is_dtensor(tensor) or (coordinate := tensor.device_mesh.get_coordinate()) is None:
        return (0,) * len(tensor.shape)
    splits: list[DimSplit] = []
    axes = zip(tensor.placements, tensor.device_mesh.shape, coordinate, strict=True)
    # FSDP shards the result of tensor parallelism although its axis comes first, so strided shards apply last.
    for placement, size, index in sorted(axes, key=lambda axis: getattr(axis[0], "split_factor", 0)):
        if placement.is_replicate():
            continue
        if (dimension := getattr(placement, "dim", None)) is None:
            return None
        earlier = prod(split.ranks for split in splits if split.dimension == dimension)
        if getattr(placement, "split_factor", earlier) != earlier:
            return None
        splits.append(DimSplit(dimension, size, index))
    offsets, sizes = compute_slice_bounds(tensor.shape, splits)
    local = get_local_tensor(tensor)
    return offsets if sizes == tuple(local.shape) or prod(sizes) == local.numel() == 0 else None
