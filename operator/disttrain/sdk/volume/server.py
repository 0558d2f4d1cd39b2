"""The program that serves a volume's files over standard input and output. `protocol` is its client.

The client sends this source text to a bare interpreter in the pod, so the two always have the same version. It must
run on Python 3.10 with only the standard library.

A request is one line of JSON that names a method of `Server`. The replies are lines of JSON too. One with the key
`data` is followed by that many bytes. The last reply to a request has either `result` or `errno`.

Usage: python server.py ROOT IDLE_SECONDS [DEADLINE_FILE]
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import resource
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

CHUNK = 1024 * 1024
MAX_OPEN_FILES = 4096
RECONNECT_SECONDS = 5
"""How long the pod outlives this program."""
STALE_UPLOAD_SECONDS = 3600
PARTIAL = ".partial"

Entry = dict[str, Any]


class Lifetime:
    """Ends this program, and the pod, once the client has been silent for too long."""

    def __init__(self, idle_seconds: int, deadline_file: Path | None) -> None:
        self._idle_seconds = idle_seconds
        self._file = deadline_file
        self._renewed = -float("inf")

    def renew(self) -> bool:
        """Postpone the end, at most once per second. Return whether it was postponed."""
        if time.monotonic() - self._renewed < 1:
            return False
        self._renewed = time.monotonic()
        signal.alarm(self._idle_seconds)
        self.set_deadline(self._idle_seconds)
        return True

    def set_deadline(self, seconds: int) -> None:
        """Set the modification time of the deadline file. The pod's main process exits at that time."""
        if self._file is not None:
            deadline = time.time_ns() + seconds * 10**9
            os.close(os.open(self._file, os.O_WRONLY | os.O_CREAT))
            os.utime(self._file, ns=(deadline, deadline))


