"""A checkpoint that several ranks write, each its own part, into one folder.

A part is there when its note is: a manifest of this part alone, or why it was not written. Once all notes are there anybody who
holds the fence can make one checkpoint of them, also a rank that knows nothing of the save. So a rank that ends in between
costs nothing if its part was written.
"""

from __future__ import annotations

import errno
import json
import re
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from disttrain_contract.messages import CheckpointProblem
from disttrain_runtime.checkpoint.durable import replace_file, write_file
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    CheckpointMetadata,
    FileEntry,
    Manifest,
    RejectedError,
    UnreadableError,
    decode,
    encode,
)
from disttrain_runtime.checkpoint.snapshot import STRUCTURE, Snapshot
from disttrain_runtime.checkpoint.volume import CheckpointReader

_NAME = re.compile(r".*-[0-9a-f]{16}-of-(\d{1,6})")


class PartError(Exception):
    """A part of a checkpoint is not there. Has the reason and the message of a checkpoint problem."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class ShardedTarget:
    """What a rank must know of a checkpoint that others write, too."""

    name: str
    """Of the folder: see `make_draft_name`."""
    part: int | None = None
    """This rank's. None: this is the request to commit."""


@dataclass(slots=True)
class ShardedSave:
    """As it was when it was due."""

    name: str
    metadata: CheckpointMetadata
    began: float
    missed: bool = False
    """It was said that it does not come to its end."""

    def check_timeout(self, patience: float) -> list[CheckpointProblem]:
        """A part that does not come to the disk, be it that of another rank: only its node's way there may hang. Said once."""
        if self.missed or time.monotonic() - self.began < patience:
            return []
        self.missed = True
        message = f"a rank's part has not come to the volume for {patience:.0f} s: from its node the volume hangs, or is too slow for this state"
        return [CheckpointProblem(step=self.metadata.step, reason="IOError", message=message)]


def make_draft_name(step: int, number: int, parts: int) -> str:
    """New for each save by its number, which has 64 bits; says how many parts make a whole."""
    return f"{step:08d}-{number:016x}-of-{parts}"


def parts_of(draft: Path) -> int | None:
    """How many parts belong into this folder; None: it is written by one rank."""
    found = _NAME.fullmatch(draft.name)
    return int(found[1]) if found else None


def write_part(draft: Path, part: int, snapshot: Snapshot) -> list[FileEntry]:
    """This rank's files. Raises OSError, and leaves nothing."""
    files = {f"structure_{part}.json" if name == STRUCTURE else name: file for name, file in snapshot.files.items()}
    try:
        return [FileEntry(name, *write_file(draft / name, file.parts)) for name, file in files.items()]
    except OSError:
        for name in files:
            with suppress(OSError):
                (draft / name).unlink()
        raise


def vouch(draft: Path, part: int, manifest: Manifest) -> None:
    """Say that this part is on the disk. Raises OSError."""
    replace_file(_note(draft, part), encode(manifest)[0])


def refuse(draft: Path, part: int, reason: str, message: str) -> None:
    """Say that this part will not come. On a disk that does not even take that, the others find nothing."""
    with suppress(OSError):
        replace_file(_note(draft, part), json.dumps({"reason": reason, "message": message}).encode())


def collect(draft: Path) -> Manifest:
    """Of the whole. Raises PartError."""
    parts = range(parts_of(draft) or 0)
    found = [_read(draft, part) for part in parts]
    if not found or any(manifest.step != found[0].step for manifest in found):
        raise PartError("PartMissing", f"{draft.name} holds no checkpoint")
    return replace(found[0], files=tuple(entry for manifest in found for entry in manifest.files))


def forget(draft: Path) -> None:
    """The notes, once there is a manifest of the whole. Raises OSError."""
    for note in draft.glob("written_*.json"):
        note.unlink()


def _read(draft: Path, part: int) -> Manifest:
    try:
        with CheckpointReader(draft) as folder:
            data = folder.read(_note(draft, part).name, at_most=MAX_BYTES)
        _raise_refusal(data)
        return decode(data)[0]
    except UnreadableError as error:  # it may be whole
        raise OSError(errno.EIO, f"{_note(draft, part).name}: {error}") from error
    except RejectedError as error:
        message = f"part {part} was not written: its rank ended before, or its log says why"
        raise PartError("PartMissing", message) from error


def _raise_refusal(data: bytes) -> None:
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        said = json.loads(data)
        raise PartError(str(said["reason"]), str(said["message"]))


def _note(draft: Path, part: int) -> Path:
    return draft / f"written_{part}.json"
