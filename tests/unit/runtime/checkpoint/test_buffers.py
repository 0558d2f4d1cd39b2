"""Copying the training state into shared memory."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.task.snapshot import PARALLEL_COPY_BYTES, SnapshotBuffers
from disttrain_runtime.serialization.tensor_file import parse

pytestmark = pytest.mark.torch


def weights(buffers: SnapshotBuffers, tensor: torch.Tensor) -> memoryview:
    body = buffers.capture({"model": {"w": tensor}}).finish().files["model.safetensors"].body
    assert body is not None
    return memoryview(body.map)


def test_capture_is_independent_of_source() -> None:
    weight = torch.ones(4)
    captured = weights(SnapshotBuffers(), weight)
    weight.zero_()
    assert bytes(captured) == bytes(torch.ones(4).numpy().tobytes())


def test_buffers_are_reused() -> None:
    buffers = SnapshotBuffers()
    first = weights(buffers, torch.ones(1000))
    second = weights(buffers, torch.zeros(1000))
    assert (
        torch.frombuffer(first, dtype=torch.float32).data_ptr()
        == torch.frombuffer(second, dtype=torch.float32).data_ptr()
    )


def test_buffers_grow_with_state() -> None:
    buffers = SnapshotBuffers()
    weights(buffers, torch.ones(10))
    files = buffers.capture({"model": {"w": torch.ones(10), "v": torch.ones(20)}}).finish().files
    assert parse(b"".join(bytes(p) for p in files["model.safetensors"].parts))["v"].shape == (20,)


def test_parallel_copy_is_complete_on_return(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    model = {str(n): torch.full((PARALLEL_COPY_BYTES // 32,), float(n)) for n in range(1, 17)}
    capture = SnapshotBuffers().capture({"model": model})
    for weight in reversed(model.values()):
        weight.zero_()
    saved = parse(b"".join(bytes(p) for p in capture.finish().files["model.safetensors"].parts))
    assert all(bool((saved[name] == int(name)).all()) for name in model)
