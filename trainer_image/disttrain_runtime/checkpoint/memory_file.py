"""The label of a file with a rank's state, and the copy of that file which an agent stores on the volume.

A survivor exits when the next group starts. If the pod must stop before that group has made a step, no process is left
that could write a checkpoint. The agent then stores the file as it is, beside the checkpoints of its training call,
with its digest in the name.
"""

from __future__ import annotations

import hashlib
import os
import struct
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from disttrain_contract.paths import CALL_PREFIX
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.system.durable import sync_directory

MAX_ATTEMPTS = 3
"""How many groups may load the same copy without making a newer one."""
STORED_PREFIX = "memory-"
_CHUNK_BYTES = 16 * 1024 * 1024
_LABEL = struct.Struct("=11q")


@dataclass(frozen=True, slots=True, order=True)
class Label:
    """What a buffer holds. A newer state has the greater label.

    Attributes:
        revision: That of the sync point, or -1 if some state of another rank is missing.
        group: The ID of the process group that computed the step.
        owner: Identifies the training call.
        call: The number of its directory on the volume, or 0.
        world_size: The size of the only group that can load the shard, or 0 if it is a whole model.
        attempts: How many groups have started from this copy.
    """

    step: int
    revision: int = 0
    group: int = 0
    num_shards: int = 1
    owner: int = 0
    call: int = 0
    world_size: int = 0
    shard: int = 0
    attempts: int = 0
    tensor_bytes: int = 0
    total_bytes: int = 0

    @property
    def version(self) -> Label:
        """What the labels of all shards of one state have in common."""
        return replace(self, shard=0, attempts=0, tensor_bytes=0, total_bytes=0)

    @property
    def source(self) -> str:
        """The name for `Restore.source`."""
        return "buddy" if self.num_shards == self.world_size else "survivor"


def read_label(fd: int) -> Label | None:
    """Return what a file holds, or None if it has no complete copy."""
    label = Label(*_LABEL.unpack(os.pread(fd, _LABEL.size, 0).ljust(_LABEL.size, b"\0")))
    return label if label.total_bytes else None


def write_label(fd: int, label: Label | None) -> None:
    """Set or erase the label of a file."""
    os.pwrite(fd, _LABEL.pack(*astuple(label)) if label else bytes(_LABEL.size), 0)


def store_copy(fd: int, job_dir: Path) -> int | None:
    """Store a whole model on the volume and return its step, unless a checkpoint or another pod has that step.

    Raises:
        OSError: The volume cannot be used.
    """
    label = read_label(fd)
    if label is None or label.world_size or not label.call:
        return None
    volume = Volume(job_dir, f"{CALL_PREFIX}{label.call:04d}")
    name = f"{STORED_PREFIX}{label.step:08d}"
    draft = volume.checkpoints / name
    if max(volume.steps(), default=0) >= label.step or any(volume.checkpoints.glob(f"{name}*")):
        return None
    try:
        file = draft.open("xb")
    except FileExistsError:
        return None
    try:
        with file:
            offset = 0
            while sent := os.sendfile(file.fileno(), fd, offset, _CHUNK_BYTES):
                offset += sent
            write_label(file.fileno(), replace(label, attempts=0))
            os.fsync(file.fileno())
        draft.rename(draft.with_suffix(f".{_digest_file(fd, label)}"))
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(volume.checkpoints)
    return label.step


def take_stored_copy(volume: Volume, after_step: int) -> tuple[Path, int] | None:
    """Return the path and the step of the newest intact copy after `after_step`, and count an attempt to load it.

    It gets one attempt fewer than a copy in memory, because the operator ends a job after the third equal error.
    """
    for path in sorted(volume.checkpoints.glob(f"{STORED_PREFIX}*.*"), reverse=True):
        with suppress(OSError), path.open("r+b") as file:
            label = read_label(file.fileno())
            is_wanted = label is not None and label.step > after_step and label.attempts < MAX_ATTEMPTS - 1
            if label is not None and is_wanted and path.suffix == f".{_digest_file(file.fileno(), label)}":
                write_label(file.fileno(), replace(label, attempts=label.attempts + 1))
                return path, label.step
    return None


def _digest_file(fd: int, label: Label) -> str:
    digest = hashlib.sha256(_LABEL.pack(*astuple(replace(label, attempts=0))))
    offset = _LABEL.size
    while chunk := os.pread(fd, _CHUNK_BYTES, offset):
        digest.update(chunk)
        offset += len(chunk)
    return digest.hexdigest()


def delete_stored_copies(volume: Volume) -> None:
    """Delete all stored copies, after a checkpoint has taken their place."""
    for path in volume.checkpoints.glob(f"{STORED_PREFIX}*"):
        with suppress(OSError):
            path.unlink()
