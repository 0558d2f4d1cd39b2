"""Packing tensors into buckets."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.distributed.buckets import BufferPool, pack, unpack

pytestmark = pytest.mark.torch


def test_differences_reuse_pool_memory_in_single_precision() -> None:
    pool = BufferPool()
    ones = [torch.ones(3), torch.ones(2, 2, dtype=torch.bfloat16), torch.ones(2)]
    first = pack(ones, pool)
    second = pack([3 * tensor for tensor in ones], pool, minus=ones)
    assert [bucket.flat.data_ptr() for bucket in first] == [bucket.flat.data_ptr() for bucket in second]
    assert [tensor.tolist() for tensor in unpack(second, ones)] == [[2.0] * 3, [[2.0, 2.0]] * 2, [2.0] * 2]
    assert all(bucket.flat.dtype is torch.float32 for bucket in second)
