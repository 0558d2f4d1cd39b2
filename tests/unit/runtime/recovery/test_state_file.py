"""Tests the memory that holds one part of a snapshot."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.distributed.state_transfer import CHUNK, MAX_IN_FLIGHT, recv_chunks
from disttrain_runtime.recovery.snapshots import state_file
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch


def write_shard(file: StateFile, value: float, on_tensor=lambda: None) -> dict:
    tensors = {"w": torch.full((2, 3), value).t(), "empty": torch.ones(0, 3), "step": torch.tensor(value).bfloat16()}
    shard = {"model": tensors, "groups": [{"lr": value}]}
    packed = PackedState(shard)
    file.write(packed, Label(step=1), on_tensor)
    return shard


def test_file_is_reused_and_released() -> None:
    file = StateFile()
    write_shard(file, 1.0)
    allocated = file.allocated_bytes
    shard = write_shard(file, 2.0)
    torch.testing.assert_close(file.read(), shard)
    assert file.allocated_bytes == allocated
    file.release()
    assert (file.label, file.allocated_bytes) == (None, 0)


def test_writing_to_a_view_does_not_change_the_file() -> None:
    file = StateFile()
    shard = write_shard(file, 1.0)
    file.read()["model"]["w"].add_(1)
    torch.testing.assert_close(file.read(), shard)


def test_interrupted_copy_is_no_copy() -> None:
    file = StateFile()
    write_shard(file, 1.0)
    with pytest.raises(ZeroDivisionError):
        write_shard(file, 2.0, lambda: 1 / 0)
    assert file.label is None


def test_receiver_reuses_its_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, received, chunks = StateFile(), StateFile(), []
    shard = {"w": torch.arange(CHUNK)}
    sent.write(PackedState(shard), Label(step=1), lambda: None)

    def keep_chunks(tensors, *args):
        recv_chunks((chunks.append(chunk) or chunk for chunk in tensors), *args)

    monkeypatch.setattr(state_file, "recv_chunks", keep_chunks)
    with link_threads(2, 1) as groups:
        run_ranks(groups, lambda group: received.receive(group, 0) if group.rank else sent.send(group, 1))
    assert torch.equal(received.read()["w"], shard["w"])
    assert len(chunks) == 9 and len({chunk.data_ptr() for chunk in chunks}) <= MAX_IN_FLIGHT + 2
