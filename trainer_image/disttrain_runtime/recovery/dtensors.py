"""Converts between the `DTensor` state of an FSDP2 model and the slices that a sharded checkpoint holds.

Each rank saves its own slices. A restore gives every rank lazy full tensors, of which it reads the slices that it has
now, so the number of ranks may change in between.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from disttrain_runtime.checkpoint.lazy import LazyTensor, read_tensors
from disttrain_runtime.checkpoint.slices import DimSplit, compute_slice_bounds
from disttrain_runtime.errors import UsageError
from disttrain_runtime.serialization.structure import TensorSlice


def is_dtensor(value: object) -> bool:
    """Return whether `value` is a `DTensor`, without importing its module."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def get_local_tensor(tensor: Any) -> Tensor:
    """Return this rank's part of a `DTensor`, or any other tensor as it is."""
    local: Tensor = tensor._local_tensor if is_dtensor(tensor) else tensor
    return local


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
    """Return the full state `full` with its tensors sharded like those at the same keys of `current`."""
    if is_dtensor(current) and isinstance(full, Tensor | LazyTensor):
        return _shard_like(full, current)
    if isinstance(full, Mapping) and isinstance(current, Mapping):
        return {key: shard_state(value, current.get(key)) for key, value in full.items()}
    return read_tensors(full)


def shard_optimizer_state(full: Mapping[str, Any], optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's full state with each tensor sharded like its parameter. A new optimizer has no state."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def shard(value: Any, parameter: Tensor) -> Any:
        is_like_parameter = isinstance(value, Tensor | LazyTensor) and value.shape == parameter.shape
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


def _contains_dtensor(state: Any) -> bool:
    items = state.values() if isinstance(state, Mapping) else state if isinstance(state, list | tuple) else ()
    return is_dtensor(state) or any(map(_contains_dtensor, items))


def _compute_bounds(tensor: Any) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and the sizes of this rank's part of a `DTensor`."""
    mesh, splits = tensor.device_mesh, []
    for dimension, placement in enumerate(tensor.placements):
        if type(placement).__name__ == "Shard":
            splits.append(DimSplit(placement.dim, mesh.size(dimension), mesh.get_local_rank(dimension)))
        elif not placement.is_replicate():
            raise UsageError(
                f"a tensor has the placement {placement!r}, but TrainingContext can save only Shard and Replicate. To "
                "combine FSDP with tensor parallelism, use a Task with spec.strategy.parallelism"
            )
    return compute_slice_bounds(tensor.shape, splits)


def _shard_like(full: Tensor | LazyTensor, like: Any) -> Any:
    offsets, sizes = _compute_bounds(like)
    region = full[tuple(slice(offset, offset + size) for offset, size in zip(offsets, sizes, strict=True))]
    local = region.to(get_local_tensor(like).device, copy=True).contiguous()  # A view would keep the full tensor alive.
    dtensor = sys.modules["torch.distributed.tensor"].DTensor
    return dtensor.from_local(local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
