"""Conversions between DTensors, their local shards and full tensors.

FSDP and tensor parallelism turn parameters into DTensors. Synchronizers, snapshots and checkpoints work on plain local
tensors, and use these helpers to treat sharded and unsharded parameters alike. None of them communicates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from disttrain_runtime.serialization.splits import DimSplit, compute_slice_bounds
from disttrain_runtime.serialization.structure import TensorSlice
from disttrain_runtime.torch_compat.sharding import StridedShard


def to_local(tensor: Tensor) -> Tensor:
    """Return a view of the local shard of a DTensor, or a plain tensor itself."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def to_local_value(value: Any) -> Any:
    """Apply `to_local` to a tensor, and return any other value of an optimizer's state unchanged."""
    return to_local(value) if isinstance(value, Tensor) else value


def from_local_like(value: Any, parameter: nn.Parameter, *, copy: bool = True) -> Any:
    """Copy a local optimizer state value, and give it the device and placements of its parameter.

    This is the inverse of `to_local_value`. It copies by default because an optimizer keeps the tensors that it loads.
    """
    if not isinstance(value, Tensor):
        return value
    device = parameter.device if value.dim() else value.device  # Adam's step count stays on the CPU.
    local = value.to(device, copy=copy or value.untyped_storage().nbytes() > value.nbytes)
    if not isinstance(parameter, DTensor) or value.shape != to_local(parameter).shape:
        return local
    return DTensor.from_local(
        local,
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )


def is_sharded(parameter: nn.Parameter, axis: str) -> bool:
    """Return whether the parameter is sharded along the named axis of its mesh."""
    if not isinstance(parameter, DTensor):
        return False
    placements = dict(zip(parameter.device_mesh.mesh_dim_names or (), parameter.placements, strict=True))
    return axis in placements and not placements[axis].is_replicate()


def get_local_slice(tensor: DTensor) -> TensorSlice | None:
    """Return this rank's shard with its position in the full tensor, or None if a lower rank has the same shard."""
    if any(
        placement.is_replicate() and coordinate
        for placement, coordinate in zip(tensor.placements, _get_coordinate(tensor), strict=True)
    ):
        return None
    offsets, sizes = _get_bounds(tensor)
    local = tensor.to_local()
    assert local.shape == sizes, f"the shard of {tuple(tensor.shape)} has shape {tuple(local.shape)}, expected {sizes}"
    return TensorSlice(local, offsets, tuple(tensor.shape))


def get_local_offsets(tensor: Tensor) -> tuple[int, ...]:
    """Return the offsets of this rank's shard in the full tensor. They are zero for a plain tensor."""
    return _get_bounds(tensor)[0] if isinstance(tensor, DTensor) else (0,) * tensor.dim()


def allocate_like(tensor: Tensor, device: torch.device) -> Tensor:
    """Return an uninitialized tensor on `device` with the shape and the placements of another."""
    local = torch.empty_like(to_local(tensor.detach()), device=device)
    if not isinstance(tensor, DTensor):
        return local
    mesh = tensor.device_mesh
    placements = tensor.placements
    return DTensor.from_local(local, mesh, placements, run_check=False, shape=tensor.shape, stride=tensor.stride())


def select_local(full: Any, owner: Tensor) -> Tensor:
    """Return the region of a full tensor that this rank holds of `owner`. It is a view unless `full` is lazy."""
    bounds = zip(get_local_offsets(owner), to_local(owner.detach()).shape, strict=True)
    region: Tensor = full[tuple(slice(offset, offset + size) for offset, size in bounds)]
    return region


def copy_from_full(owner: Tensor, full: Tensor) -> None:
    """Overwrite this rank's part of a tensor with its region of the full values."""
    to_local(owner.detach()).copy_(select_local(full, owner))


def copy_to_full(full: Tensor, owner: Tensor) -> None:
    """Write this rank's part of a tensor into its region of the full values."""
    select_local(full, owner).copy_(to_local(owner.detach()))


def _get_coordinate(tensor: DTensor) -> Sequence[int]:
    coordinate = tensor.device_mesh.get_coordinate()
    assert coordinate is not None, "this rank is not part of the tensor's mesh"
    return coordinate


def _get_bounds(tensor: DTensor) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the offsets and sizes of this rank's shard."""
    mesh = tensor.device_mesh
    coordinate = _get_coordinate(tensor)
    # FSDP shards the result of tensor parallelism although its mesh axis comes first, so strided shards apply last.
    placements = sorted(enumerate(tensor.placements), key=lambda item: hasattr(item[1], "split_factor"))
    splits = [
        DimSplit(placement.dim, mesh.size(axis), coordinate[axis])
        for axis, placement in placements
        if isinstance(placement, (Shard, StridedShard))
    ]
    return compute_slice_bounds(tensor.shape, splits)
