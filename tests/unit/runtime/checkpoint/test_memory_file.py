"""Tests the copy of a pod's memory that an agent stores on the volume."""

from __future__ import annotations

import mmap
import os
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_runtime.checkpoint.memory_file import (
    TASK_CALL,
    Label,
    StateKey,
    store_copy,
    store_states,
    take_stored_copy,
    write_label,
)
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.system.syscalls import memfd_create

LABEL = Label(7, call=1, attempts=1, total_bytes=5)


def store(folder: Path, label: Label = LABEL) -> int | None:
    fd = memfd_create("state")
    try:
        os.pwrite(fd, b"state", mmap.PAGESIZE)
        write_label(fd, label)
        return store_copy(fd, folder)
    finally:
        os.close(fd)


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    volume = Volume(tmp_path, "call-0001")
    volume.create()
    return volume


def test_copy_is_stored_once_and_loaded_twice(tmp_path: Path, volume: Volume) -> None:
    assert [store(tmp_path), store(tmp_path)] == [7, None]
    (path,) = volume.checkpoints.iterdir()
    assert path.read_bytes().endswith(b"state")
    assert take_stored_copy(volume, 7, 2) is None
    assert [take_stored_copy(volume, 6, 2) for _ in range(3)] == [(path, 7), (path, 7), None]


def test_shard_and_saved_step_are_not_stored(tmp_path: Path, volume: Volume) -> None:
    assert store(tmp_path, replace(LABEL, world_size=2)) is None
    volume.path(7).mkdir()
    assert store(tmp_path) is None


@pytest.mark.parametrize("offset", [0, mmap.PAGESIZE + 2])
def test_damaged_copy_is_skipped(tmp_path: Path, volume: Volume, offset: int) -> None:
    store(tmp_path)
    (path,) = volume.checkpoints.iterdir()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"\x09", offset)
    assert take_stored_copy(volume, 0, 2) is None


def test_copy_needs_the_state_of_each_rank(tmp_path: Path, volume: Volume) -> None:
    store(tmp_path, replace(LABEL, group=4, num_ranks=3))
    store_states(volume, {StateKey(4, 7, 0): b"a", StateKey(4, 7, 1): b"b", StateKey(4, 6, 2): b"c"})
    assert take_stored_copy(volume, 0, 3) is None
    assert take_stored_copy(volume, 0, 2) is not None
    (volume.checkpoints / StateKey(4, 7, 1).file_name).write_bytes(b"damaged")
    assert take_stored_copy(volume, 0, 2) is None


def test_copy_of_another_task_is_not_loaded(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    volume.create()
    assert store(tmp_path, replace(LABEL, call=TASK_CALL, owner=5)) == 7
    assert take_stored_copy(volume, 0, 2, owner=9) is None
    assert take_stored_copy(volume, 0, 2, owner=5) is not None
