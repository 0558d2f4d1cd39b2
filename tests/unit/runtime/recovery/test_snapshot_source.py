"""The files of a checkpoint have the values of its snapshot, or are not written."""

from __future__ import annotations

import errno

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint import sharing
from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.state_file import StateFile, build_state_file
from disttrain_runtime.recovery.snapshots.writer import SHARED_KEY
from disttrain_runtime.serialization.packed import FlatState, PackedState

pytestmark = pytest.mark.torch


class Snapshot:
    """Has a tensor of each kind."""

    def __init__(self):
        self.live = {name: torch.randn(3, 5) for name in ("own", "shared", "frozen")}
        self.live |= {"strided": torch.randn(4, 6).half()[:, ::2], "empty": torch.ones(0), "step": torch.tensor(1)}
        state = FlatState({"state": self.live})
        self.packed = PackedState(state, {("state", "shared"): "a1", ("state", "frozen"): "frozen#0"})
        self.file, shared = StateFile(), StateFile()
        self.file.write(self.packed)
        shared.write(PackedState({SHARED_KEY: {"a1": self.live["shared"]}}))
        self.is_cancelled = False
        self.source = SavedSnapshot([self.file, shared], None).open_source(state, lambda: self.is_cancelled)


def test_files_ignore_later_steps(monkeypatch):
    monkeypatch.setattr(sharing, "LARGE_BYTES", 50)
    snapshot = Snapshot()
    tensors = snapshot.live | {"transposed": snapshot.live["own"].t(), "computed": torch.ones(2)}
    expected = b"".join(LIVE_TENSORS.build_file(tensors).read())
    file = snapshot.source.build_file(tensors)
    for name in tensors.keys() - {"frozen"}:
        tensors[name].add_(1)
    assert b"".join(file.read()) == b"".join(map(bytes, file.read_blocks())) == expected
    assert file.size == len(expected)


def test_tensors_are_not_copied(monkeypatch):
    monkeypatch.setattr("disttrain_runtime.recovery.snapshots.source.copy_to_host", None)
    snapshot = Snapshot()
    for tensor in snapshot.live["own"].t(), *(snapshot.live[name] for name in ("own", "shared", "frozen", "strided")):
        snapshot.source.build_part(tensor)


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda snapshot: snapshot.file.write(snapshot.packed, Label(step=1)), errno.ETIMEDOUT),
        (lambda snapshot: snapshot.file.release(), errno.ETIMEDOUT),
        (lambda snapshot: snapshot.live["frozen"].data.add_(1), errno.EAGAIN),
        (lambda snapshot: setattr(snapshot, "is_cancelled", True), errno.ECANCELED),
    ],
)
def test_change_fails_write(change, code):
    snapshot = Snapshot()
    chunks = snapshot.source.build_file(snapshot.live).read()
    next(chunks)
    change(snapshot)
    with pytest.raises(OSError, check=lambda error: error.errno == code):
        list(chunks)


def test_state_file_has_same_bytes(tmp_path):
    snapshot = Snapshot()
    (path := tmp_path / "file").touch()
    StateFile(path).write(snapshot.packed)
    assert b"".join(build_state_file(snapshot.packed, snapshot.source).read()) == path.read_bytes()
