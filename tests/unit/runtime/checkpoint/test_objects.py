"""Files that several holders share in a bucket."""

from __future__ import annotations

import hashlib
import io
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError
from disttrain_runtime.checkpoint.remote.objects import (
    OBJECTS,
    add_file,
    delete_files,
    index_holders,
    list_holds,
    locate_data,
)
from disttrain_runtime.checkpoint.remote.store import PART_BYTES, Store
from disttrain_runtime.system import procfs
from disttrain_runtime.system.durable import CHUNK
from support.remote_checkpoints import memory_store

WEIGHTS = b"weights"


def add(store: Store, holder: str) -> str:
    entry = FileEntry("model", len(WEIGHTS), hashlib.sha256(WEIGHTS).hexdigest())
    return add_file(store, holder, io.BytesIO(WEIGHTS), entry)


def read(store: Store, hold: str) -> bytes:
    return b"".join(store.read(locate_data(hold)))


def interrupt(store: Store, at: int, action: Callable[[], object]) -> Store:
    """Return another client of the store, before whose request number `at` the action happens."""
    requests = iter(range(100))

    class Client:
        def __getattr__(self, name: str) -> Any:
            if next(requests) == at:
                action()
            return getattr(store._client, name)

    return Store(Client(), store.url)


def test_contents_go_with_their_last_holder() -> None:
    store = memory_store()
    first, second = add(store, "script"), add(store, "checkpoint")
    assert locate_data(first) == locate_data(second)
    delete_files(store, [first])
    assert read(store, second) == WEIGHTS
    delete_files(store, [second])
    assert store.list_files(OBJECTS) == {}


@pytest.mark.parametrize("at", range(7))
def test_new_holder_during_a_deletion(at: int) -> None:
    store, holds = memory_store(), []
    delete_files(interrupt(store, at, lambda: holds.append(add(store, "new"))), [add(store, "old")])
    assert [read(store, hold) for hold in holds] == [WEIGHTS]


@pytest.mark.parametrize("at", range(4))
def test_deletion_while_a_holder_is_added(at: int) -> None:
    store = memory_store()
    old = add(store, "old")
    new = add(interrupt(store, at, lambda: delete_files(store, [old])), "new")
    assert (read(store, new), list(list_holds(store))) == (WEIGHTS, [new])


def test_retry_avoids_contents_that_are_being_deleted() -> None:
    store = memory_store()
    folder = locate_data(add(store, "interrupted")).removesuffix("/data")
    store.put(f"{folder}/closed", b"")
    hold = add(store, "interrupted")
    assert list(index_holders(store.list_files(OBJECTS))["interrupted"].values()) == [locate_data(hold)]
    store.remove(folder, first="data")
    assert read(store, hold) == WEIGHTS


def test_waiting_for_another_upload_counts_as_progress(tmp_path: Path) -> None:
    store, data = memory_store(), bytes(2 * CHUNK)
    entry = FileEntry("model", len(data), hashlib.sha256(data).hexdigest())
    pool = ThreadPoolExecutor(1)
    waiter = pool.submit(threading.get_native_id).result()
    waits = []

    class Source(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            waits.append(pool.submit(add_file, store, "checkpoint", io.BytesIO(), entry, tmp_path))
            deadline = time.monotonic() + 30
            while procfs.read_thread_io_bytes(waiter) < len(waits) * CHUNK:
                assert time.monotonic() < deadline
                time.sleep(0.01)
            return super().read(size)

    with pool:
        hold = add_file(store, "script", Source(data), entry, tmp_path)
    assert locate_data(waits[0].result()) == locate_data(hold)


def test_interrupted_deletion_is_finished() -> None:
    store = memory_store()
    store.delete([add(store, "old")])
    assert list_holds(store) == store.list_files(OBJECTS) == {}


@pytest.mark.parametrize("size", [10, PART_BYTES + 1])
def test_changed_file_is_not_stored(size: int) -> None:
    store = memory_store()
    with pytest.raises(RejectedError, match="does not match its digest"):
        add_file(store, "script", io.BytesIO(bytes(size)), FileEntry("model", size, "0" * 64))
    assert store.list_files(OBJECTS) == {}
