"""Copies a local file or directory into a job's folder, such as a base model or a data set.

All files travel in one stream, which both sides hash as it passes, so that a small file costs no round trip. The pod
collects them in a hidden directory, and moves them into place once all are verified and durable. A file that the volume
already has is not sent again, and a partial one is continued.
"""

from __future__ import annotations

import errno
import hashlib
import os
import posixpath
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from disttrain.sdk import errors
from disttrain.sdk.volume import locate
from disttrain.sdk.volume.access import UPLOAD_CHUNK, Progress, Volume, explain_upload_error, make_keep_alive
from disttrain.sdk.volume.protocol import Session
from disttrain_contract import paths

_RESERVED = frozenset({
    paths.CHECKPOINTS, paths.FENCE, paths.LOGS, paths.PACKAGES, paths.PREPARATION, paths.PREVIOUS_RUNS, paths.PRIVACY,
    paths.RUN_RECORD, paths.SOURCES, paths.CACHES,
})  # fmt: skip
"""The entries of a job's folder that only the runtime writes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Uploaded:
    """The result of an upload.

    Attributes:
        path: The path of the copy in the job's pods.
        files: The number of files.
        size: Their total size in bytes.
        transferred: The bytes that were not already on the volume.
    """

    path: str
    files: int
    size: int
    transferred: int


@dataclass(frozen=True, slots=True)
class LocalEntry:
    """A file or directory to upload. `name` is its path below the source, and is empty for the source itself."""

    name: str
    path: str
    status: os.stat_result

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory."""
        return stat.S_ISDIR(self.status.st_mode)


def list_local_entries(source: str | os.PathLike[str]) -> list[LocalEntry]:
    """Return a file, or a directory followed by its contents. Links are followed, as a model's cache consists of them.

    Raises:
        BadInput: Something cannot be read, is a special file, or is a link to a directory that contains it.
    """
    try:
        return list(_walk(str(Path(source).expanduser()), "", frozenset()))
    except OSError as error:
        raise _describe_read_error(error) from error


def _walk(path: str, name: str, ancestors: frozenset[str]) -> Iterator[LocalEntry]:
    entry = LocalEntry(name, path, os.stat(path))  # noqa: PTH116 - pathlib doubles the time for small files
    if not entry.is_directory and not stat.S_ISREG(entry.status.st_mode):
        raise errors.BadInput(f"{path} is a special file, which cannot be copied", hint="remove it")
    yield entry
    if entry.is_directory:
        if (real := os.path.realpath(path)) in ancestors:
            raise errors.BadInput(f"{path} is a link to a directory that contains it", hint="remove the link")
        inner = ancestors | {real}
        for child in sorted(os.listdir(path)):  # noqa: PTH208
            yield from _walk(f"{path}{os.sep}{child}", posixpath.join(name, child), inner)


def _describe_read_error(error: OSError) -> errors.BadInput:
    return errors.BadInput(f"cannot read {error.filename}: {error.strerror}")


def choose_target(volume: Volume, job: str, spec: Mapping[str, Any], path: str, source: LocalEntry) -> str:
    """Return the path on the volume that `path` means, by the rules of a download.

    Raises:
        BadInput: The path is outside the job's folder, belongs to the runtime, or is in a working directory that the
            job has yet to create.
    """
    job_dir = str(paths.job_dir(paths.CHECKPOINT_MOUNT, job))
    hint = f"use a path in the job's folder, such as {job}:/data, which its pods see as $DISTTRAIN_JOB_DIR/data"
    if f"{path}/".startswith(f"{job_dir}/"):
        target = path
    elif path.startswith("/") or not (spec.get("source") or spec.get("workingDir")):
        target = f"{job_dir}/{path}"
    else:
        target = f"{locate.list_working_directories(job, spec)[0]}/{path}"
    target = posixpath.normpath(target)
    if not f"{target}/".startswith(f"{job_dir}/"):
        raise errors.BadInput(f"{job}:{path} is {target}, which is outside the job's folder", hint=hint)
    target = job + target.removeprefix(job_dir)
    name = Path(os.path.abspath(source.path)).name  # noqa: PTH100 - a link keeps its own name
    is_place = posixpath.basename(path) in ("", ".", "..")
    if is_place or (not source.is_directory and _is_directory(volume, target)) or target == job:
        target = f"{target}/{name}"
    first = target.split("/")[1]
    if not first or first in _RESERVED or path.startswith("@"):
        raise errors.BadInput(f"{job}:/{first} belongs to the runtime, so nothing can be copied there", hint=hint)
    # The agent would take such files for the results of an earlier run with other code.
    if first == paths.WORK and spec.get("source") and not _is_directory(volume, f"{job}/{paths.WORK}"):
        raise errors.BadInput(f"job {job} has not created its working directory yet", hint=hint)
    return target


