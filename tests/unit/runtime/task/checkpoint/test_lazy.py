"""Reading single tensors and regions of a checkpoint, with and without torch."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Fingerprint, ParameterShape
from disttrain_runtime.errors import StorageError
from disttrain_runtime.serialization.splits import DimSplit, compute_slice_bounds
from disttrain_runtime.serialization.structure import TensorSlice
from disttrain_runtime.task.checkpoint import lazy
from disttrain_runtime.task.checkpoint.restore import read_checkpoint, verify
from support.checkpoints import SAMPLING, CheckpointDir, capture, flip_last_bit
from support.task_checkpoints import SOLO

pytestmark = pytest.mark.torch

FULL = torch.arange(60, dtype=torch.float32).reshape(5, 4, 3)
FINGERPRINT = Fingerprint(
    parameters=(ParameterShape("w", "float32", (5, 4, 3)), ParameterShape("count", "int64", ())), optimizer="SGD"
)
GRIDS = [(1, 1, 1), (4, 1, 1), (1, 3, 1), (2, 1, 2), (2, 2, 2)]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lazy, "BLOCK_BYTES", 28)


def save_and_open(job: CheckpointDir, grid: tuple[int, ...]) -> dict[str, Any]:
    """Commit `FULL` with this many slices per dimension, some of which may be empty, and return the lazy model."""
    positions = list(product(*map(range, grid)))
    files = {}
    for shard, position in enumerate(positions):
        offsets, sizes = compute_slice_bounds(FULL.shape, list(map(DimSplit, range(3), grid, position, strict=True)))
        values = FULL[tuple(slice(o, o + n) for o, n in zip(offsets, sizes, strict=True))]
        model = {"w": TensorSlice(values, offsets, tuple(FULL.shape)), "count": torch.tensor(7)}
        files |= capture({f"part_{shard}": {"model": model}}, shard)
    path = job.commit(1, files, fingerprint=FINGERPRINT)
    found = verify(path, 1, ExpectedCheckpoint(job="mnist", sampling=SAMPLING, fingerprint=FINGERPRINT))
    return dict(read_checkpoint(path, found, SOLO, {})["model"])


@pytest.mark.parametrize("grid", GRIDS)
def test_any_region_of_any_sharding(job: CheckpointDir, grid: tuple[int, ...]) -> None:
    model = save_and_open(job, grid)
    assert torch.equal(model["count"], torch.tensor(7)) and torch.equal(model["w"].read(), FULL)
    for index in product([slice(None), slice(1, 3), slice(2, 3), slice(3, 3)], repeat=3):
        assert torch.equal(model["w"][index], FULL[index]), index


def test_region_reads_only_its_files_and_checks_them(job: CheckpointDir) -> None:
    model = save_and_open(job, (2, 1, 1))
    flip_last_bit(job.volume.path(1) / "part_1.safetensors")
    assert torch.equal(model["w"][(slice(0, 3),)], FULL[:3])
    with pytest.raises(StorageError, match="part_1.safetensors.*differs from what rank 0 has just verified"):
        model["w"].read()


@pytest.mark.parametrize("grid", GRIDS)
def test_reader_without_torch_assembles_slices(job: CheckpointDir, grid: tuple[int, ...]) -> None:
    save_and_open(job, grid)
    checkpoint = StoredCheckpoint.open(job.volume.path(1))
    tensors = checkpoint.list_tensors()
    assert torch.frombuffer(checkpoint.read_tensor(tensors["w"]), dtype=torch.float32).tolist() == list(range(60))
    assert int.from_bytes(checkpoint.read_tensor(tensors["count"]), "little") == 7
    flip_last_bit(job.volume.path(1) / "part_0.safetensors")
    with pytest.raises(ValueError, match="part_0.safetensors does not match its digest"):
        StoredCheckpoint.open(job.volume.path(1)).read_tensor(tensors["w"])
