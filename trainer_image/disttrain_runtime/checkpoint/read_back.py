"""Verifies a committed checkpoint by reading it back from the disk.

Digests are computed while writing, so a commit proves only which bytes the kernel got, not which the disk stored.
Retention therefore keeps the last verified checkpoint until a newer one has been verified. With `keep: 1` there is no
slot for it, and verification is best effort. See `commit.apply_retention`.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.checkpoint_files import is_shared_file
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError, UnreadableError
from disttrain_runtime.checkpoint.sharing import distrust
from disttrain_runtime.checkpoint.volume import CheckpointReader, is_partial
from disttrain_runtime.system.durable import CHUNK

VERIFIED_MARKER = "read-back"
"""An empty file that marks a checkpoint as verified. It needs no fsync, because a restore verifies everything."""
ALWAYS_VERIFY_BYTES = 16 * 1024 * 1024
"""Checkpoints up to this size are always verified, even while training waits."""
MAX_TIME_SHARE = 0.1
"""The share of time spent verifying larger checkpoints.

Data sets often live on the same storage, and a save that becomes due interrupts the verification. The limit keeps
repeated attempts from occupying the disk.
"""


class ReadBackVerifier:
    """Verifies checkpoints for one rank, with a rate limit for large ones."""

    def __init__(self, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """`is_urgent` returns True while the rank waits for the commit, which cancels a large verification."""
        self._is_urgent = is_urgent
        self.paused_until = 0.0
        """The monotonic time before which no large checkpoint is verified."""

    def try_verify(self, path: Path, step: int) -> bool:
        """Compare every file of a checkpoint with its digest, and mark the checkpoint if all match.

        Returns:
            True if it was verified, False if the verification was skipped or interrupted.

        Raises:
            UnreadableError: The storage failed, so the state of the checkpoint is unknown.
            RejectedError: The checkpoint differs from the written data.
        """
        if is_partial(path):  # Each pod has read its files back from the bucket.
            return True
        with CheckpointReader(path) as reader:
            manifest, _ = reader.read_manifest()
            if manifest.step != step:
                raise RejectedError(f"its manifest is for step {manifest.step}")
            is_large = sum(entry.bytes for entry in manifest.files) > ALWAYS_VERIFY_BYTES
            start = time.monotonic()
            if is_large and start < self.paused_until:
                return False
            for entry in manifest.files:
                with reader.open_files([entry.name]) as (file,):
                    try:
                        is_complete = self._verify_file(file, entry, is_large)
                    except RejectedError:
                        if is_shared_file(entry.name):  # Otherwise the next checkpoint would link to it again.
                            distrust(path / entry.name)
                        raise
                if not is_complete:
                    break
            if is_large:
                self.paused_until = time.monotonic() + (time.monotonic() - start) / MAX_TIME_SHARE
        if is_complete:
            mark_verified(path)
        return is_complete

    def _verify_file(self, file: BinaryIO, entry: FileEntry, is_large: bool) -> bool:
        digest = hashlib.sha256()
        size = 0
        try:
            _drop_page_cache(file)  # Otherwise the read would be served from memory.
            while chunk := file.read(CHUNK):
                if is_large and self._is_urgent():
                    return False
                digest.update(chunk)
                size += len(chunk)
            _drop_page_cache(file)
        except OSError as error:
            raise UnreadableError(f"{entry.name} cannot be read ({error.strerror})") from error
        if (size, digest.hexdigest()) != (entry.bytes, entry.sha256):
            raise RejectedError(f"{entry.name} does not match its digest")
        return True


def mark_verified(path: Path) -> None:
    """Mark a checkpoint as verified. If the marker cannot be written, the checkpoint is verified again later."""
    with suppress(OSError):
        (path / VERIFIED_MARKER).touch()


def is_verified(path: Path) -> bool:
    """Return whether the checkpoint has been verified since it was written."""
    return (path / VERIFIED_MARKER).is_file()


def _drop_page_cache(file: BinaryIO) -> None:
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
