"""The label of a file that holds one part of a snapshot. The agent reads it too, so this module does not import torch.

Each rank has a part of its own, whose number is that rank. The tensors that are equal on all replicas of a shard are
in shared parts instead, which have negative numbers. A pod's replicas divide them into slices.
"""

from __future__ import annotations

import os
import struct
import zlib
from dataclasses import astuple, dataclass, replace

PART_FILES_PER_RANK = 12
"""A rank holds up to four parts in two generations, and the parts of its earlier number after a resize."""
FILES_PER_RANK = PART_FILES_PER_RANK + 1
"""The last file has the rank's `StepHistory`, and never a label."""
TASK_CALL = -1
"""The `Label.call` of a `Task`, whose checkpoints have no directory for a call."""
_LABEL = struct.Struct("=14q")


@dataclass(frozen=True, slots=True, order=True, kw_only=True)
class Label:
    """The description of a file's contents. A newer snapshot has the greater label.

    Attributes:
        incarnation: The incarnation of the ranks that took the snapshot.
        sequence: The number of snapshots that those processes had taken before.
        step: The number of completed steps.
        group: A random number that identifies their process group.
        owner: Identifies the training call.
        call: The number of its directory on the volume, or 0.
        stage: The result of `identify_stage` for the folder that has this directory.
        world_size: The size of the group.
        num_shards: Rank r holds shard r modulo this number.
        num_slices: The number of shared parts of each shard.
        can_resize: Whether a group of another size can load it, if it has as many shards.
    """

    incarnation: int = 0
    sequence: int = 0
    step: int = 0
    group: int = 0
    owner: int = 0
    call: int = 0
    stage: int = 0
    world_size: int = 1
    num_shards: int = 1
    num_slices: int = 0
    can_resize: int = 0
    part: int = 0
    tensor_bytes: int = 0
    total_bytes: int = 0

    @property
    def version(self) -> Label:
        """The fields that the labels of all parts of one snapshot have in common."""
        return replace(self, part=0, tensor_bytes=0, total_bytes=0)

    def fits(self, world_size: int, num_shards: int) -> bool:
        """Return whether a group can load the snapshot. `num_shards` counts only if the size has changed."""
        return self.world_size == world_size or (bool(self.can_resize) and self.num_shards == num_shards)

    def list_shared_parts(self, rank: int) -> list[int]:
        """Return the slices of a rank's shard."""
        return [-1 - rank % self.num_shards * self.num_slices - index for index in range(self.num_slices)]

    def list_parts(self, rank: int) -> list[int]:
        """Return the parts that a rank loads, with its own first. A further rank takes the own part of a replica."""
        return [rank % self.world_size, *self.list_shared_parts(rank)]

    def list_all_parts(self, world_size: int) -> set[int]:
        """Return the parts that a group of this size needs."""
        return set(range(-self.num_shards * self.num_slices, min(world_size, self.world_size)))

    def encode(self) -> bytes:
        """Return the label as `LABEL_BYTES` bytes."""
        return _LABEL.pack(*astuple(self))

    @classmethod
    def decode(cls, data: bytes) -> Label:
        """Invert `encode`."""
        return cls(**dict(zip(cls.__slots__, _LABEL.unpack(data), strict=True)))


LABEL_BYTES = _LABEL.size
NO_ROOM = Label(incarnation=-1)
"""An agent leaves this in place of a snapshot that it had to drop, so that its ranks do not fetch it again."""


def identify_stage(stage: str) -> int:
    """Return a number for the stage of a command with several launchers, or 0 for an empty name."""
    return zlib.crc32(stage.encode())


def read_label(fd: int) -> Label | None:
    """Return a file's label, or None if it has no complete part."""
    data = os.pread(fd, LABEL_BYTES, 0)
    return Label.decode(data) if any(data) else None


def write_label(fd: int, label: Label | None) -> None:
    """Set or erase the label of a file."""
    os.pwrite(fd, label.encode() if label else bytes(LABEL_BYTES), 0)
