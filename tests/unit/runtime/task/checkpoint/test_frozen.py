"""Frozen parameters and static files are stored once, and tied parameters are not stored twice."""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_contract.messages import Checkpoint
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.manager import StartingPoint
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, Fingerprint, ParameterShape, RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.store import Store
from disttrain_runtime.checkpoint.sharing import CheckpointFile, FileWriter
from disttrain_runtime.errors import StorageError
from disttrain_runtime.task.checkpoint.files import TaskFiles, make_static_files
from support.checkpoints import SAMPLING, CheckpointDir, flip_last_bit
from support.remote_checkpoints import memory_store, new_volume
from support.task_checkpoints import SavingRank, load_state, start_rank

pytestmark = pytest.mark.torch

FROZEN, SIZE = "frozen-model.safetensors", 10_000
FINGERPRINT = Fingerprint(
    parameters=tuple(
        ParameterShape(name, "float32", (SIZE if name in ("base", "head") else 4,))
        for name in ("w", "base", "head", "average")
    ),
    optimizer="SGD",
)
EXPECTED = ExpectedCheckpoint(job="mnist", sampling=SAMPLING, fingerprint=FINGERPRINT)


def make_model() -> dict[str, torch.Tensor]:
    base = torch.arange(float(SIZE))
    return {"w": torch.zeros(4), "base": base, "head": base.detach(), "average": torch.zeros(4)}


