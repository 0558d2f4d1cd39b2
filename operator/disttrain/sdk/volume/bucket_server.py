"""The variant of `server` for a job that has only a bucket. It presents the stored files in the layout of a volume.

The client sends this source text too. It may also import `server` and the runtime, which the pod's image has.

Usage: python bucket_server.py LIBRARY_DIRECTORY JOB_URL ROOT IDLE_SECONDS [DEADLINE_FILE]
"""

from __future__ import annotations

import errno
import hashlib
import os
import posixpath
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, TypeVar

from typing_extensions import override

from disttrain.sdk.volume.server import CHUNK, Entry, Lifetime, Server, main
from disttrain_contract.paths import CHECKPOINT_MOUNT
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.optional.bucket.view import list_job_files

T = TypeVar("T")

OUTAGE_SECONDS = 45.0
"""How long a store that cannot be reached is tried again."""
LISTING_SECONDS = 2.0
"""How long a listing is reused, because it takes many requests."""
MAX_LINKS = 40


class BucketServer(Server):
    """Serves the files at a job's URL as the only folder of a volume. `root` holds an upload until it is stored."""

    def __init__(self, url: str, root: Path, lifetime: Lifetime, requests: BinaryIO, replies: BinaryIO) -> None:
        super().__init__(root, lifetime, requests, replies)
        self._url = url
        self._folder = posixpath.basename(url)
        self._store: Store | None = None
        self._files: dict[str, StoredFile] = {}
        self._held: dict[str, StoredFile] = {}
        self._children: dict[str, set[str]] = {}
        self._directory_times: dict[str, int] = {}
        self._listed = -float("inf")

    @override
    def describe(self, path: str) -> Entry:
        """See `Server.describe`."""
        self._refresh(LISTING_SECONDS)
        real = self._follow_links(path)
        return self._build_entry(real, real)

    @override
    def scan(self, path: str, recursive: bool, skip: str = "", keep: str = "") -> list[Entry]:
        """See `Server.scan`."""
        top = self.describe(path)["name"]
        entries = self._list_entries(top, "", {top} if recursive else None, skip)
        return [entry for entry in entries if re.search(keep, entry["name"])]

    @override
    def read(self, path: str, offset: int, limit: int | None) -> None:
        """Send a part of a file. A whole file is compared with its recorded digest."""
        file = self._find_file(path)
        end = file.size if limit is None else min(file.size, offset + limit)
        digest = hashlib.sha256()
        for chunk in self._stream(path, file, offset, end):
            digest.update(chunk)
            self._send_data(chunk)
        if (offset, end) == (0, file.size):
            self._check_digest(path, file, digest.hexdigest())

    @override
    def find_tail(self, path: str, lines: int) -> int:
        """See `Server.find_tail`."""
        file = self._find_file(path)
        return self._search_tail(lambda start, end: b"".join(self._stream(path, file, start, end)), file.size, lines)

    @override
    def hash(self, path: str) -> str:
        """Return the SHA-256 digest of the stored bytes, which may differ from the recorded one."""
        file = self._find_file(path)
        digest = hashlib.sha256()
        for chunk in self._stream(path, file, 0, file.size):
            digest.update(chunk)
        return digest.hexdigest()

    @override
    def hold(self, path: str, skip: str) -> list[Entry]:
        """Choose the versions that `send` reads, all from one listing. The job may still delete their objects."""
        self._refresh()
        top = self._follow_links(path)
        entries = [self._build_entry("", top)] if top in self._files else [*self._list_entries(top, "", {top}, skip)]
        names = (f"{path}/{entry['name']}".rstrip("/") for entry in entries if entry["kind"] == "file")
        self._held = {name: self._files[self._follow_links(name)] for name in names}
        return entries

    @override
    def receive(self, path: str, size: int, sha256: str, parts: Sequence[tuple[str, int, int]] = ()) -> bool:
        """Store an object at its path below the job's URL. It is always written, which tests the permission."""

        def write(store: Store) -> None:
            with self._open(path) as fd:
                store.write(path.removeprefix(f"{self._folder}/"), self._read_range(fd, 0, size), size)

        super().receive(path, size, sha256)
        self._call_store(write)
        self._resolve(path).unlink()
        return True

    @override
    def _has_digest(self, path: str, sha256: str) -> bool:
        return False

    @override
    def _send_file(self, path: str, size: int, mtime_ns: int, may_grow: bool, offset: int, prefix: str) -> None:
        file = self._held[path]
        if (offset, prefix) == (size, file.sha256):
            self._reply(offset=offset)
        else:
            digest = hashlib.sha256()
            for chunk in self._stream(path, file, 0, offset):
                digest.update(chunk)
            if digest.hexdigest() != prefix:
                digest = hashlib.sha256()
                offset = 0
            self._reply(offset=offset)
            for chunk in self._stream(path, file, offset, size):
                digest.update(chunk)
                self._send_data(chunk)
            self._check_digest(path, file, digest.hexdigest())
        self._reply(sha256=file.sha256)

    def _check_digest(self, path: str, file: StoredFile, sha256: str) -> None:
        if sha256 == file.sha256:
            return
        if self._find_file(path).key != file.key:
            raise OSError(errno.ESTALE, "it was replaced", path)
        raise OSError(errno.EBADMSG, f"{self._url}/{file.key} is damaged: it does not match its recorded digest", path)

    def _stream(self, path: str, file: StoredFile, start: int, end: int) -> Iterator[bytes]:
        """Yield a range of a file. If its object was superseded, as often happens to a log, continue in the new one."""
        chunks: Iterator[bytes] | None = None

        def read_next(store: Store) -> bytes:
            nonlocal chunks
            chunks = chunks or store.read(file.key, start)
            try:
                return next(chunks, b"")
            except StoreError:
                chunks = None
                raise

        while start < end:
            if chunk := self._call_store(read_next)[: end - start]:
                start += len(chunk)
                for index in range(0, len(chunk), CHUNK):
                    self._show_progress()
                    yield chunk[index : index + CHUNK]
                continue
            self._refresh()
            newer = self._find_file(path)
            if newer.key == file.key:
                raise OSError(errno.ENOENT, f"{self._url}/{file.key} is missing or truncated", path)
            if newer.size < end:
                raise OSError(errno.ESTALE, "it was replaced", path)
            file = newer
            chunks = None

    def _call_store(self, action: Callable[[Store], T]) -> T:
        """Call `action`, and repeat it during a short outage. Raises OSError with the message of a StoreError."""
        deadline = time.monotonic() + OUTAGE_SECONDS
        while True:
            self._show_progress()
            try:
                self._store = self._store or connect(self._url)
                return action(self._store)
            except StoreError as error:
                self._store = None  # The credentials may have been renewed.
                if error.reason != "RemoteUnreachable" or time.monotonic() > deadline:
                    raise OSError(errno.EREMOTE, str(error)) from error
            time.sleep(1)

    def _refresh(self, max_age: float = 0.0) -> None:
        if time.monotonic() - self._listed < max_age:
            return
        self._files = {f"{self._folder}/{name}": file for name, file in self._call_store(list_job_files).items()}
        self._children = {"": set()}
        self._directory_times = {"": 0}
        for path, file in self._files.items():
            parent = path
            while parent:
                parent, _, name = parent.rpartition("/")
                self._children.setdefault(parent, set()).add(name)
                self._directory_times[parent] = max(self._directory_times.get(parent, 0), file.modified_ns)
        self._listed = time.monotonic()

    def _find_file(self, path: str) -> StoredFile:
        real = self.describe(path)["name"]  # It may replace the listing.
        if (file := self._files.get(real)) is None:
            raise OSError(errno.EINVAL, "it is not a regular file", path)
        return file

    def _follow_links(self, path: str) -> str:
        """Return an existing path without links. Their targets are paths in the job's pods."""
        mount = f"{CHECKPOINT_MOUNT}/"
        real = mount
        parts = deque(path.split("/"))
        links = 0
        while parts:
            real = posixpath.normpath(posixpath.join(real, parts.popleft()))
            if (file := self._files.get(real.removeprefix(mount))) is not None and file.link:
                links += 1
                if links > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                real = "/" if file.link.startswith("/") else posixpath.dirname(real)
                parts.extendleft(reversed(file.link.split("/")))
        if not f"{real}/".startswith(mount):
            raise OSError(errno.EXDEV, "it leads out of the job's folder", path)
        if (name := real[len(mount) :]) not in self._files and name not in self._children:
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return name

    def _list_entries(self, directory: str, prefix: str, ancestors: set[str] | None, skip: str) -> Iterator[Entry]:
        for child in sorted(self._children.get(directory, ())):
            name = prefix + child
            if skip and re.search(skip, name):
                continue
            real = posixpath.join(directory, child)
            with suppress(OSError):
                target = self._follow_links(real)
                if not any(Path(ancestor).is_relative_to(target) for ancestor in ancestors or ()):
                    real = target
            yield self._build_entry(name, real)
            if ancestors is not None and real not in self._files:
                yield from self._list_entries(real, f"{name}/", ancestors | {real}, skip)

    def _build_entry(self, name: str, real: str) -> Entry:
        file = self._files.get(real) or StoredFile(modified_ns=self._directory_times[real], mode=0o755)
        kind = "other" if file.link else "file" if file.key else "directory"
        return {
            "name": name, "kind": kind, "size": file.size, "mtime_ns": file.modified_ns, "mode": file.mode & 0o777,
            "uid": os.getuid(), "gid": os.getgid(),
        }  # fmt: skip


if __name__ == "__main__":
    main(partial(BucketServer, sys.argv[2]), *sys.argv[3:])
