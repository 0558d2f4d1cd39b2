"""Whether a checkpoint that was committed can be read from the disk again.

Digests are taken on the way to the disk, so a commit proves what was handed over, and not what lies there. So the last checkpoint that was
read has a place among those that are kept until another one was read. Who keeps only one has no such place: it is read where there is time.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.durable import CHUNK
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, FileEntry, RejectedError, UnreadableError, decode
from disttrain_runtime.checkpoint.volume import CheckpointReader

MARK = "read-back"
"""An empty file beside the others: they were read after they had been written, and were what the manifest says. It goes with them, and
need not be flushed: who reads after a power cut reads all."""
AT_ONCE_BYTES = 16 * 1024 * 1024
"""So much is read whoever waits: it takes a moment."""
SHARE = 0.1
"""Of the time, that larger ones are read. Data sets often lie on the same storage, and a save that is due meanwhile breaks the reading off:
where that happens each time, the disk shall not be busy with attempts."""


class ReadBack:
    """Reads for one writer process."""

    def __init__(self, hurried: Callable[[], bool] = lambda: False) -> None:
        self._hurried = hurried
        """Whether somebody waits for the process: what is large is not read now."""
        self.rests_until = 0.0
        """By the monotonic clock: nothing large is read before."""

    def passes(self, path: Path, step: int) -> bool:
        """Read it all. False: there is no time for it now. Raises RejectedError when it is not what was written,
        and its UnreadableError when nobody can say."""
        with CheckpointReader(path) as folder:
            manifest, _ = decode(folder.read(MANIFEST, at_most=MAX_BYTES))
            if manifest.step != step:
                raise RejectedError(f"its manifest is of step {manifest.step}")
            large = sum(entry.bytes for entry in manifest.files) > AT_ONCE_BYTES
            began = time.monotonic()
            if large and began < self.rests_until:
                return False
            for entry in manifest.files:
                with folder.opened([entry.name]) as (file,):
                    through = self._compare(file, entry, large)
                if not through:
                    break
            if large:
                self.rests_until = time.monotonic() + (time.monotonic() - began) / SHARE
        if through:
            mark_verified(path)
        return through

    def _compare(self, file: BinaryIO, entry: FileEntry, large: bool) -> bool:
        digest, size = hashlib.sha256(), 0
        try:
            _forget(file)  # what was just written would come out of memory
            while chunk := file.read(CHUNK):
                if large and self._hurried():
                    return False
                digest.update(chunk)
                size += len(chunk)
            _forget(file)  # nobody needs it in memory
        except OSError as error:
            raise UnreadableError(f"{entry.name} cannot be read ({error.strerror})") from error
        if (size, digest.hexdigest()) != (entry.bytes, entry.sha256):
            raise RejectedError(f"{entry.name} does not match its digest")
        return True


def mark_verified(path: Path) -> None:
    """This checkpoint was read, and is good. Without room for the mark it is read again."""
    with suppress(OSError):
        (path / MARK).touch()


def was_read(path: Path) -> bool:
    """Since it was written."""
    return (path / MARK).is_file()


def _forget(file: BinaryIO) -> None:
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
