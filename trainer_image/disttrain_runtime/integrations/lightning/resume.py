"""The state from which a call of `fit` continues, as it is stored in a snapshot and in a checkpoint."""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.integrations.lightning.data import BatchPosition, EpochStart
from disttrain_runtime.integrations.lightning.snapshot import RankSnapshot, SharedSnapshot, decode_rank_snapshot
from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.serialization.parts import identify_view
from disttrain_runtime.serialization.records import check_version
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES

CHECKPOINT_FILE = "model.ckpt"
"""The name of Lightning's file in a checkpoint."""
POINT_VERSION = 1
"""The version of a saved `ResumePoint`. Increase it with any change to its fields or to the classes in them."""
_POINT_NAME = "the position of Lightning's loops"
_SHARED_FILE = "disttrain-shared.pt"
_RANK_FILE = "disttrain-rank-{}.pt"
_MAX_INLINE_BYTES = 256
"""A weight this small is packed with its value. It may be a counter by which `on_load_checkpoint` builds the model."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The end of an optimizer step, or the end of training.

    Attributes:
        file: Lightning's checkpoint with the weights and the optimizers, or None for a snapshot.
        gradients: With manual optimization, the gradients that the step has left behind.
        supplement: See `shards.capture_supplement`.
        world_size: The size of the group that made the step.
    """

    shared: SharedSnapshot
    own: RankSnapshot
    world_size: int
    file: Path | None = None
    gradients: dict[str, Tensor]
    supplement: dict[str, Any] | None = None

    @property
    def is_end(self) -> bool:
        """Whether the loops had ended."""
        return self.own.data is None


@dataclass(frozen=True, slots=True)
class _CheckpointKeys:
    """The keys of the checkpoint that Lightning has built on one rank."""

    names: list[str]


def pack_objects(objects: Mapping[str, Any], weights: Mapping[str, Tensor]) -> dict[str, Any]:
    """Pickle objects as `torch.save` would, but return their tensors without copies, and only name the `weights`."""
    file = io.BytesIO()
    pickler = _Pickler(file, weights)
    pickler.dump(objects)
    return {"pickle": from_bytes(file.getvalue()), "tensors": pickler.tensors}


def unpack_objects(packed: Mapping[str, Any], weights: Mapping[str, Tensor]) -> dict[str, Any]:
    """Invert `pack_objects` without copies. Zeros stand for a weight that the model does not have in that shape yet."""
    objects: dict[str, Any] = _Unpickler(packed, weights).load()
    return objects


