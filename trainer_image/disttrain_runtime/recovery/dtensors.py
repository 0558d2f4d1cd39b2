"""Converts between the `DTensor` state of an FSDP2 model and the slices that a sharded checkpoint holds.

Each rank saves its own slices. A restore gives every rank lazy full tensors, of which it reads the slices that it has
now, so the number of ranks may change in between.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from disttrain_runtime.checkpoint.lazy import LazyTensor, read_tensors
from disttrain_runtime.checkpoint.slices import DimSplit, compute_slice_bounds
from disttrain_runtime.errors import RecoveryError, UsageError
from disttrain_runtime.serialization.structure import TensorSlice, restore_layouts
from disttrain_runtime.torch_compat.pytree import tree_map_only
from disttrain_runtime.torch_compat.tensors import get_shard


def is_dtensor(value: object) -> bool:
    """Return whether `value` is a `DTensor`, without importing its module."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def get_local_tensor(tensor: Any) -> Tensor:
    """Return this rank's part of a `DTensor`, or any other tensor as it is."""
    local: Tensor = get_shard(tensor) if is_dtensor(tensor) else tensor
    return local


def describe_shard(tensor: Any) -> str:
    """Return which part of a `DTensor` this rank has. The text is equal on replicas, and empty for a whole tensor."""
    if not is_dtensor(tensor):
        return ""
    mesh = tensor.device_mesh
    splits = zip(tensor.placements, mesh.get_coordinate() or (), mesh.shape, strict=False)
    return " ".join(f"{placement}:{index}/{size}" for placement, index, size in splits if not placement.is_replicate())


def slice_state(state: Any) -> Any:
    """Return nested state with a `TensorSlice` in place of each `DTensor`. Nothing is copied.

    Raises:
        UsageError: A tensor has a placement other than `Shard` and `Replicate`.
    """
    if is_dtensor(state):
        return TensorSlice(get_local_tensor(state), _compute_bounds(state)[0], tuple(state.shape))
    if isinstance(state, Mapping):
        return {key: slice_state(value) for key, value in state.items()}
    if _contains_dtensor(state):  # Shards are merged by key, so they would be lost inside a list.
        raise UsageError("a list or tuple in the state holds sharded tensors. Keep them in a dict instead")
    return state


def shard_state(full: Any, current: Any) -> Any:
    """Return the full state `full` with its tensors sharded like those at the same keys of `current`.

    `full` may also be this rank's result of `slice_state`. Raises RecoveryError if such a slice does not fit.
    """
    if isinstance(full, TensorSlice) or (is_dtensor(current) and isinstance(full, Tensor | LazyTensor)):
        return _shard_like(full, current)
    if isinstance(full, Mapping) and isinstance(current, Mapping):
        return {key: shard_state(value, current.get(key)) for key, value in full.items()}
    return read_tensors(full)


def shard_optimizer_state(full: Mapping[str, Any], optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's full state with each tensor sharded like its parameter. A new optimizer has no state."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def shard(value: Any, parameter: Tensor) -> Any:
        is_like_parameter = isinstance(value, Tensor | LazyTensor | TensorSlice) and value.shape == parameter.shape
        return shard_state(value, parameter if is_like_parameter else None)

    state = {
        index: {key: shard(value, parameters[index]) for key, value in values.items()}
        for index, values in full["state"].items()
    }
    return dict(read_tensors({**full, "state": state}))


def check_optimizer_state(optimizer: Optimizer, label: str) -> None:
    """Raise `UsageError` unless `shard_optimizer_state` can restore the optimizer's state."""
    for parameter, values in optimizer.state.items():
        for key, value in values.items():
            if is_dtensor(value) and (value.shape, value.placements) != (parameter.shape, parameter.placements):  # type: ignore[attr-defined]
                raise UsageError(
                    f"{label} has the state {key!r}, which is not sharded like its parameter and could not be "
                    "restored. Use an optimizer with element-wise state, such as AdamW or SGD"
                )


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
            raise RecoveryError(f"{name} is not sharded as it was before the failure")
        local.detach().copy_(value)


def clone_state(state: Any) -> Any:
    """Return a copy of state from a `ShardBuffer`, with each tensor on the kind of device that it came from."""

    def clone(view: Tensor) -> Tensor:
        restored: Tensor = restore_layouts(view)
        return view.clone() if restored is view else restored

    return tree_map_only(Tensor, clone, state)


def _contains_dtensor(state: Any) -> bool:
    items = state.values() if isinstance(state, Mapping) else state if isinstance(state, list | tuple) else ()
    return is_dtensor(state) or any(map(_contains_dtensor, items))


def _compute_bounds(tensor: Any) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and the sizes of this rank's part of a `DTensor`. This needs no process group."""
    mesh = tensor.device_mesh
    splits = []
    for dimension, placement in enumerate(tensor.placements):
        if type(placement).__name__ == "Shard":
            splits.append(DimSplit(placement.dim, mesh.size(dimension), mesh.get_coordinate()[dimension]))
        elif not placement.is_replicate():
            raise UsageError(
                f"a tensor has the placement {placement!r}, but TrainingContext can save only Shard and Replicate. To "
                "combine FSDP with tensor parallelism, use a Task with spec.strategy.parallelism"
            )
    return compute_slice_bounds(tensor.shape, splits)


def _shard_like(full: Tensor | LazyTensor | TensorSlice, like: Any) -> Any:
    if not isinstance(full, TensorSlice):
        offsets, sizes = _compute_bounds(like)
        region = full[tuple(slice(offset, offset + size) for offset, size in zip(offsets, sizes, strict=True))]
    elif is_dtensor(like) and _compute_bounds(like) == (full.offsets, tuple(full.values.shape)):
        region = full.values
    else:
        raise RecoveryError(f"a tensor of shape {list(full.shape)} is not sharded as it was before the failure")
    local = region.to(get_local_tensor(like).device, copy=True).contiguous()  # A view would keep the full tensor alive.
    dtensor = sys.modules["torch.distributed.tensor"].DTensor
    return dtensor.from_local(local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
