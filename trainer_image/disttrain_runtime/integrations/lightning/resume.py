"""The state from which a call of `fit` continues, as it is left in memory and stored in a checkpoint."""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.integrations.lightning.data import BatchPosition, EpochStart
from disttrain_runtime.integrations.lightning.snapshot import RankSnapshot, SharedSnapshot, decode_rank_snapshot
from disttrain_runtime.recovery.client import MemoryState
from disttrain_runtime.recovery.rank_state import from_bytes, to_bytes
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES

CHECKPOINT_FILE = "model.ckpt"
"""The name of Lightning's file in a checkpoint, unless the script saved it under a name of its own."""
_SHARED_FILE = "disttrain-shared.pt"
_RANK_FILE = "disttrain-rank-{}.pt"


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumePoint:
    """The end of an optimizer step, or the end of training.

    Attributes:
        rank_bytes: The encoded form of `own`.
        file: Lightning's checkpoint with the weights and the optimizers, or None if it is in `memory`.
        memory: The result of `pack_objects`, with the entries "checkpoint" and "weights".
        gradients: With manual optimization, the gradients that the step has left behind.
        world_size: The size of the group that made the step.
    """

    shared: SharedSnapshot
    own: RankSnapshot
    rank_bytes: bytes
    world_size: int
    file: Path | None = None
    memory: Mapping[str, Any] | None = None
    gradients: Mapping[str, Tensor] = field(default_factory=dict)

    @property
    def is_end(self) -> bool:
        """Whether the loops had ended."""
        return self.own.data is None


def pack_objects(**objects: Any) -> dict[str, Any]:
    """Pickle objects as `torch.save` would, but return their tensors separately and without copying them."""
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(objects)
    return {"pickle": from_bytes(file.getvalue()), "tensors": pickler.tensors}


def unpack_objects(packed: Mapping[str, Any]) -> dict[str, Any]:
    """Invert `pack_objects`. The result shares its tensors with `packed`."""
    objects: dict[str, Any] = _Unpickler(packed).load()
    return objects


def unpack_resume_point(loaded: MemoryState) -> ResumePoint:
    """Return the point of the state that a survivor has left."""
    objects = unpack_objects(loaded.state)
    return ResumePoint(
        shared=objects["shared"],
        own=decode_rank_snapshot(loaded.local),
        rank_bytes=loaded.local,
        world_size=loaded.world_size,
        memory=loaded.state,
        gradients=objects["gradients"],
    )


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.tensors: list[Tensor] = []

    @override
    def persistent_id(self, obj: Any) -> int | None:
        if type(obj) is not Tensor or obj.layout != torch.strided or obj.dtype not in DTYPE_NAMES or obj.requires_grad:
            return None
        self.tensors.append(obj)
        return len(self.tensors) - 1


class _Unpickler(pickle.Unpickler):
    def __init__(self, packed: Mapping[str, Any]) -> None:
        super().__init__(io.BytesIO(to_bytes(packed["pickle"])))
        self._tensors = packed["tensors"]

    @override
    def persistent_load(self, pid: Any) -> Any:
        return self._tensors[pid]


def write_snapshots(
    directory: Path, rank: int, name: str, shared: SharedSnapshot, own: bytes, gradients: Mapping[str, Tensor]
) -> None:
    """Write this rank's files next to Lightning's checkpoint, which has the name `name`."""
    files: dict[str, Any] = {_RANK_FILE.format(rank): {"snapshot": from_bytes(own), "gradients": gradients}}
    if rank == 0:
        files[_SHARED_FILE] = {"checkpoint": name, "snapshot": shared}
    for file_name, contents in files.items():
        with (directory / file_name).open("wb") as file:
            torch.save(contents, file)


def read_resume_point(directory: Path, rank: int, world_size: int) -> ResumePoint:
    """Read a verified checkpoint that `world_size` ranks wrote. An additional rank gets the files of rank zero."""
    shared = torch.load(directory / _SHARED_FILE, map_location="cpu", weights_only=False)
    own = torch.load(directory / _RANK_FILE.format(rank if rank < world_size else 0), "cpu", weights_only=True)
    rank_bytes = to_bytes(own["snapshot"])
    return ResumePoint(
        shared=shared["snapshot"],
        own=decode_rank_snapshot(rank_bytes),
        rank_bytes=rank_bytes,
        world_size=world_size,
        file=directory / shared["checkpoint"],
        gradients=own["gradients"],
    )


def find_lightning_file(directory: Path) -> Path:
    """Return Lightning's own checkpoint in a verified one."""
    name: str = torch.load(directory / _SHARED_FILE, map_location="cpu", weights_only=False)["checkpoint"]
    return directory / name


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


def move_to_batch(point: ResumePoint, index: int) -> ResumePoint:
    """Return the point for another division of the data, to which the random state and the loaders' do not apply."""
    assert point.own.data is not None
    data = BatchPosition(start=EpochStart(datamodule=point.own.data.start.datamodule), index=index)
    counters = list(point.shared.counters)
    (total, _) = point.shared.counters[1]
    counters[1] = total, {"ready": index + 1, "started": index + 1, "processed": index, "completed": index}
    shared = replace(point.shared, counters=counters, batch_index=index)
    return replace(point, shared=shared, own=replace(point.own, data=data, rng=b""))
