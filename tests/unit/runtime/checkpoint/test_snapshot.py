"""Copying the training state into the files of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.sharing import SnapshotFile
from disttrain_runtime.checkpoint.task.snapshot import SnapshotBuffers
from disttrain_runtime.serialization.tensor_file import parse

pytestmark = pytest.mark.torch


def join(files: Mapping[str, SnapshotFile]) -> dict[str, bytes]:
    return {name: b"".join(file.parts) for name, file in files.items()}


def capture_weight(buffers: SnapshotBuffers, weight: torch.Tensor, *, is_stable: bool = False) -> torch.Tensor:
    body = buffers.capture({"model": {"w": weight}}, {}, is_stable=is_stable)["model.safetensors"].parts[1]
    return torch.frombuffer(body, dtype=torch.float32)


def test_capture_is_independent_of_source() -> None:
    weight = torch.ones(4)
    captured = capture_weight(SnapshotBuffers(), weight)
    weight.zero_()
    assert captured.tolist() == [1.0] * 4


def test_buffers_are_reused() -> None:
    buffers = SnapshotBuffers()
    first, second = capture_weight(buffers, torch.ones(1000)), capture_weight(buffers, torch.zeros(1000))
    assert first.data_ptr() == second.data_ptr()


def test_buffers_grow_with_state() -> None:
    buffers = SnapshotBuffers()
    capture_weight(buffers, torch.ones(10))
    files = buffers.capture({"model": {"w": torch.ones(10), "v": torch.ones(20)}}, {})
    assert parse(join(files)["model.safetensors"])["v"].tolist() == [1.0] * 20


def test_stable_state_is_not_copied() -> None:
    weight = torch.ones(4)
    assert capture_weight(SnapshotBuffers(), weight, is_stable=True).data_ptr() == weight.data_ptr()
    model = {"a": torch.randn(2, 3).t(), "frozen": torch.randn(5), "half": torch.randn(3).half(), "e": torch.ones(0)}
    buffers, frozen = SnapshotBuffers(), {"model": {"frozen": model["frozen"]}}
    contents = [join(buffers.capture({"model": model}, frozen, is_stable=each)) for each in (False, True, False)]
    assert contents[0] == contents[1] == contents[2]
