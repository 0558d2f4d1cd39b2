"""The label of a file with a rank's state, and the copy of that file which an agent stores on the volume.

A survivor exits when the next group starts. If the pod must stop before that group has made a step, no process is left
that could write a checkpoint. The agent then stores the file as it is, beside the checkpoints of its training call,
with its digest in the name.

What only one rank has is kept apart from the model, in a `RankFile`. On the volume, each such state has its own file.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from disttrain_contract.paths import CALL_PREFIX
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.system.durable import sync_directory

FILES_PER_RANK = 3
"""Two for copies of shards, and then one for a `RankFile`."""
MAX_ATTEMPTS = 3
"""How many groups may load the same copy without making a newer one."""
TASK_CALL = -1
"""The `Label.call` of a `Task`, whose checkpoints have no directory for a call."""
OWN_SHARD = -1
"""The `Label.shard` of the large state that only one rank has. It stays in its pod, and is lost with that rank."""
STORED_PREFIX = "memory-"
_CHUNK_BYTES = 16 * 1024 * 1024
_LABEL = struct.Struct("=13q")
_STATE_PREFIX = "rank-state-"
_DIGEST_BYTES = 32


@dataclass(frozen=True, slots=True, order=True)
class Label:
    """What a buffer holds. A newer state has the greater label.

    Attributes:
        stage: That of the sync point.
        revision: Likewise.
        group: The ID of the process group that computed the step.
        owner: Identifies the training call.
        call: The number of its directory on the volume, or 0.
        world_size: The size of the only group that can load the shard, or 0 for any with `num_shards`.
        num_ranks: The number of ranks whose own state is in `RankFile`s, or 0 if each shard includes it.
        attempts: How many groups have started from this copy.
    """

    step: int
    stage: int = 0
    revision: int = 0
    group: int = 0
    num_shards: int = 1
    owner: int = 0
    call: int = 0
    world_size: int = 0
    num_ranks: int = 0
    shard: int = 0
    attempts: int = 0
    tensor_bytes: int = 0
    total_bytes: int = 0

    @property
    def version(self) -> Label:
        """What the labels of all shards of one state have in common."""
        return replace(self, shard=0, attempts=0, tensor_bytes=0, total_bytes=0)

    def get_state_key(self, rank: int) -> StateKey:
        """Return what identifies a rank's own state that belongs to this copy."""
        return StateKey(self.group, self.step, rank, self.stage)

    @property
    def source(self) -> str:
        """The name for `Restore.source`."""
        return "survivor" if self.num_ranks else "buddy"


class StateKey(NamedTuple):
    """Identifies what only one rank had after one step of one process group."""

    group: int
    step: int
    rank: int
    stage: int = 0

    @property
    def file_name(self) -> str:
        """The name of its file on the volume."""
        return f"{_STATE_PREFIX}{self.group}-{self.step}-{self.stage}-{self.rank}"


@dataclass(slots=True, kw_only=True)
class RankFile:
    """The small things that a rank leaves, also if another rank of its pod leaves the model.

    Attributes:
        call: See `Label`.
        states: Its own state, and that of the ranks whose buddy it is.
        author: The training call, the rank and the size of the group to which `history` applies.
        history: See `StepHistory`.
    """

    call: int = 0
    states: dict[StateKey, bytes] = field(default_factory=dict)
    author: list[int] = field(default_factory=list)
    history: dict[int, dict[str, str]] = field(default_factory=dict)

    def write(self, fd: int) -> None:
        """Replace the contents of a file. If the process dies meanwhile, the file is empty."""
        states = [[key, base64.b64encode(state).decode()] for key, state in self.states.items()]
        data = json.dumps([states, self.author, list(self.history.items())]).encode()
        os.ftruncate(fd, 0)
        os.pwrite(fd, data, _LABEL.size)
        write_label(fd, Label(0, call=self.call, total_bytes=len(data)))

    @classmethod
    def read(cls, fd: int) -> RankFile:
        """Return the contents of a file, which may be empty."""
        if (label := read_label(fd)) is None:
            return cls()
        states, author, history = json.loads(os.pread(fd, label.total_bytes, _LABEL.size))
        decoded = {StateKey(*key): base64.b64decode(state) for key, state in states}
        return cls(call=label.call, states=decoded, author=author, history=dict(history))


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
    if label is None or label.world_size or (label.shard, label.num_shards) != (0, 1) or not label.call:
        return None
    volume = _open_call(job_dir, label.call)
    name = f"{STORED_PREFIX}{label.step:08d}-{label.stage}"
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


def store_rank_file(fd: int, job_dir: Path) -> None:
    """Store the states in a `RankFile` on the volume. Raises OSError."""
    if (contents := RankFile.read(fd)).call:
        store_states(_open_call(job_dir, contents.call), contents.states)


def store_states(volume: Volume, states: Mapping[StateKey, bytes]) -> None:
    """Store the states of ranks where every pod finds them, unless a checkpoint has their step. Raises OSError."""
    saved = max(volume.steps(), default=0)
    for key, state in states.items():
        path = volume.checkpoints / key.file_name
        if key.step >= saved and not path.exists():
            draft = path.with_suffix(f".{os.urandom(8).hex()}")
            with draft.open("xb") as file:
                file.write(hashlib.sha256(state).digest() + state)
                file.flush()
                os.fsync(file.fileno())
            draft.rename(path)


def read_stored_state(directory: Path, key: StateKey) -> bytes | None:
    """Return what `store_states` has put into the directory of a call, or None if it is missing or damaged."""
    with suppress(OSError):
        data = (directory / key.file_name).read_bytes()
        if hashlib.sha256(data[_DIGEST_BYTES:]).digest() == data[:_DIGEST_BYTES]:
            return data[_DIGEST_BYTES:]
    return None


def _open_call(job_dir: Path, call: int) -> Volume:
    return Volume(job_dir, "" if call == TASK_CALL else f"{CALL_PREFIX}{call:04d}")


def take_stored_copy(volume: Volume, after_step: int, world_size: int, owner: int = 0) -> tuple[Path, int] | None:
    """Return the path and the step of the newest intact copy after `after_step`, and count an attempt to load it.

    It gets one attempt fewer than a copy in memory, because the operator ends a job after the third equal error.
    A copy of a `Task` must have this `Label.owner`. That of a script is identified by the directory of its call.
    """
    for path in sorted(volume.checkpoints.glob(f"{STORED_PREFIX}*.*"), reverse=True):
        with suppress(OSError), path.open("r+b") as file:
            label = read_label(file.fileno())
            if label is None or label.step <= after_step or label.attempts >= MAX_ATTEMPTS - 1:
                continue
            if label.call == TASK_CALL and label.owner != owner:
                continue
            keys = (label.get_state_key(rank) for rank in range(min(label.num_ranks, world_size)))
            is_complete = all(read_stored_state(volume.checkpoints, key) is not None for key in keys)
            if is_complete and path.suffix == f".{_digest_file(file.fileno(), label)}":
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
    for path in (*volume.checkpoints.glob(f"{STORED_PREFIX}*"), *volume.checkpoints.glob(f"{_STATE_PREFIX}*")):
        with suppress(OSError):
            path.unlink()
