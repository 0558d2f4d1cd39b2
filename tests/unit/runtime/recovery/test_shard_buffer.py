"""Tests the memory that holds one copy of a shard."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.recovery.memory.shard_buffer import PackedShard, ShardBuffer

pytestmark = pytest.mark.torch


def write_shard(buffer: ShardBuffer, value: float, on_tensor=lambda: None) -> dict:
    tensors = {"w": torch.full((2, 3), value).t(), "empty": torch.ones(0, 3), "step": torch.tensor(value).bfloat16()}
    shard = {"model": tensors, "groups": [{"lr": value}]}
    packed = PackedShard(shard)
    buffer.write(packed, Label(1, tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes), on_tensor)
    return shard


def test_buffer_is_reused_and_released() -> None:
    buffer = ShardBuffer()
    write_shard(buffer, 1.0)
    allocated = buffer.allocated_bytes
    shard = write_shard(buffer, 2.0)
    torch.testing.assert_close(buffer.read(), shard)
    assert buffer.allocated_bytes == allocated
    buffer.release()
    assert (buffer.label, buffer.allocated_bytes) == (None, 0)


def test_writing_to_a_view_does_not_change_the_buffer() -> None:
    buffer = ShardBuffer()
    shard = write_shard(buffer, 1.0)
    buffer.read()["model"]["w"].add_(1)
    torch.testing.assert_close(buffer.read(), shard)


def test_interrupted_copy_is_no_copy() -> None:
    buffer = ShardBuffer()
    write_shard(buffer, 1.0)
    with pytest.raises(ZeroDivisionError):
        write_shard(buffer, 2.0, lambda: 1 / 0)
    assert buffer.label is None
