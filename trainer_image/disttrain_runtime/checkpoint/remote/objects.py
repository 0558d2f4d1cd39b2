"""Stores equal files once, for users that know nothing of each other.

A *holder* of an object is such a user, for example a checkpoint or a script's own save.

    <url>/objects/<SHA-256>/<ID>/data       the contents
    <url>/objects/<SHA-256>/<ID>/<holder>   a hold, which keeps them from being deleted
    <url>/objects/<SHA-256>/<ID>/closed     refuses new holders, because they are being deleted or are damaged

Object stores have no locks. A new holder therefore writes its hold and then looks for `closed`, while the last holder
writes `closed` and then looks for holds, so at least one of them sees the other. An ID is never used again, so the
late deletion of a partitioned pod cannot hit a newer upload. Functions raise StoreError.
"""

from __future__ import annotations

import hashlib
import os
import re
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError
from disttrain_runtime.checkpoint.remote.store import Store, StoreError
from disttrain_runtime.system.durable import CHUNK

OBJECTS = "objects"
SMALL_FILE_BYTES = 1024 * 1024
"""Sending a file of up to this size once more is cheaper than the requests that would avoid it."""
_LOCK_POLL_SECONDS = 0.05
_DATA = "data"
_CLOSED = "closed"
_KEY = re.compile(rf"({OBJECTS}/([0-9a-f]{{64}})/[0-9a-f]+)/(.+)")


class Hold(NamedTuple):
    """The parts of the key of a hold."""

    folder: str
    sha256: str
    holder: str


def add_file(store: Store, holder: str, source: BinaryIO, entry: FileEntry, locks: Path | None = None) -> str:
    """Hold the contents of a file, upload them unless they are stored, and return the key of the hold.

    Args:
        store: The job's directory in the bucket.
        holder: A relative path that no other holder uses.
        source: The file.
        entry: The size and digest that the file must have.
        locks: A directory through which the processes of a pod wait for each other's upload of the same contents.

    Raises:
        RejectedError: The file does not match `entry`.
    """
    with _take_turn(locks / f"{entry.sha256[:2]}.lock") if locks else nullcontext(lambda: None) as on_progress:
        found = _list_parts(store, f"{OBJECTS}/{entry.sha256}")
        closed = {part.folder for part in found if part.holder == _CLOSED}
        found = [part for part in found if part.folder not in closed]
        own = next((part.folder for part in found if part.holder == holder), "")
        for folder in (part.folder for part in found if part.holder == _DATA and not own):
            store.put(key := f"{folder}/{holder}", b"\n")
            if not store.exists(f"{folder}/{_CLOSED}") and store.size(locate_data(key)) == entry.bytes:
                return key
            delete_files(store, [key])
        key = f"{own or f'{OBJECTS}/{entry.sha256}/{uuid.uuid4().hex[:16]}'}/{holder}"
        if own and store.size(locate_data(key)) == entry.bytes:
            return key
        store.put(key, b"\n")
        try:
            send_file(store, locate_data(key), source, entry, on_progress)
        except RejectedError:
            delete_files(store, [] if own else [key])
            raise
        return key


@contextmanager
def _take_turn(lock: Path) -> Iterator[Callable[[], None]]:
    """Wait for a lock, and yield a function that tells the waiting processes of the progress of an upload."""
    lock.parent.mkdir(parents=True, exist_ok=True)
    seen = 0
    with ExitStack() as stack:
        while True:
            with suppress(BlockingIOError):
                stack.enter_context(file_lock(lock, wait=False))
                break
            if seen != (seen := lock.stat().st_mtime_ns):
                Path(os.devnull).write_bytes(bytes(CHUNK))  # Hang detection reads the I/O counters of this process.
            time.sleep(_LOCK_POLL_SECONDS)
        yield lock.touch


def send_file(
    store: Store, key: str, source: BinaryIO, entry: FileEntry, on_progress: Callable[[], object] = lambda: None
) -> None:
    """Upload a file. If it does not match `entry`, nothing is stored and RejectedError is raised."""
    mismatch = RejectedError(f"{entry.name} on the volume does not match its digest")
    has_failed = False

    def read_chunks() -> Iterator[bytes]:
        nonlocal has_failed
        digest = hashlib.sha256()
        source.seek(0)
        while chunk := source.read(min(CHUNK, entry.bytes - source.tell())):
            digest.update(chunk)
            on_progress()
            yield chunk
        if has_failed := digest.hexdigest() != entry.sha256:
            raise mismatch

    try:
        store.write(key, read_chunks(), entry.bytes)
    except StoreError:  # obstore replaces the error of an iterator by its own.
        if has_failed:
            raise mismatch from None
        raise


def locate_data(key: str) -> str:
    """Return the object with the contents, given the key of a hold or of an ordinary object."""
    return f"{match[1]}/{_DATA}" if (match := _KEY.fullmatch(key)) else key


def index_holders(keys: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the objects of each holder by their digests, given a listing of `OBJECTS`."""
    parts = set(_parse(keys))
    held: dict[str, dict[str, str]] = {}
    for part in sorted(parts, key=lambda part: part._replace(holder=_CLOSED) not in parts):  # An open one wins.
        if part._replace(holder=_DATA) in parts:
            held.setdefault(part.holder, {})[part.sha256] = f"{part.folder}/{_DATA}"
    return held


def mark_damaged(store: Store, key: str) -> None:
    """Make later holders of these contents upload them again. `key` names a hold or an ordinary object."""
    if match := _KEY.fullmatch(key):
        store.put(f"{match[1]}/{_CLOSED}", b"\n")


def list_holds(store: Store) -> dict[str, Hold]:
    """Return all holds by their keys, and finish the deletions that were interrupted."""
    parts = _list_parts(store, OBJECTS)
    holds = {f"{part.folder}/{part.holder}": part for part in parts if part.holder not in (_DATA, _CLOSED)}
    for folder in {part.folder for part in parts} - {hold.folder for hold in holds.values()}:
        _delete_unless_held(store, folder)
    return holds


def delete_files(store: Store, keys: Iterable[str], check: Callable[[], object] = lambda: None) -> None:
    """Delete ordinary objects and holds, each after a call of `check`. Contents go with their last hold."""
    for key in keys:
        check()
        store.delete([key])
        if match := _KEY.fullmatch(key):
            _delete_unless_held(store, match[1])


def _delete_unless_held(store: Store, folder: str) -> None:
    def is_held() -> bool:
        return any(part.holder not in (_DATA, _CLOSED) for part in _list_parts(store, folder))

    if not is_held():
        store.put(f"{folder}/{_CLOSED}", b"\n")
        if not is_held():
            store.remove(folder, first=_DATA)


def _list_parts(store: Store, path: str) -> list[Hold]:
    return _parse(store.list_files(path))


def _parse(keys: Iterable[str]) -> list[Hold]:
    return [Hold(*match.groups()) for match in map(_KEY.fullmatch, keys) if match]
