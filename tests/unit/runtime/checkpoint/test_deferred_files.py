"""A framework's file that is written from a snapshot has the values of that step, in the framework's own format."""

from __future__ import annotations

import errno
import hashlib
import io
import os
import zipfile
from collections import OrderedDict
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import safetensors
import safetensors.torch
import torch

from disttrain_runtime.checkpoint import deferred_files, script_saves, sharing
from disttrain_runtime.checkpoint.deferred_files import DeferredFiles, ImmediateFiles
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS
from disttrain_runtime.recovery.snapshots import pending
from disttrain_runtime.recovery.snapshots.saved import SavedSnapshot
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import FlatState, PackedState
from disttrain_runtime.system.durable import write_file

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(deferred_files, "MIN_DEFERRED_BYTES", 100)
    monkeypatch.setattr(deferred_files, "MAX_COPIED_BYTES", 400)
    monkeypatch.setattr(pending, "MAX_COPIED_BYTES", 8)


def take_snapshot(state):
    file = StateFile()
    file.write(PackedState(state))
    return SavedSnapshot([file], None)


def open_files(live):
    state = FlatState({"state": live})
    return DeferredFiles(take_snapshot(state).open_source(state, lambda: False))


def write(deferred, path):
    write_file(path, deferred.files[path.name].read_blocks())
    return path


@pytest.mark.parametrize("is_zip64", [False, True])
def test_archive_loads_like_that_of_torch_save(tmp_path, monkeypatch, is_zip64):
    live = {"weight": torch.randn(20, 30), "half": torch.randn(7).bfloat16(), "step": torch.tensor(3)}
    live |= {"float8": torch.randn(9).to(torch.float8_e4m3fn), "empty": torch.ones(0)}
    value = OrderedDict(live, view=live["weight"].t()[2:], tied=live["weight"], rates=[0.1], computed=torch.ones(3))
    value["parameter"] = torch.nn.Parameter(torch.randn(2, 3, 2, 2).to(memory_format=torch.channels_last))
    torch.save(value, reference := io.BytesIO())
    deferred = open_files(live)
    assert deferred.add_torch_file("optimizer.pt", value)
    for name in ("weight", "half", "step", "computed"):
        value[name].add_(1)
    value["rates"].clear()
    with monkeypatch.context() as patch:
        if is_zip64:
            patch.setattr(zipfile, "ZIP64_LIMIT", 1000)
            patch.setattr(deferred_files, "_ZIP64_BYTES", 500)
        path = write(deferred, tmp_path / "optimizer.pt")
    assert zipfile.ZipFile(path).testzip() is None
    expected = torch.load(io.BytesIO(reference.getvalue()), weights_only=True)
    assert expected.pop("rates") == [0.1]
    for mmap in (False, True):
        loaded = torch.load(path, weights_only=True, mmap=mmap)
        assert loaded.pop("rates") == [0.1] and type(loaded) is OrderedDict and loaded.keys() == expected.keys()
        for name, tensor in expected.items():
            found = loaded[name]
            assert (type(found), found.dtype, found.stride()) == (type(tensor), tensor.dtype, tensor.stride())
            assert torch.equal(found.float(), tensor.float())
            assert found.untyped_storage().data_ptr() % 64 == 0
        assert loaded["view"].untyped_storage().data_ptr() == loaded["tied"].data_ptr()


def test_safetensors_file_keeps_its_metadata(tmp_path):
    live = {"weight": torch.randn(20, 30), "bias": torch.randn(7).half()}
    expected = {name: tensor.clone() for name, tensor in live.items()}
    deferred = open_files(live)
    assert deferred.add_safetensors("model.safetensors", live, {"format": "pt"})
    live["weight"].zero_()
    path = write(deferred, tmp_path / "model.safetensors")
    torch.testing.assert_close(safetensors.torch.load_file(path), expected, rtol=0, atol=0)
    with safetensors.safe_open(path, "pt") as file:
        assert file.metadata() == {"format": "pt"}


def test_other_files_are_left_to_the_framework():
    live = {"weight": torch.randn(20, 30), "bias": torch.randn(7)}
    deferred = open_files(live)
    for tensors in ({"bias": live["bias"]}, live | {"converted": live["weight"] * 2}):
        assert not deferred.add_safetensors("a", tensors) and not deferred.add_torch_file("b", tensors)
    assert not deferred.add_torch_file("d", live | {"bits": live["weight"].view(torch.int32)})
    assert not deferred.files and not DeferredFiles().add_torch_file("e", live)