class Server:
    """Answers requests. Paths are relative to the root of the volume, and links that leave it are not followed."""

    def __init__(self, root: Path, lifetime: Lifetime, requests: BinaryIO, replies: BinaryIO) -> None:
        self._root = root.resolve()
        self._lifetime = lifetime
        self._requests = requests
        self._replies = replies
        self._open_files: dict[str, int] = {}

    def serve(self) -> None:
        """Answer requests until the input ends."""
        self._lifetime.renew()
        self._reply(result={"uid": os.getuid()})
        while (line := self._requests.readline()).endswith(b"\n"):
            self._lifetime.renew()
            arguments = json.loads(line)
            try:
                result = getattr(self, arguments.pop("method"))(**arguments)
            except OSError as error:
                path = str(error.filename or "").removeprefix(f"{self._root}/")
                self._reply(errno=error.errno or errno.EIO, message=error.strerror or str(error), path=path)
            else:
                self._reply(result=result)

    def describe(self, path: str) -> Entry:
        """Return the entry of one path, in which `name` is the path without links."""
        real = self._resolve(path)
        return _make_entry("/".join(real.relative_to(self._root).parts), real.stat())

    def scan(self, path: str, recursive: bool, skip: str = "", keep: str = "") -> list[Entry]:
        """Return the entries below a directory.

        Args:
            path: The directory.
            recursive: Whether to enter subdirectories.
            skip: A pattern for relative paths that are left out, with everything below them.
            keep: If set, only relative paths that match it are returned, and unreadable directories are ignored.
        """
        top = self._resolve(path)
        entries = self._walk(top, "", {top} if recursive else None, skip, is_search=bool(keep))
        return [entry for entry in entries if re.search(keep, entry["name"])]

    def read(self, path: str, offset: int, limit: int | None) -> None:
        """Send a part of a file."""
        with self._open(path) as fd:
            size = os.fstat(fd).st_size
            for chunk in self._read_range(fd, offset, size if limit is None else min(size, offset + limit)):
                self._send_data(chunk)

    def find_tail(self, path: str, lines: int) -> int:
        """Return the offset at which the last lines of a file start."""
        with self._open(path) as fd:
            return self._search_tail(lambda start, end: os.pread(fd, end - start, start), os.fstat(fd).st_size, lines)

    def hash(self, path: str) -> str:
        """Return the SHA-256 digest of a file."""
        with self._open(path) as fd:
            return str(self._hash_range(fd, os.fstat(fd).st_size).hexdigest())

    def hold(self, path: str, skip: str) -> list[Entry]:
        """Open a file, or the files below a directory, so that `send` can read them even after they are deleted.

        Returns:
            Their entries. The entry of a single file has an empty name.
        """
        self.release()
        top = self.describe(path)
        entries = self.scan(path, True, skip) if top["kind"] == "directory" else [top | {"name": ""}]
        files = [entry for entry in entries if entry["kind"] == "file"]
        limit = min(MAX_OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - 64)
        for entry in sorted(files, key=lambda entry: entry["size"], reverse=True)[:limit]:
            name = f"{path}/{entry['name']}" if entry["name"] else path
            self._open_files[name] = fd = self._open_regular(name)
            entry.update(_make_entry(entry["name"], os.fstat(fd)))
        return entries

    def release(self) -> None:
        """Close the files that `hold` has opened."""
        while self._open_files:
            os.close(self._open_files.popitem()[1])

    def send(self, files: list[dict[str, Any]]) -> None:
        """Send several files. Each is framed by the replies `offset` and `sha256`. See `_send_file`."""
        for file in files:
            self._send_file(**file)

    def receive(self, path: str, size: int, sha256: str) -> bool:
        """Store a file once it is complete and has the given digest. Return False if it was already there.

        The reply `offset` asks the client for the bytes that an earlier attempt has not stored.
        """
        target = self._resolve(path)
        if self._has_digest(path, sha256):
            return False
        target.parent.mkdir(parents=True, exist_ok=True)
        _delete_stale_uploads(target.parent)
        # Concurrent uploads of the same content write the same bytes at the same offsets, so they can share this file.
        partial = target.with_name(f".{sha256}{PARTIAL}")
        fd = os.open(partial, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        try:
            self._receive_range(fd, min(os.fstat(fd).st_size, size), size)
            os.fsync(fd)
            if self._hash_range(fd, os.fstat(fd).st_size).hexdigest() != sha256:
                raise OSError(errno.EBADMSG, "the data does not match its digest", str(target))
            partial.replace(target)
        except OSError:
            if not self._has_digest(path, sha256):  # Otherwise a concurrent upload has finished first.
                partial.unlink(missing_ok=True)
                raise
        finally:
            os.close(fd)
        _sync_directory(target.parent)
        return True

    def _send_file(self, path: str, size: int, mtime_ns: int, may_grow: bool, offset: int, prefix: str) -> None:
        """Send the first `size` bytes of a file, except for `offset` bytes if they have the digest `prefix`.

        Raises:
            OSError: ESTALE if the file no longer has this size and time, unless it may grow and has done so.
        """
        with self._open(path, self._open_files.pop(path, None)) as fd:
            digest = self._hash_range(fd, offset)
            if digest.hexdigest() != prefix:
                digest = hashlib.sha256()
                offset = 0
            self._reply(offset=offset)
            for chunk in self._read_range(fd, offset, size):
                digest.update(chunk)
                self._send_data(chunk)
                offset += len(chunk)
            now = os.fstat(fd)
            if offset != size or not (may_grow or (now.st_size, now.st_mtime_ns) == (size, mtime_ns)):
                raise OSError(errno.ESTALE, "it is being written", path)
            self._reply(sha256=digest.hexdigest())

    @staticmethod
    def _search_tail(read_range: Callable[[int, int], bytes], size: int, lines: int) -> int:
        end = size - 1  # The final newline starts no line.
        while lines and end > 0:
            start = max(0, end - CHUNK)
            chunk = read_range(start, end)
            if (count := chunk.count(b"\n")) >= lines:
                return start + len(chunk.rsplit(b"\n", lines)[0]) + 1
            lines = lines - count
            end = start
        return 0 if lines else end + 1

    def _receive_range(self, fd: int, offset: int, size: int) -> None:
        self._reply(offset=offset)
        failure = None
        while offset < size:
            chunk = self._requests.read(min(CHUNK, size - offset))
            if not chunk:
                raise SystemExit  # The client is gone. Its next attempt continues here.
            self._lifetime.renew()
            try:
                written = 0
                while failure is None and written < len(chunk):
                    written += os.pwrite(fd, chunk[written:], offset + written)
            except OSError as error:
                failure = error  # The client reads no reply before it has sent everything.
            offset += len(chunk)
        if failure is not None:
            raise failure

    def _has_digest(self, path: str, sha256: str) -> bool:
        try:
            return self.hash(path) == sha256
        except FileNotFoundError:
            return False

    def _walk(
        self, directory: Path, prefix: str, ancestors: set[Path] | None, skip: str, *, is_search: bool
    ) -> Iterator[Entry]:
        """Yield the entries of a directory, and with `ancestors` also the entries of its subdirectories."""
        for child in sorted(directory.iterdir()):
            name = prefix + child.name
            if skip and re.search(skip, name):
                continue
            self._show_progress()
            real = child
            status = None
            with suppress(FileNotFoundError):  # The job has deleted it, or it is a broken link.
                status = child.lstat()
                if stat.S_ISLNK(status.st_mode):
                    with suppress(OSError):
                        target = self._resolve(str(child))
                        if not any(ancestor.is_relative_to(target) for ancestor in ancestors or ()):
                            status = target.stat()
                            real = target
            if status is None:
                continue
            yield _make_entry(name, status)
            if ancestors is not None and stat.S_ISDIR(status.st_mode):
                with suppress(OSError if is_search else FileNotFoundError):
                    yield from self._walk(real, f"{name}/", ancestors | {real}, skip, is_search=is_search)

    def _resolve(self, path: str) -> Path:
        real = Path(os.path.realpath(self._root / path))
        if not real.is_relative_to(self._root):
            raise OSError(errno.EXDEV, "it leads out of the volume", path)
        return real

    def _open_regular(self, path: str) -> int:
        fd = os.open(self._resolve(path), os.O_RDONLY | os.O_NONBLOCK)  # Opening a FIFO would block.
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise OSError(errno.EINVAL, "it is not a regular file", path)
        return fd

    @contextmanager
    def _open(self, path: str, held: int | None = None) -> Iterator[int]:
        fd = self._open_regular(path) if held is None else held
        try:
            yield fd
        except OSError as error:
            error.filename = error.filename or path
            raise
        finally:
            os.close(fd)

    def _read_range(self, fd: int, start: int, end: int) -> Iterator[bytes]:
        while start < end and (chunk := os.pread(fd, min(CHUNK, end - start), start)):
            self._show_progress()
            start += len(chunk)
            yield chunk

    def _hash_range(self, fd: int, end: int) -> Any:
        digest = hashlib.sha256()
        for chunk in self._read_range(fd, 0, end):
            digest.update(chunk)
        return digest

    def _show_progress(self) -> None:
        """Send an empty reply now and then, so that neither the client nor a load balancer takes work for silence."""
        if self._lifetime.renew():
            self._reply()

    def _send_data(self, chunk: bytes) -> None:
        self._replies.write(b'{"data": %d}\n' % len(chunk))
        self._replies.write(chunk)

    def _reply(self, **fields: Any) -> None:
        self._replies.write(json.dumps(fields).encode() + b"\n")
        self._replies.flush()


def _make_entry(name: str, status: os.stat_result) -> Entry:
    kind = {stat.S_IFREG: "file", stat.S_IFDIR: "directory"}.get(stat.S_IFMT(status.st_mode), "other")
    return {
        "name": name, "kind": kind, "size": status.st_size, "mtime_ns": status.st_mtime_ns,
        "mode": stat.S_IMODE(status.st_mode), "uid": status.st_uid, "gid": status.st_gid,
    }  # fmt: skip


def _delete_stale_uploads(directory: Path) -> None:
    for path in directory.glob(f".{'[0-9a-f]' * 64}{PARTIAL}"):
        with suppress(OSError):
            if time.time_ns() - path.stat().st_mtime_ns > STALE_UPLOAD_SECONDS * 10**9:
                path.unlink()


def _sync_directory(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with suppress(OSError):  # Some network file systems do not support it.
            os.fsync(fd)
    finally:
        os.close(fd)


def main(make_server: Callable[..., Server], root: str, idle_seconds: str, deadline_file: str = "") -> None:
    """Serve the volume at `root`."""
    with suppress(ValueError, OSError):
        hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    lifetime = Lifetime(int(idle_seconds), Path(deadline_file) if deadline_file else None)
    # With PYTHONUNBUFFERED, which images often set, sys.stdout.buffer may write only a part of its argument.
    replies = os.fdopen(1, "wb", closefd=False)
    try:
        make_server(Path(root), lifetime, sys.stdin.buffer, replies).serve()
    finally:
        lifetime.set_deadline(RECONNECT_SECONDS)


if __name__ == "__main__":
    main(Server, *sys.argv[1:])
