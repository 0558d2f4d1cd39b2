"""The program that serves a volume's files over standard input and output. `protocol` is its client.

The client sends this source text to a bare interpreter in the pod, so the two always have the same version. It must
run on Python 3.10 with only the standard library.

A request is one line of JSON that names a method of `Server`. The replies are lines of JSON too. One with the key
`data` is followed by that many bytes. The last reply to a request has either `result` or `errno`.

Usage: python server.py ROOT IDLE_SECONDS [DEADLINE_FILE]
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import re
import resource
import shutil
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

CHUNK = 1024 * 1024
MAX_OPEN_FILES = 4096
RECONNECT_SECONDS = 5
"""How long the pod outlives this program."""
STALE_UPLOAD_SECONDS = 3600
PARTIAL = ".partial"
PARTS = ".parts"
"""Ends the name of the hidden file that lists the parts of an archive, which a later upload may reuse."""
UPLOADS = ".disttrain-uploads"
"""As `paths.UPLOADS`, which this program cannot import."""
LOCK_SECONDS = 30
"""How long an upload waits for another one to the same path. The server of a lost connection ends within seconds."""
REPLY_BUFFER = 256 * 1024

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


class StagedUpload:
    """The hidden directory in which the files for one target are collected. Methods raise OSError.

    It is in the job's folder, so that it is on the target's file system but not among the program's files.
    """

    def __init__(self, folder: Path, target: Path) -> None:
        self.target = target
        self._folder = folder
        self._directory = folder / f".disttrain-upload-{hashlib.sha256(os.fsencode(target)).hexdigest()[:24]}"
        self._tree = self._directory / "tree"
        self._lock = -1
        self._directories: Sequence[str] = ()
        self.is_continued = False
        """Whether an earlier attempt has left files."""

    def try_lock(self) -> bool:
        """Return whether this process has become the only one that uploads to the target."""
        self._directory.mkdir(parents=True, exist_ok=True)
        lock = self._directory / "lock"
        self._lock = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
        except OSError:  # An upload also works where there are no locks.
            pass
        if self._lock >= 0 and os.fstat(self._lock).st_nlink == 0:  # The other upload has just finished.
            self.close()
        self.is_continued = os.path.lexists(self._tree)
        return self._lock >= 0

    def prepare(self, directories: Sequence[str]) -> None:
        """Create the directories, after checking that nothing on the volume is in their way."""
        self._directories = directories
        if self.is_continued and self._tree.is_dir() != bool(directories):
            shutil.rmtree(self._tree, ignore_errors=True)
            self._tree.unlink(missing_ok=True)
        for name in directories:
            final, staged = self.target / name, self._tree / name
            for path in (final, staged):
                if not Path(os.path.realpath(path)).is_relative_to(self._folder):
                    raise OSError(errno.EXDEV, "it leads out of the job's folder", str(path))
            if os.path.lexists(final) and not final.is_dir():
                raise OSError(errno.EEXIST, "it exists and is not a directory", str(final))
            if staged.is_file():
                staged.unlink()
            staged.mkdir(exist_ok=True)

    def get_path(self, name: str) -> str:
        """Return where a file is kept until all are complete."""
        return f"{self._tree}/{name}" if name else str(self._tree)

    def commit(self, names: Sequence[str]) -> None:
        """Make the files durable, and move them into place."""
        if names:
            self._record_files(names)
        _sync_file_system(self._lock)
        self.target.parent.mkdir(parents=True, exist_ok=True)
        if self.is_continued or os.path.lexists(self.target):
            for name in self._directories:
                (self.target / name).mkdir(exist_ok=True)
            for name in names:
                Path(self.get_path(name)).replace(self.target / name)
        else:
            self._tree.rename(self.target)
        _sync_file_system(self._lock)

    def _record_files(self, names: Sequence[str]) -> None:
        """Tell the agents of later jobs that these files are not the results of an earlier run."""
        target = str(self.target.relative_to(self._folder))
        files = {}
        for name in names:
            status = os.stat(self.get_path(name))  # noqa: PTH116 - pathlib doubles the time for small files
            files[f"{target}/{name}".rstrip("/")] = f"{status.st_size}-{status.st_mtime_ns}"
        record = self._directory / "record"
        record.write_text(json.dumps({"format": 1, "files": files}))
        (self._folder / UPLOADS).mkdir(exist_ok=True)
        record.replace(self._folder / UPLOADS / f"{os.urandom(8).hex()}.json")

    def discard(self) -> None:
        """Delete what is left in the hidden directory, and release the lock."""
        shutil.rmtree(self._directory, ignore_errors=True)
        self.close()
        with suppress(OSError):  # NFS keeps a file that is open.
            self._directory.rmdir()

    def close(self) -> None:
        """Release the lock."""
        if self._lock >= 0:
            os.close(self._lock)
        self._lock = -1


class Server:
    """Answers requests. Paths are relative to the root of the volume, and links that leave it are not followed."""

    def __init__(self, root: Path, lifetime: Lifetime, requests: BinaryIO, replies: BinaryIO) -> None:
        self._root = root.resolve()
        self._lifetime = lifetime
        self._requests = requests
        self._replies = replies
        self._open_files: dict[str, int] = {}
        self._real_parents: dict[str, Path] = {}
        """The resolved directories of this request, because resolving a path takes longer than reading a small file."""
        self._upload: StagedUpload | None = None

    def serve(self) -> None:
        """Answer requests until the input ends."""
        self._lifetime.renew()
        self._reply(result={"uid": os.getuid()})
        while (line := self._requests.readline()).endswith(b"\n"):
            self._lifetime.renew()
            self._real_parents.clear()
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
        return [entry for entry in entries if not keep or re.search(keep, entry["name"])]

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

    def begin_upload(self, path: str, sizes: dict[str, int], directories: list[str]) -> dict[str, Entry]:
        """Prepare for `store`, and return the digests of the files that may not have to be sent in full.

        Args:
            path: The file or directory to create. Its first part is the job's folder.
            sizes: The size of each file, by its name below `path`. The name of a single file is empty.
            directories: The names of the directories, parents first.
        """
        folder = self._resolve(path.partition("/")[0])
        upload = StagedUpload(folder, self._resolve(path))
        if not upload.target.is_relative_to(folder):
            raise OSError(errno.EXDEV, "it leads out of the job's folder", path)
        deadline = time.monotonic() + LOCK_SECONDS
        while not upload.try_lock():
            if time.monotonic() > deadline:
                raise OSError(errno.EBUSY, "another upload to it is running", path)
            self._show_progress()
            time.sleep(0.2)
        try:
            upload.prepare(directories)
            may_have_files = upload.is_continued or upload.target.exists()
            found = {name: self._find_stored(upload, name, size) for name, size in sizes.items() if may_have_files}
        except OSError:
            upload.discard()
            raise
        self._upload = upload
        return {name: entry for name, entry in found.items() if entry is not None}

    def store(self, files: list[tuple[str, int, int, int]]) -> None:
        """Receive the files of `begin_upload` from an offset to their size, and then the digest of all those bytes.

        Args:
            files: The name, the offset, the size and the mode of each file.
        """
        upload, self._upload = self._upload, None
        assert upload is not None
        digest = hashlib.sha256()
        remaining = sum(size - offset for _, offset, size, _ in files) + digest.digest_size
        try:
            for name, offset, size, mode in files:
                mode = (mode & 0o111) | (0o666 if mode & 0o044 else 0o600)
                fd = os.open(upload.get_path(name), os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode)
                try:
                    if upload.is_continued:
                        os.ftruncate(fd, offset)
                    for chunk in self._read_input(size - offset):
                        remaining -= len(chunk)
                        digest.update(chunk)
                        offset = _write_at(fd, chunk, offset)
                finally:
                    os.close(fd)
            remaining = 0
            if b"".join(self._read_input(digest.digest_size)) != digest.digest():
                raise OSError(errno.EBADMSG, "the data does not match its digest", str(upload.target))
            upload.commit([name for name, _, _, _ in files])
        except OSError:
            for _ in self._read_input(remaining):
                pass  # The client reads no reply before it has sent everything.
            upload.discard()
            raise
        upload.discard()

    def _find_stored(self, upload: StagedUpload, name: str, size: int) -> Entry | None:
        """Describe the partial file of an earlier attempt, or else a file of the right size that is in place."""
        staged, final = Path(upload.get_path(name)), upload.target / name
        if final.is_dir():
            raise OSError(errno.EEXIST, "it exists and is a directory", str(final))
        is_in_place = not staged.is_file()
        path = final if is_in_place else staged
        if not path.is_file() or path.is_symlink():
            return None
        stored_size = path.stat().st_size
        if stored_size > size or (is_in_place and stored_size < size):
            return None
        return {"size": stored_size, "sha256": self.hash(str(path)), "is_in_place": is_in_place}

    def receive(self, path: str, size: int, sha256: str, parts: Sequence[tuple[str, int, int]] = ()) -> bool:
        """Store a file once it is complete and has the given digest. Return False if it was already there.

        The reply `ranges` asks the client for the bytes that neither an earlier attempt nor another file has stored.

        Args:
            path: The file.
            size: Its size.
            sha256: Its digest.
            parts: The key, the start and the end of each part that another file may have under the same key.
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
            digest = self._fill_file(fd, size, self._find_parts(path, parts))
            os.fsync(fd)
            if digest != sha256 or os.fstat(fd).st_size != size:
                raise OSError(errno.EBADMSG, "the data does not match its digest", str(target))
            partial.replace(target)
        except OSError:
            if not self._has_digest(path, sha256):  # Otherwise a concurrent upload has finished first.
                partial.unlink(missing_ok=True)
                raise
        finally:
            os.close(fd)
        _sync_directory(target.parent)
        if parts:
            with suppress(OSError):
                index = target.with_name(f".{target.name}{PARTS}")
                self._resolve(str(index)).write_text(json.dumps({key: start for key, start, _ in parts}))
        return True

    def _find_parts(self, path: str, parts: Sequence[tuple[str, int, int]]) -> dict[tuple[int, int], tuple[str, int]]:
        """Return the file and the offset at which each range is stored, in the same directory of any job's folder."""
        found = {}
        pattern = "/".join(("*", *Path(path).parts[1:-1], f".*{PARTS}"))
        for index in self._root.glob(pattern) if parts else ():
            self._show_progress()
            with suppress(OSError, ValueError, TypeError):
                file = str(index.with_name(index.name[1 : -len(PARTS)]))
                with self._open(str(index)) as fd:
                    starts = json.loads(os.read(fd, CHUNK))
                with self._open(file) as fd:
                    size = os.fstat(fd).st_size
                for key, start, end in parts:
                    if key in starts and 0 <= starts[key] <= size - (end - start):
                        found[start, end] = (file, int(starts[key]))
            if len(found) == len(parts):
                break
        return found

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
            self._queue_reply(offset=offset)
            for chunk in self._read_range(fd, offset, size):
                digest.update(chunk)
                self._send_data(chunk)
                offset += len(chunk)
            now = os.fstat(fd)
            if offset != size or not (may_grow or (now.st_size, now.st_mtime_ns) == (size, mtime_ns)):
                raise OSError(errno.ESTALE, "it is being written", path)
            self._queue_reply(sha256=digest.hexdigest())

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

    def _fill_file(self, fd: int, size: int, stored: dict[tuple[int, int], tuple[str, int]]) -> str:
        """Complete a partial file from the client and from the `stored` ranges, and return its digest."""
        offset = min(os.fstat(fd).st_size, size)
        digest = self._hash_range(fd, offset)
        with ExitStack() as files:
            opened = {path: files.enter_context(self._open(path)) for path in {path for path, _ in stored.values()}}
            sources = []
            ranges = []
            position = offset
            for (start, end), (path, at) in sorted(stored.items()):
                if start >= position:
                    ranges.append((position, start))
                    sources += [
                        self._read_input(start - position),
                        self._read_range(opened[path], at, at + end - start),
                    ]
                    position = end
            ranges.append((position, size))
            sources.append(self._read_input(size - position))
            self._reply(ranges=ranges)
            failure = None
            for source in sources:
                try:
                    for chunk in source if failure is None else ():
                        digest.update(chunk)
                        offset = _write_at(fd, chunk, offset)
                except OSError as error:
                    failure = error
            for source in sources[::2]:
                for _ in source:
                    pass  # After a failure. The client reads no reply before it has sent everything.
        if failure is not None:
            raise failure
        return str(digest.hexdigest())

    def _read_input(self, size: int) -> Iterator[bytes]:
        while size:
            if not (chunk := self._requests.read(min(CHUNK, size))):
                raise SystemExit  # The client is gone. Its next attempt continues here.
            self._lifetime.renew()
            size -= len(chunk)
            yield chunk

    def _has_digest(self, path: str, sha256: str) -> bool:
        try:
            return self.hash(path) == sha256
        except FileNotFoundError:
            return False

    def _walk(
        self, directory: Path, prefix: str, ancestors: set[Path] | None, skip: str, *, is_search: bool
    ) -> Iterator[Entry]:
        """Yield the entries of a directory, and with `ancestors` also the entries of its subdirectories."""
        with os.scandir(directory) as listing:
            children = sorted(listing, key=lambda child: child.name)
        for child in children:
            name = prefix + child.name
            if skip and re.search(skip, name):
                continue
            self._show_progress()
            real = child.path
            status = None
            with suppress(FileNotFoundError):  # The job has deleted it, or it is a broken link.
                status = child.stat(follow_symlinks=False)
                if stat.S_ISLNK(status.st_mode):
                    with suppress(OSError):
                        target = self._resolve(child.path)
                        if not any(ancestor.is_relative_to(target) for ancestor in ancestors or ()):
                            status = target.stat()
                            real = str(target)
            if status is None:
                continue
            yield _make_entry(name, status)
            if ancestors is not None and stat.S_ISDIR(status.st_mode):
                with suppress(OSError if is_search else FileNotFoundError):
                    yield from self._walk(Path(real), f"{name}/", ancestors | {Path(real)}, skip, is_search=is_search)

    def _resolve(self, path: str) -> Path:
        real = Path(os.path.realpath(self._root / path))
        if not real.is_relative_to(self._root):
            raise OSError(errno.EXDEV, "it leads out of the volume", path)
        return real

    def _open_regular(self, path: str) -> int:
        flags = os.O_RDONLY | os.O_NONBLOCK  # Opening a FIFO would block.
        parent, _, name = path.rpartition("/")
        if parent not in self._real_parents:
            self._real_parents[parent] = self._resolve(parent)
        try:
            fd = os.open(f"{self._real_parents[parent]}/{name}", flags | os.O_NOFOLLOW)
        except OSError as error:
            if error.errno != errno.ELOOP:
                raise
            fd = os.open(self._resolve(path), flags)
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

    def _queue_reply(self, **fields: Any) -> None:
        """Add a reply to the buffer. A message of its own for each small file would take longer than the file."""
        self._replies.write(json.dumps(fields).encode() + b"\n")

    def _reply(self, **fields: Any) -> None:
        self._queue_reply(**fields)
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


def _write_at(fd: int, chunk: bytes, offset: int) -> int:
    """Write all of a chunk, and return the offset after it."""
    while chunk:
        written = os.pwrite(fd, chunk, offset)
        chunk = chunk[written:]
        offset += written
    return offset


def _sync_file_system(fd: int) -> None:
    """Make all writes to the file system of an open file durable. One fsync for each small file would take minutes."""
    import ctypes  # A worker's image may lack it, and its server only reads.

    if ctypes.CDLL(None, use_errno=True).syncfs(fd) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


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
    replies = os.fdopen(1, "wb", REPLY_BUFFER, closefd=False)
    try:
        make_server(Path(root), lifetime, sys.stdin.buffer, replies).serve()
    finally:
        lifetime.set_deadline(RECONNECT_SECONDS)


if __name__ == "__main__":
    main(Server, *sys.argv[1:])