@pytest.mark.parametrize("is_discarded", [False, True])
def test_file_is_described_before_its_snapshot_is_complete(tmp_path, is_discarded):
    live = {"weight": torch.randn(20, 30)}
    expected, state, copy = live["weight"].clone(), FlatState({"state": live}), pending.PendingCopy()
    deferred = DeferredFiles(copy.open_source(state.tensors, (), lambda: False))
    assert deferred.add_torch_file("model.ckpt", live) and not copy.is_discarded()
    copy.end(None if is_discarded else take_snapshot(state).locate_tensors())
    live["weight"].zero_()
    assert copy.is_discarded() == is_discarded
    if is_discarded:
        with pytest.raises(OSError, match=f"Errno {errno.ECANCELED}"):
            write(deferred, tmp_path / "model.ckpt")
    else:
        assert torch.equal(torch.load(write(deferred, tmp_path / "model.ckpt"))["weight"], expected)


def test_large_file_of_a_pending_snapshot_copies_no_tensor(monkeypatch):
    live = {"bias": torch.randn(2), "weight": torch.randn(20, 30)}
    monkeypatch.setattr(pending, "copy_to_host", copy := Mock())
    deferred = DeferredFiles(pending.PendingCopy().open_source(FlatState({"state": live}).tensors, (), lambda: False))
    assert deferred.add_torch_file("model.ckpt", live) and not copy.called


@pytest.fixture
def folders(tmp_path, monkeypatch):
    """A draft, and the checkpoint of the same step."""
    monkeypatch.setattr(sharing, "LARGE_BYTES", 1000)
    for name in ("draft", "stored"):
        (tmp_path / name).mkdir()
    return tmp_path / "draft", tmp_path / "stored"


def write_over(file, name, draft, stored):
    """Write a file into the draft, check its entry, and return whether it is the stored file."""
    entry = sharing.FileWriter().write(draft, name, file, stored)
    data = (draft / name).read_bytes()
    assert (entry.name, entry.bytes, entry.sha256) == (name, len(data), hashlib.sha256(data).hexdigest())
    return (draft / name).samefile(stored / name)


@pytest.mark.parametrize("change", ["nothing", "weight", "stored file", "link of the script", "no hard links"])
def test_file_of_the_same_step_is_not_written_again(folders, tmp_path, monkeypatch, change):
    draft, stored = folders
    name, live = "model.safetensors", {"weight": torch.randn(20, 30)}
    sharing.FileWriter().write(stored, name, LIVE_TENSORS.build_file(live))
    path = stored / name
    if change == "weight":
        live["weight"][-1, -1] += 1
    elif change == "stored file":
        path.write_bytes(path.read_bytes()[:-4] + bytes(4))
    elif change == "link of the script":
        os.link(path, tmp_path / name)
    elif change == "no hard links":
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, os.strerror(errno.EPERM))))
    assert write_over(LIVE_TENSORS.build_file(live), name, draft, stored) == (change == "nothing")
    assert torch.equal(safetensors.torch.load_file(draft / name)["weight"], live["weight"])


def test_files_of_a_result_are_written_and_hashed_at_once(folders):
    draft, stored = folders
    live = {"weight": torch.randn(20, 30).t()}
    expected = {"weight": live["weight"].clone()}
    sharing.FileWriter().write(stored, "model.safetensors", LIVE_TENSORS.build_file(live))
    files = ImmediateFiles(draft, stored)
    assert files.add_safetensors("model.safetensors", live) and files.add_torch_file("optimizer.pt", live)
    assert not files.add_torch_file("adapter/weights.pt", live) and not files.add_torch_file("small.pt", torch.ones(2))
    live["weight"].zero_()
    torch.testing.assert_close(safetensors.torch.load_file(draft / "model.safetensors"), expected, rtol=0, atol=0)
    torch.testing.assert_close(torch.load(draft / "optimizer.pt"), expected, rtol=0, atol=0)
    assert (draft / "model.safetensors").samefile(stored / "model.safetensors") and not files.files
    digests = {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in draft.iterdir()}
    assert {entry.name: entry.sha256 for entry in files.entries.values()} == digests


def test_file_of_a_result_is_written_again_after_room_was_made(folders, tmp_path, monkeypatch):
    def write_until_full(path, parts):
        if make_room.called:
            return write_file(path, parts)
        path.write_bytes(b"the first part")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(script_saves, "_owner", None)
    script_saves.register(tmp_path, make_room := Mock(), str)
    monkeypatch.setattr(sharing, "write_file", write_until_full)
    files = ImmediateFiles(*folders)
    for value in (1, 2):
        assert files.add_torch_file("optimizer.pt", torch.full((100,), value))
        assert torch.load(folders[0] / "optimizer.pt")[0] == value
    assert make_room.call_count == 1 and files.entries.keys() == {"optimizer.pt"}
