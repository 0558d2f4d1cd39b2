"""The copy that training waits for."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.buffers import PARALLEL_COPY_BYTES, SnapshotBuffers
from disttrain_runtime.checkpoint.tensor_file import parse

pytestmark = pytest.mark.torch


def weights(buffers: SnapshotBuffers, tensor: torch.Tensor) -> memoryview:
    body = buffers.capture({"model": {"w": tensor}}).finish().files["model.safetensors"].body
    assert body is not None
    return memoryview(body.map)


def test_training_may_go_on_changing_what_was_captured() -> None:
    weight = torch.ones(4)
    captured = weights(SnapshotBuffers(), weight)
    weight.zero_()
    assert bytes(captured) == bytes(torch.ones(4).numpy().tobytes())


def test_the_memory_is_used_again() -> None:
    buffers = SnapshotBuffers()
    first = weights(buffers, torch.ones(1000))
    second = weights(buffers, torch.zeros(1000))
    assert (
        torch.frombuffer(first, dtype=torch.float32).data_ptr()
        == torch.frombuffer(second, dtype=torch.float32).data_ptr()
    )


def test_state_that_has_grown_gets_more_memory() -> None:
    buffers = SnapshotBuffers()
    weights(buffers, torch.ones(10))
    files = buffers.capture({"model": {"w": torch.ones(10), "v": torch.ones(20)}}).finish().files
    assert parse(b"".join(bytes(p) for p in files["model.safetensors"].parts))["v"].shape == (20,)


def test_what_two_threads_copy_is_all_there_when_training_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    model = {str(n): torch.full((PARALLEL_COPY_BYTES // 32,), float(n)) for n in range(1, 17)}
    capture = SnapshotBuffers().capture({"model": model})
    for weight in reversed(model.values()):
        weight.zero_()
    saved = parse(b"".join(bytes(p) for p in capture.finish().files["model.safetensors"].parts))
    assert all(bool((saved[name] == int(name)).all()) for name in model)
