"""Reads and verifies the files of framework checkpoints. Functions raise OSError unless noted."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from disttrain_contract.paths import CALL_PREFIX, CHECKPOINTS, step_dir_name
from disttrain_runtime.checkpoint.drafts import CALL_RECORD, hash_file
from disttrain_runtime.checkpoint.framework.calls import CallRecord, decode_call, encode_call, remove_credentials
from disttrain_runtime.checkpoint.manifest import (
    MAX_BYTES,
    ExpectedCheckpoint,
    RejectedError,
    UnreadableError,
    VerifiedCheckpoint,
    check,
)
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.system.durable import replace_file
from disttrain_runtime.system.hashing import list_hashes


def verify_checkpoint(path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
    """Compare every file with its size and digest, and keep only the record of the call. Raises RejectedError."""
    with CheckpointReader(path) as reader:
        manifest, manifest_digest = reader.read_manifest()
        check(manifest, expected, step)
        verified = VerifiedCheckpoint(
            manifest, manifest_digest, {CALL_RECORD: reader.read(CALL_RECORD, at_most=MAX_BYTES)}
        )
        parse_call_record(verified)
        for entry in manifest.files:
            with reader.open_files([entry.name]) as (file,):
                try:
                    size, digest = hash_file(file)
                except OSError as error:
                    raise UnreadableError(f"{entry.name} cannot be read ({error.strerror})") from error
            if size != entry.bytes:
                raise RejectedError(f"{entry.name} has {size} bytes instead of {entry.bytes}")
            if digest != entry.sha256:
                raise RejectedError(f"{entry.name} does not match its digest")
    return verified


def parse_call_record(checkpoint: VerifiedCheckpoint, known: frozenset[str] = frozenset()) -> CallRecord:
    """Return the record of the call that wrote a checkpoint. Raises RejectedError."""
    record = decode_call(checkpoint.files[CALL_RECORD], known)
    if record is None:
        raise RejectedError(f"{CALL_RECORD} cannot be read")
    return record


def read_call_records(job_dir: Path, known: frozenset[str], step: int | None = None) -> dict[str, CallRecord]:
    """Return the record of each call by the name of its directory. A damaged one is replaced by a checkpoint's.

    `known` is as in `decode_call`. With `step`, a record is the one that the call had at that step, when it may not
    have finished.
    """
    records = {}
    for directory in (job_dir / CHECKPOINTS).glob(f"{CALL_PREFIX}*"):
        chosen = [] if step is None else [directory / step_dir_name(step) / CALL_RECORD]
        for path in (*chosen, directory / CALL_RECORD, *sorted(directory.glob(f"step-*/{CALL_RECORD}"), reverse=True)):
            with suppress(FileNotFoundError):
                if (record := decode_call(path.read_bytes(), known)) is not None:
                    records[directory.name] = record
                    break
    return records


def migrate_call_records(job_dir: Path, known: frozenset[str]) -> None:
    """Key the hashes in the records that 0.7.0 and earlier have written. The caller holds the lock of the fence.

    The copy in a checkpoint is covered by the digest of its manifest, so it stays until that checkpoint is deleted.
    """
    for path in (job_dir / CHECKPOINTS).glob(f"{CALL_PREFIX}*/{CALL_RECORD}"):
        data = path.read_bytes()
        if (record := decode_call(data, known)) is not None and list_hashes(json.loads(data)):
            replace_file(path, encode_call(remove_credentials(record)))
