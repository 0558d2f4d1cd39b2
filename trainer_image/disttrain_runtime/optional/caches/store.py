"""One pod's access to the job's copies of the caches. All methods block, and may raise OSError.

Each archive has files that no earlier one has. Its name starts with a key of the job and the program, so that nothing
that was compiled from other sources or for another processor is restored.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import shutil
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.sizes import format_size
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.optional.caches import archives
from disttrain_runtime.optional.caches.files import LibraryCache, list_files
from disttrain_runtime.system import procfs
from disttrain_runtime.system.cache_copies import delete_cache_copies
from disttrain_runtime.system.cpus import read_processor_features
from disttrain_runtime.system.durable import Signature

logger = logging.getLogger(__name__)

MAX_RESERVE_BYTES = 32 * 2**30
"""Copies exist only while this much or half of the volume is free.

Any checkpoint of which the volume holds two fits into the half. A larger one takes so long to write that the
copies are deleted in time.
"""
SETTLE_SECONDS = 1.0
"""A file is copied if it has not changed for this long."""


class CacheStore:
    """Copies the caches below `root` to and from `job_dir`. Pods with the same `identity` share the copies."""

    def __init__(self, root: Path, caches: Sequence[LibraryCache], job_dir: Path, identity: str) -> None:
        self._root = root
        self._caches = caches
        self._job_dir = job_dir
        self._directory = job_dir / paths.CACHES
        self._key = _hash(identity)
        self._processor = _hash(read_processor_features())
        self._seen: set[Path] = set()
        self._stored: defaultdict[LibraryCache, set[str]] = defaultdict(set)
        """A name stays here after its copy has been deleted for room, so that it does not take the room again."""
        self._refused: set[LibraryCache] = set()

    def restore(self, on_chunk: Callable[[], None]) -> None:
        """Extract the archives that this pod has not seen yet."""
        for cache in self._caches:
            for path in self._list_new_archives(cache):
                with _discard_if_damaged(path):
                    if _has_spare_room(self._root.parent, size := path.stat().st_size, fraction=0.1):
                        archives.extract_archive(path, self._root / cache.folder, on_chunk)
                        logger.info("restored %s of the %s cache from the volume", format_size(size), cache.folder)
                    self._stored[cache].update(archives.list_members(path))

    def store(self) -> None:
        """Copy the complete files that no pod has copied yet. Raises BlockingIOError while another pod does so."""
        before = {cache: list_files(self._root, cache, self._stored[cache]) for cache in self._caches}
        if not any(before.values()):
            return
        time.sleep(SETTLE_SECONDS)
        self._directory.mkdir(exist_ok=True)
        with file_lock(self._directory / "lock", wait=False):
            self.delete_outdated()
            for abandoned in self._directory.glob("*.draft.zip"):
                abandoned.unlink(missing_ok=True)
            for cache in self._caches:
                for path in self._list_new_archives(cache):
                    with _discard_if_damaged(path):
                        self._stored[cache].update(archives.list_members(path))
                folder, written = (self._root / cache.folder).resolve(), procfs.list_written_files(os.getpid())
                settled = before[cache].items() & list_files(self._root, cache, self._stored[cache]).items()
                if files := {name: signature for name, signature in sorted(settled) if folder / name not in written}:
                    self._write(cache, files)

    def release_room(self) -> None:
        """Delete all copies if the volume is getting full."""
        if self._seen and not _has_spare_room(self._job_dir) and delete_cache_copies(self._job_dir):
            logger.warning("deleted the copies of the caches to keep room for checkpoints: use a larger volume")

    def delete_outdated(self) -> None:
        """Delete the copies of an earlier job or program."""
        for path in self._directory.glob("*.zip"):
            if not path.name.startswith(self._key):
                path.unlink(missing_ok=True)

    def _get_prefix(self, cache: LibraryCache) -> str:
        return f"{self._key}-{cache.folder.replace('/', '_')}-{self._processor if cache.is_compiled else 'any'}-"

    def _list_new_archives(self, cache: LibraryCache) -> Iterator[Path]:
        for path in sorted(set(self._directory.glob(f"{self._get_prefix(cache)}*.zip")) - self._seen):
            self._seen.add(path)
            yield path

    def _write(self, cache: LibraryCache, files: Mapping[str, Signature]) -> None:
        size = sum(size for _, size, _, _ in files.values())
        if not _has_spare_room(self._job_dir, size):
            if cache not in self._refused:
                logger.info(
                    "the volume has no spare room for %s of the %s cache, so a new pod will not have it: use a larger "
                    "volume", format_size(size), cache.folder,
                )  # fmt: skip
            self._refused.add(cache)
            return
        name = uuid.uuid4().hex
        draft = self._directory / f"{self._key}-{name}.draft.zip"

        def check_room() -> None:
            if not draft.exists() or not _has_spare_room(self._job_dir):  # A save deletes the draft too.
                raise OSError(errno.ENOSPC, "the room is needed for checkpoints")

        try:
            if archives.write_archive(draft, self._root / cache.folder, files, check_room):
                self._seen.add(draft.rename(self._directory / f"{self._get_prefix(cache)}{name}.zip"))
                self._stored[cache].update(files)
                logger.info("copied %s of the %s cache to the volume", format_size(size), cache.folder)
        finally:
            draft.unlink(missing_ok=True)


def _has_spare_room(directory: Path, size: int = 0, fraction: float = 0.5) -> bool:
    usage = shutil.disk_usage(directory)
    return usage.free - size >= min(fraction * usage.total, MAX_RESERVE_BYTES)


@contextmanager
def _discard_if_damaged(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError:
        raise
    except Exception as error:  # For a damaged header, zipfile also raises the errors of decompression and encryption.
        logger.warning("deleting the damaged copy of a cache at %s: %s", path, error)
        path.unlink(missing_ok=True)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
