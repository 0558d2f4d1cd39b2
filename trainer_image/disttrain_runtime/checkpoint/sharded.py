"""Sharded checkpoints, for which several ranks each write their own files into one draft directory.

After its files, each rank writes a receipt (`written_<rank>.json`) that contains either the manifest of its shard or
the reason why it failed. Once all receipts exist, any fence holder can commit the draft, even one that did not take
part in the save. A rank that dies after writing its shard therefore does not cost the checkpoint.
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
from disttrain_runtime.checkpoint.sharing import FileWriter
from disttrain_runtime.checkpoint.snapshot import STRUCTURE, Snapshot
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.system.durable import replace_file

_DRAFT_PATTERN = re.compile(r".*-[0-9a-f]{16}-of-(\d{1,6})")


class ShardError(Exception):
    """A shard was not written. `reason` and the message are reported as a `CheckpointProblem`."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class ShardedTarget:
    """Identifies the sharded checkpoint that a save request belongs to."""

    name: str
    """The name of the draft, from `make_draft_name`."""
    shard: int | None = None
    """The index of the shard to write, or None to commit the draft."""


@dataclass(slots=True)
class ShardedSave:
    """Tracks a sharded save from its start until it is committed."""

    name: str
    metadata: CheckpointMetadata
    began: float
    """The start time on the monotonic clock."""
    timeout_reported: bool = False

    def check_timeout(self, timeout: float) -> list[CheckpointProblem]:
        """Report once that some rank has not written its shard within `timeout` seconds."""
        if self.timeout_reported or time.monotonic() - self.began < timeout:
            return []
        self.timeout_reported = True
        message = (
            f"a rank has not written its shard after {timeout:.0f} s: "
            "the volume hangs on its node or is too slow for this model"
        )
        return [CheckpointProblem(step=self.metadata.step, reason="IOError", message=message)]


def make_draft_name(step: int, nonce: int, num_shards: int) -> str:
    """Return a draft name that records the shard count. `nonce` is a 64-bit number unique to the save."""
    return f"{step:08d}-{nonce:016x}-of-{num_shards}"


def count_shards(draft: Path) -> int | None:
    """Return the number of shards that a draft should contain, or None if it is not sharded."""
    parsed = _DRAFT_PATTERN.fullmatch(draft.name)
    return int(parsed[1]) if parsed else None


def write_shard_files(draft: Path, shard: int, snapshot: Snapshot, writer: FileWriter) -> list[FileEntry]:
    """Write and fsync the files of one shard. On an OSError, they are removed again."""
    files = {f"structure_{shard}.json" if name == STRUCTURE else name: file for name, file in snapshot.files.items()}
    try:
        return [writer.write(draft, name, file) for name, file in files.items()]
    except OSError:
        for name in files:
            with suppress(OSError):
                (draft / name).unlink()
        raise


def write_receipt(draft: Path, shard: int, manifest: Manifest) -> None:
    """Record that a shard is complete. Raises OSError."""
    replace_file(_receipt_path(draft, shard), encode(manifest)[0])


def write_failure_receipt(draft: Path, shard: int, reason: str, message: str) -> None:
    """Record why a shard failed. If that cannot be written either, the shard simply counts as missing."""
    with suppress(OSError):
        replace_file(_receipt_path(draft, shard), json.dumps({"reason": reason, "message": message}).encode())


def merge_receipts(draft: Path) -> Manifest:
    """Combine the receipts of all shards into the manifest of the checkpoint.

    Raises:
        ShardError: A shard is missing or has failed.
        OSError: A receipt cannot be read.
    """
    num_shards = range(count_shards(draft) or 0)
    parsed = [_read_receipt(draft, shard) for shard in num_shards]
    if not parsed or any(manifest.step != parsed[0].step for manifest in parsed):
        raise ShardError("PartMissing", f"{draft.name} does not contain the shards of one checkpoint")
    return replace(parsed[0], files=tuple(entry for manifest in parsed for entry in manifest.files))


def delete_receipts(draft: Path) -> None:
    """Delete the receipts after the commit. Raises OSError."""
    for receipt in draft.glob("written_*.json"):
        receipt.unlink()


def _read_receipt(draft: Path, shard: int) -> Manifest:
    try:
        with CheckpointReader(draft) as reader:
            data = reader.read(_receipt_path(draft, shard).name, at_most=MAX_BYTES)
        _raise_recorded_failure(data)
        return decode(data)[0]
    except UnreadableError as error:  # The shard may be intact, so it must not count as missing.
        raise OSError(errno.EIO, f"{_receipt_path(draft, shard).name}: {error}") from error
    except RejectedError as error:
        message = f"shard {shard} was not written: its rank exited or failed; see that rank's log"
        raise ShardError("PartMissing", message) from error


def _raise_recorded_failure(data: bytes) -> None:
    with suppress(ValueError, KeyError, TypeError, RecursionError):
        failure = json.loads(data)
        raise ShardError(str(failure["reason"]), str(failure["message"]))


def _receipt_path(draft: Path, shard: int) -> Path:
    return draft / f"written_{shard}.json"