def pack_resume_point(shared: SharedSnapshot, own: bytes, gradients: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the point for a snapshot, given the result of `capture_rank` as `own`."""
    return {"version": POINT_VERSION, **pack_objects({"shared": shared, "own": own, "gradients": gradients}, {})}


def unpack_resume_point(packed: Mapping[str, Any], world_size: int) -> ResumePoint:
    """Return the point of a snapshot that `world_size` ranks took."""
    check_version(_POINT_NAME, packed, POINT_VERSION)
    objects = unpack_objects(packed, {})
    own = decode_rank_snapshot(objects["own"])
    return ResumePoint(shared=objects["shared"], own=own, world_size=world_size, gradients=objects["gradients"])


def add_rank_zero_entries(checkpoint: dict[str, Any], group: Group) -> None:
    """Add the entries that a hook has saved only on rank zero, whose file all ranks would load. Collective."""
    ranks = group.gather(_CheckpointKeys(list(map(str, checkpoint))))
    missing = {key: value for key, value in checkpoint.items() if any(str(key) not in rank.names for rank in ranks)}
    file = io.BytesIO()
    torch.save(missing, file)
    for key, value in torch.load(io.BytesIO(group.broadcast_bytes(file.getvalue())), "cpu", weights_only=False).items():
        checkpoint.setdefault(key, value)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, weights: Mapping[str, Tensor]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: list[Tensor] = []
        self._names = {identify_view(weight): name for name, weight in weights.items() if type(weight) is Tensor}
        self._names.pop(None, None)

    @override
    def persistent_id(self, obj: Any) -> Any:
        if type(obj) is not Tensor or obj.layout != torch.strided or obj.dtype not in DTYPE_NAMES or obj.requires_grad:
            return None
        if obj.nbytes > _MAX_INLINE_BYTES and (name := self._names.get(identify_view(obj))):
            return name, tuple(obj.shape), obj.dtype
        self.tensors.append(obj)
        return len(self.tensors) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, packed: Mapping[str, Any], weights: Mapping[str, Tensor]) -> None:
        super().__init__(io.BytesIO(to_bytes(packed["pickle"])))
        self._tensors = packed["tensors"]
        self._weights = weights

    @override
    def persistent_load(self, pid: Any) -> Any:
        if isinstance(pid, int):
            return self._tensors[pid]
        name, shape, dtype = pid
        weight = self._weights.get(name)
        if weight is None or weight.is_meta or (weight.shape, weight.dtype) != (shape, dtype):
            return torch.zeros(shape, dtype=dtype, device="cpu")
        return weight


def write_resume_point(
    directory: Path,
    rank: int,
    shared: SharedSnapshot,
    own: bytes,
    gradients: Mapping[str, Tensor],
    supplement: dict[str, Any] | None = None,
) -> None:
    """Write this rank's files next to Lightning's checkpoint."""
    files: dict[str, Any] = {
        _RANK_FILE.format(rank): {
            "version": POINT_VERSION,
            "snapshot": from_bytes(own),
            "gradients": gradients,
            "supplement": supplement,
        }
    }
    if rank == 0:
        files[_SHARED_FILE] = {"snapshot": shared}
    for file_name, contents in files.items():
        with (directory / file_name).open("wb") as file:
            torch.save(contents, file)


def read_resume_point(directory: Path, rank: int, world_size: int) -> ResumePoint:
    """Read a verified checkpoint that `world_size` ranks wrote. An additional rank gets the files of rank zero."""
    own = torch.load(directory / _RANK_FILE.format(rank if rank < world_size else 0), "cpu", weights_only=True)
    check_version(_POINT_NAME, own, POINT_VERSION)  # The classes in the pickles of another version may not exist.
    shared = torch.load(directory / _SHARED_FILE, map_location="cpu", weights_only=False)
    return ResumePoint(
        shared=shared["snapshot"],
        own=decode_rank_snapshot(to_bytes(own["snapshot"])),
        world_size=world_size,
        file=directory / CHECKPOINT_FILE,
        gradients=own["gradients"],
        supplement=own["supplement"],
    )


def convert_batch_index(point: ResumePoint, world_size: int, num_batches: float, accumulate: int) -> int:
    """Return the last batch of the step that ends at or just before the same sample, in an epoch of another length."""
    consumed = point.shared.batch_index + 1
    old_length = point.shared.num_batches
    if math.isfinite(old_length) and math.isfinite(num_batches):
        if consumed >= old_length:
            return int(num_batches) - 1
        consumed = int(consumed * num_batches // old_length)
    else:
        consumed = consumed * point.world_size // world_size
    return int(min(max(consumed // accumulate, 1) * accumulate, num_batches)) - 1


def has_same_steps(point: ResumePoint, num_batches: float, accumulation: int) -> bool:
    """Return whether another batch size and another accumulation give an epoch the same steps, except a partial one."""
    old = point.shared
    if old.accumulation in (0, accumulation) or not math.isfinite(old.num_batches + num_batches):
        return False
    return abs(old.num_batches / old.accumulation - num_batches / accumulation) < 1


def regroup_point(point: ResumePoint, num_batches: int, accumulation: int) -> ResumePoint:
    """Convert a point for which `has_same_steps` holds. It keeps the record of the order of the data."""
    scaled = scale_point(point, accumulation, point.shared.accumulation)
    index = min(scaled.shared.batch_index, num_batches - 1)
    if point.shared.batch_index + 1 >= point.shared.num_batches:
        index = num_batches - 1
    assert point.own.data is not None
    own = replace(point.own, data=replace(point.own.data, index=index))
    return replace(move_to_batch(scaled, index), own=own)


def scale_point(point: ResumePoint, new_batches: int, old_batches: int) -> ResumePoint:
    """Return the point for ranks that make `new_batches` in place of `old_batches`. They keep the random state."""

    def scale(batches: int) -> int:
        return batches * new_batches // old_batches

    moved = move_to_batch(point, scale(point.shared.batch_index + 1) - 1)
    total, current = moved.shared.counters[1]
    count = scale(total["ready"])  # Validations count these batches if `check_val_every_n_epoch` is None.
    total = {"ready": count, "started": count, "processed": count - 1, "completed": count - 1}
    moved.shared.counters[1] = total, current
    return replace(moved, own=replace(moved.own, rng=point.own.rng))


def move_to_batch(point: ResumePoint, index: int) -> ResumePoint:
    """Return the point for another division of the data, to which the random state and the loaders' do not apply."""
    assert point.own.data is not None
    data = BatchPosition(start=EpochStart(datamodule=point.own.data.start.datamodule), index=index)
    counters = list(point.shared.counters)
    (total, _) = point.shared.counters[1]
    counters[1] = total, {"ready": index + 1, "started": index + 1, "processed": index, "completed": index}
    shared = replace(point.shared, counters=counters, batch_index=index)
    return replace(point, shared=shared, own=replace(point.own, data=data, rng=b""))
