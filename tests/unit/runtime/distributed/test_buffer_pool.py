"""Reuse of message buffers."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.distributed.buffer_pool import MessagePool

pytestmark = pytest.mark.torch


def test_buffer_is_reused_after_last_release() -> None:
    pool = MessagePool()
    message = pool.acquire(4, torch.float32, users=2)
    address = message.values.data_ptr()
    message.release()
    assert pool.acquire(4, torch.float32).values.data_ptr() != address
    message.release()
    assert pool.acquire(4, torch.float64).values.data_ptr() != address
    assert pool.acquire(4, torch.float32).values.data_ptr() == address
