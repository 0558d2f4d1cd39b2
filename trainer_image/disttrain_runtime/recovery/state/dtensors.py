"""Reads and writes the part of a `DTensor` that this rank holds, as in the state of an FSDP2 model."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.torch_compat.pytree import tree_map_only
from disttrain_runtime.torch_compat.tensors import get_shard


def is_dtensor(value: object) -> bool:
    """Return whether `value` is a `DTensor`, without importing its module."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def get_local_tensor(tensor: Any) -> Tensor:
    """Return this rank's part of a `DTensor`, or any other tensor as it is."""
    local: Tensor = get_shard(tensor) if is_dtensor(tensor) else tensor
    return local


def list_local_tensors(tensors: Iterable[Any]) -> list[Tensor]:
    """Return this rank's part of each `DTensor`, and any other value as it is."""
    values = list(tensors)
    samples = dict(zip(map(type, values), values, strict=True))
    sharded = {cls for cls, sample in samples.items() if is_dtensor(sample)}
    return [get_shard(value) if type(value) in sharded else value for value in values] if sharded else values


def describe_shard(tensor: Any) -> str:
    """Return which part of a `DTensor` this rank has. The text is equal on replicas, and empty for a whole tensor."""
    if not is_dtensor(tensor):
        return ""
    mesh = tensor.device_mesh
    splits = zip(tensor.placements, mesh.get_coordinate() or (), mesh.shape, strict=False)
    return " ".join(f"{placement}:{index}/{size}" for placement, index, size in splits if not placement.is_replicate())


def count_shards(parameters: Iterable[Any], world_size: int) -> int:
    """Return the n for which rank r holds shard r modulo n. It is `world_size` unless each shard has a replica.

    Replicas count only if they lie along the first dimension of the mesh, as with FSDP's hybrid sharding.
    """
    layouts = {(parameter.device_mesh, parameter.placements[0]) for parameter in parameters if is_dtensor(parameter)}
    counts = {
        world_size // mesh.size(0)
        if placement.is_replicate() and mesh.mesh.flatten().tolist() == list(range(world_size))
        else world_size
        for mesh, placement in layouts
    }
    return counts.pop() if len(counts) == 1 else world_size


def load_local_tensors(targets: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> None:
    """Copy each value into this rank's part of the target of that name. Raises RecoveryError if it does not fit."""
    for name, value in values.items():
        local = get_local_tensor(targets.get(name))
        if name not in targets or (local.shape, local.dtype) != (value.shape, value.dtype):
            raise RecoveryError(f"{name} has another name, shape, dtype or sharding than in the saved state")
        local.detach().copy_(value)


def clone_state(state: Any) -> Any:
    """Return a copy of state from a `StateFile`, with each tensor on the kind of device that it came from."""

    def clone(view: Tensor) -> Tensor:
        restored: Tensor = restore_layouts(view)
        return view.clone() if restored is view else restored

    return tree_map_only(Tensor, clone, state)