def select_frozen(model: dict[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    return {"model": {name: tensor for name, tensor in model.items() if name != "w"}}


@dataclass
class Process:
    """The model, the files and the writer of one rank."""

    job: CheckpointDir
    model: dict[str, torch.Tensor] = field(default_factory=make_model)
    files: TaskFiles = field(default_factory=TaskFiles)
    writer: FileWriter = field(default_factory=FileWriter)

    def capture(self) -> dict[str, CheckpointFile]:
        files = self.files.capture({"model": self.model}, select_frozen(self.model))
        return files | make_static_files({"notes.txt": b"notes"})

    def save(self, step: int) -> Path:
        self.model["w"].fill_(step)
        return self.job.commit(step, self.capture(), self.writer, fingerprint=FINGERPRINT)


def load(path: Path) -> dict[str, list[float]]:
    return {name: tensor.tolist() for name, tensor in load_state(path, EXPECTED)["model"].items()}


def restore(job: CheckpointDir, model: dict[str, torch.Tensor]) -> StartingPoint:
    """Restore a checkpoint whose frozen file is damaged."""
    rank = SavingRank(job, job.fence.holder.incarnation, expected=EXPECTED)
    assert rank.restore().needs_repair
    rank.repair({"model": model}, select_frozen(model))
    return rank.restore()


def test_shared_files_outlive_retention(job: CheckpointDir) -> None:
    rank, process, sizes = start_rank(job, keep=1, expected=EXPECTED), Process(job), []
    for step in (1, 2, 3):
        event = rank.save(step, process.capture())
        assert isinstance(event, Checkpoint)
        sizes.append(event.bytes)
    assert 4 * SIZE < sizes[0] < 8 * SIZE and max(sizes[1:]) < SIZE
    assert job.volume.steps() == (3,)
    assert load(job.volume.path(3)) == {name: tensor.tolist() for name, tensor in process.model.items()}
    assert StoredCheckpoint.open(job.volume.path(3)).read_static_file("notes.txt") == b"notes"


def test_new_process_links_only_equal_file(job: CheckpointDir) -> None:
    first, second, other = Process(job).save(1), Process(job).save(2), Process(job)
    other.model["base"][-1] = 0
    third = other.save(3)
    assert (first / FROZEN).samefile(second / FROZEN) and (first / "static-notes.txt").samefile(
        third / "static-notes.txt"
    )
    assert (load(second)["head"][-1], load(third)["head"][-1]) == (SIZE - 1, 0)


def test_tensor_that_changes_leaves_frozen_file(job: CheckpointDir) -> None:
    process, paths = Process(job), []
    for step in (1, 2, 3):
        process.model["average"].data.add_(1)  # This does not advance the version counter.
        paths.append(process.save(step))
    assert [load(path)["average"][0] for path in paths] == [1, 2, 3]
    assert (paths[1] / FROZEN).samefile(paths[2] / FROZEN)


def test_change_before_the_first_save_is_noticed(job: CheckpointDir) -> None:
    process, paths = Process(job), []
    process.files.record_frozen({"model": process.model}, select_frozen(process.model))
    for step in (1, 2):
        process.model["average"].data.add_(1)
        paths.append(process.save(step))
    assert (paths[0] / FROZEN).samefile(paths[1] / FROZEN)


def test_each_checkpoint_has_copy_without_hard_links(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(os, "link", refuse)
    process = Process(job)
    assert load(process.save(1))["base"] == load(process.save(2))["base"] == process.model["base"].tolist()


@pytest.mark.parametrize("damage", [flip_last_bit, Path.unlink, partial(os.truncate, length=9)])
def test_next_save_repairs_damaged_file(job: CheckpointDir, damage: Callable[[Path], None]) -> None:
    process = Process(job)
    paths = [process.save(1), process.save(2)]
    damage(paths[1] / FROZEN)
    if (paths[1] / FROZEN).exists():
        os.utime(paths[1] / FROZEN, ns=(0, 0))  # The clock of the file system may not have advanced since the save.
    paths.append(process.save(3))
    assert [load(path)["w"][0] for path in paths] == [1, 2, 3]


def test_read_back_stops_links_to_silently_damaged_file(job: CheckpointDir) -> None:
    Process(job).save(1)
    os.utime(job.volume.path(1) / FROZEN, ns=(0, 0))
    process = Process(job)
    path = process.save(2)
    flip_last_bit(path / FROZEN)
    os.utime(path / FROZEN, ns=(0, 0))
    with pytest.raises(RejectedError, match=FROZEN):
        ReadBackVerifier().try_verify(path, 2)
    assert load(process.save(3))["base"] == load(path)["base"]


def test_only_equal_model_replaces_damaged_file(job: CheckpointDir) -> None:
    flip_last_bit(Process(job).save(1) / FROZEN)
    (job.volume.path(1) / "static-notes.txt").unlink()
    other = make_model()
    other["base"][[1, 2]] = other["base"][[2, 1]]
    with pytest.raises(StorageError, match=f"cannot replace it .step 1: {FROZEN} does not match its digest"):
        restore(job, other)
    assert restore(job, make_model()).step == 1
    assert load(job.volume.path(1))["base"] == make_model()["base"].tolist()


def test_repair_leaves_out_tensor_that_has_left_frozen_file(job: CheckpointDir) -> None:
    process = Process(job)
    process.capture()
    process.model["average"].add_(1)
    flip_last_bit(process.save(2) / FROZEN)
    assert restore(job, make_model()).step == 2
    assert load(job.volume.path(2)) == {name: tensor.tolist() for name, tensor in process.model.items()}


@pytest.mark.parametrize("digests", [b"{", b"[]", b'{"other": ""}'])
def test_checkpoint_with_malformed_digests_is_skipped(job: CheckpointDir, digests: bytes) -> None:
    process = Process(job)
    process.save(1)
    files = process.capture() | {"digests-model.json": CheckpointFile([digests])}
    job.commit(2, files, process.writer, fingerprint=FINGERPRINT)
    assert SavingRank(job, job.fence.holder.incarnation, expected=EXPECTED).restore().step == 1


def record_uploads(store: Store, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    paths: list[str] = []
    write = store.write

    def record(path: str, chunks: Any, size: int) -> None:
        paths.append(path)
        write(path, chunks, size)

    monkeypatch.setattr(store, "write", record)
    return paths


def test_remote_keeps_one_copy_while_it_is_needed(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    store, process = memory_store(), Process(job)
    remote, uploads = RemoteCheckpoints(store, job.fence), record_uploads(store, monkeypatch)
    stored, digests = [], set()
    for step in (1, 2, 3, 4, 5):
        if step == 4:
            process = Process(job)
            process.model["base"][0] = -1
        digests.add(hashlib.sha256((process.save(step) / FROZEN).read_bytes()).hexdigest())
        remote.copy(job.volume, step, keep=2)
        stored.append([store.exists(path) for path in uploads if path.split("/")[1] in digests])
    assert stored == [[True], [True], [True], [True, True], [False, True]]
    fresh = new_volume(job, FenceHolder("uid", 2))
    assert RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, EXPECTED, ()).step == 5
    assert load(fresh.volume.path(5)) == load(job.volume.path(5))


def test_damaged_remote_file_is_replaced(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    store = memory_store()
    uploads, original = record_uploads(store, monkeypatch), (Process(job).save(1) / FROZEN).read_bytes()
    RemoteCheckpoints(store, job.fence).copy(job.volume, 1, keep=2)
    (path,) = (path for path in uploads if hashlib.sha256(original).hexdigest() in path)
    store.put(path, bytes(len(original)))

    fresh = new_volume(job, FenceHolder("uid", 2))
    RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, EXPECTED, ())
    assert restore(fresh, make_model()).step == 1
    fresh.fence.claim()
    Process(fresh).save(2)
    RemoteCheckpoints(store, fresh.fence).copy(fresh.volume, 2, keep=2)
    assert b"".join(store.read(path)) == original


def test_checkpoint_with_a_late_buffer_fits_the_initial_model(job: CheckpointDir) -> None:
    initial = replace(EXPECTED.fingerprint, parameters=EXPECTED.fingerprint.parameters[1:])
    expected = replace(EXPECTED, fingerprint=initial)
    rank, process = start_rank(job, expected=expected), Process(job)
    rank.fingerprint = EXPECTED.fingerprint
    rank.save(1, process.capture())
    assert load_state(job.volume.path(1), expected)["model"].keys() == process.model.keys()
    assert StoredCheckpoint.open(job.volume.path(1)).list_tensors().keys() == process.model.keys()