def _is_directory(volume: Volume, path: str) -> bool:
    try:
        return volume.describe(path).kind == "directory"
    except errors.NoSuchFile:
        return False


def upload_entries(volume: Volume, entries: Sequence[LocalEntry], target: str, on_progress: Progress) -> Uploaded:
    """Copy the result of `list_local_entries` to a path on the volume. See `Client.upload` for the errors."""
    try:
        return volume.run(lambda session: _upload(session, entries, target, on_progress))
    except OSError as error:
        raise _describe_read_error(error) from error
    except errors.VolumeError as error:
        if error.code is None:
            raise
        raise explain_upload_error(error, volume.description, entries[0].path) from error


def _upload(session: Session, entries: Sequence[LocalEntry], target: str, on_progress: Progress) -> Uploaded:
    files = [entry for entry in entries if not entry.is_directory]
    directories = [entry.name for entry in entries if entry.is_directory]
    sizes = {file.name: file.status.st_size for file in files}
    stored = session.call("begin_upload", path=target, sizes=sizes, directories=directories)
    keep_alive = make_keep_alive(session)
    missing: list[tuple[LocalEntry, int]] = []
    for file in files:
        candidate = stored.get(file.name)
        if candidate is None or _hash_prefix(file, candidate["size"], keep_alive) != candidate["sha256"]:
            missing.append((file, 0))
        elif not candidate["is_in_place"]:
            missing.append((file, candidate["size"]))
    total = sum(sizes.values())
    transferred = sum(file.status.st_size - offset for file, offset in missing)
    requests = [(file.name, offset, file.status.st_size, file.status.st_mode) for file, offset in missing]
    session.request("store", files=requests)
    digest = hashlib.sha256()
    done = total - transferred
    for chunk in _read_stream(missing):
        digest.update(chunk)
        session.write(chunk)
        done += len(chunk)
        on_progress(done, total)
    session.write(digest.digest())
    session.receive()
    return Uploaded(path=str(paths.CHECKPOINT_MOUNT / target), files=len(files), size=total, transferred=transferred)


def _hash_prefix(file: LocalEntry, size: int, keep_alive: Callable[[], None]) -> str:
    digest = hashlib.sha256()
    for chunk in _read_range(file, 0, size):
        digest.update(chunk)
        keep_alive()
    return digest.hexdigest()


def _read_stream(missing: Sequence[tuple[LocalEntry, int]]) -> Iterator[bytes]:
    """Yield the rest of each file from its offset. Small files share a chunk."""
    chunks = []
    size = 0
    for file, offset in missing:
        for chunk in _read_range(file, offset, file.status.st_size):
            chunks.append(chunk)
            size += len(chunk)
            if size >= UPLOAD_CHUNK:
                yield b"".join(chunks)
                chunks = []
                size = 0
    if chunks:
        yield b"".join(chunks)


def _read_range(file: LocalEntry, start: int, end: int) -> Iterator[bytes]:
    with open(file.path, "rb", buffering=0) as local:  # noqa: PTH123
        local.seek(start)
        while start < end and (chunk := local.read(min(UPLOAD_CHUNK, end - start))):
            start += len(chunk)
            yield chunk
        now = os.fstat(local.fileno())
    if start < end or (now.st_size, now.st_mtime_ns) != (file.status.st_size, file.status.st_mtime_ns):
        raise OSError(errno.ESTALE, "it changed during the upload, so no file on the volume was replaced", file.path)
