"""Tensors of which a rank may hold a part: torch's DTensor, to and from plain tensors and slices of a whole."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.placement_types import _StridedShard

from disttrain_runtime.checkpoint.slices import DimSplit, TensorSlice, compute_slice_bounds
from disttrain_runtime.errors import TaskError


def to_local(tensor: Tensor) -> Tensor:
    """Of a tensor that may be cut, with the same memory."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def to_local_value(value: Any) -> Any:
    """Of an optimizer's value: tensors as `to_local` gives them."""
    return to_local(value) if isinstance(value, Tensor) else value


def from_local_like(value: Any, parameter: nn.Parameter) -> Any:
    """The inverse of `to_local_value` for a parameter's moment, in memory of its own: an optimizer keeps what it is given."""
    if not isinstance(value, Tensor):
        return value
    mine = value.to(parameter.device if value.dim() else value.device, copy=True)  # Adam counts its steps on the CPU
    if not isinstance(parameter, DTensor) or value.shape != to_local(parameter).shape:
        return mine
    return DTensor.from_local(
        mine,
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )


def is_sharded(parameter: nn.Parameter, axis: str) -> bool:
    """Over the ranks of this axis of its mesh."""
    if not isinstance(parameter, DTensor):
        return False
    ways = dict(zip(parameter.device_mesh.mesh_dim_names or (), parameter.placements, strict=True))
    return axis in ways and not ways[axis].is_replicate()


def get_local_slice(tensor: DTensor) -> TensorSlice | None:
    """This rank's part and where it lies; None: an earlier rank has the same."""
    if any(way.is_replicate() and place for way, place in zip(tensor.placements, _place(tensor), strict=True)):
        return None
    offsets, sizes = _box(tensor)
    mine = tensor.to_local()
    assert mine.shape == sizes, f"torch cuts {tuple(tensor.shape)} into {tuple(mine.shape)}, not {sizes}"
    return TensorSlice(mine, offsets, tuple(tensor.shape))


def get_local_offsets(tensor: Tensor) -> tuple[int, ...]:
    """Where this rank's part of it begins; of a tensor that is not cut, at its beginning."""
    return _box(tensor)[0] if isinstance(tensor, DTensor) else (0,) * tensor.dim()


def _place(tensor: DTensor) -> Sequence[int]:
    place = tensor.device_mesh.get_coordinate()
    assert place is not None, "a rank holds parts of its own meshes only"
    return place


def _box(tensor: DTensor) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Offsets and sizes of this rank's part."""
    mesh, place = tensor.device_mesh, _place(tensor)
    # FSDP cuts what tensor parallel has left, though its axis comes first: torch calls that strided.
    ways = sorted(enumerate(tensor.placements), key=lambda found: hasattr(found[1], "split_factor"))
    cuts = [
        DimSplit(way.dim, mesh.size(axis), place[axis]) for axis, way in ways if isinstance(way, (Shard, _StridedShard))
    ]
    return compute_slice_bounds(tensor.shape, cuts)


def copy_from_full(mine: Tensor, whole: Tensor) -> None:
    """With this rank's part of a tensor that all have."""
    with torch.no_grad():
        to_local(mine).copy_(to_local(_like(whole, mine)))


def _like(whole: Tensor, parted: Tensor) -> Tensor:
    """This rank's part of a tensor that all have; nothing is sent."""
    if not isinstance(parted, DTensor):
        return whole
    there = whole.to(parted.device)
    return distribute_tensor(there, parted.device_mesh, parted.placements, src_data_rank=None)


def shard_optimizer_state(entry: Mapping[str, Any], parameter: nn.Parameter) -> dict[str, Any]:
    """Moments are cut as their parameter is."""
    cut = isinstance(parameter, DTensor)
    for name, value in entry.items():
        if cut and isinstance(value, Tensor) and value.dim() and value.shape != parameter.shape:
            raise TaskError(
                f"Task: the optimizer keeps {name!r} of another shape than its parameter's: it cannot be cut; "
                f"use one whose state is element by element (SGD, Adam, AdamW), or leave tensor and shard out"
            )
    return {
        name: _like(value, parameter) if isinstance(value, Tensor) and value.shape == parameter.shape else value
        for name, value in entry.items()
    }
