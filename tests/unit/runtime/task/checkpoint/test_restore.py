"""The search for the newest valid checkpoint. Nothing that fails verification is loaded."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import struct
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

import pytest

pytest.importorskip("torch")

from disttrain_runtime.checkpoint.manifest import FileEntry, Fingerprint, decode, encode
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorResponse
from disttrain_runtime.checkpoint.search import find_latest, search
from disttrain_runtime.errors import ForeignCheckpointError, StorageError
from disttrain_runtime.task.checkpoint.restore import verify
from support.checkpoints import SAMPLING, CheckpointDir, flip_last_bit
from support.task_checkpoints import load_state

pytestmark = pytest.mark.torch


def test_newest_checkpoint_is_restored(job: CheckpointDir) -> None:
    for step in (10, 20, 30):
        job.save(step)
    result = find_latest(job.volume, job.expected, verify)
    assert result.verified is not None
    assert (result.verified.manifest.step, result.skipped) == (30, ())
    state = load_state(job.volume.path(30), job.expected)
    assert state["model"]["w"].tolist() == [30.0] * 64
    assert state["optimizer"] == {"state": {0: {"step": state["optimizer"]["state"][0]["step"]}}, "lr": 0.1}


def replace_with_symlink(path: Path) -> None:
    target = path.parent.parent.parent / "elsewhere"
    path.rename(target)
    path.symlink_to(target)


def replace_with_fifo(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


@pytest.mark.parametrize(
    ("damage", "why"),
    [
        (lambda folder: flip_last_bit(folder / "model.safetensors"), "model.safetensors does not match its digest"),
        (lambda folder: flip_last_bit(folder / "structure.json"), "structure.json does not match its digest"),
        (lambda folder: (folder / "optimizer.safetensors").unlink(), "optimizer.safetensors is missing"),
        (lambda folder: (folder / "manifest.json").unlink(), "manifest.json is missing"),
        (lambda folder: os.truncate(folder / "model.safetensors", 20), "model.safetensors has 20 bytes instead of"),
        (lambda folder: os.truncate(folder / "manifest.json", 0), "its manifest cannot be read"),
        (lambda folder: os.truncate(folder / "manifest.json", 2**30), "manifest.json has 1073741824 bytes"),
        (lambda folder: replace_with_symlink(folder / "model.safetensors"), "only regular files are read"),
        (lambda folder: replace_with_symlink(folder), "its directory cannot be opened"),
        (lambda folder: replace_with_fifo(folder / "model.safetensors"), "is not a regular file"),
        (lambda folder: replace_with_fifo(folder / "manifest.json"), "is not a regular file"),
    ],
)
def test_damaged_checkpoint_is_skipped(job: CheckpointDir, damage: Callable[[Path], object], why: str) -> None:
    job.save(10)
    damage(job.save(20))
    result = find_latest(job.volume, job.expected, verify)
    assert result.verified is not None
    assert result.verified.manifest.step == 10
    assert result.rejected == {20}
    (message,) = result.skipped
    assert message.startswith("step 20: ")
    assert why in message


class FailingFile:
    """A file object whose reads fail."""

    def __init__(self, file: BinaryIO, error: Exception) -> None:
        self._file, self._error = file, error

    def __enter__(self) -> FailingFile:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def fileno(self) -> int:
        return self._file.fileno()

    def read(self, size: int) -> bytes:
        raise self._error


IO_ERROR = OSError(errno.EIO, "Input/output error")


def make_unreadable(monkeypatch: pytest.MonkeyPatch, path: Path, call: str, error: Exception = IO_ERROR) -> None:
    """Make `open` or `read` fail for one file."""
    inode, real_open, real_file = path.stat().st_ino, os.open, os.fdopen

    def opened(path: str, flags: int, *args: Any, **kwargs: Any) -> int:
        fd = real_open(path, flags, *args, **kwargs)
        if call == "open" and os.fstat(fd).st_ino == inode:
            os.close(fd)
            raise error
        return fd

    def file(fd: int, mode: str) -> Any:
        result = real_file(fd, mode)
        return FailingFile(result, error) if call == "read" and os.fstat(fd).st_ino == inode else result

    monkeypatch.setattr(os, "open", opened)
    monkeypatch.setattr(os, "fdopen", file)


@pytest.mark.parametrize("name", ["manifest.json", "structure.json", "model.safetensors"])
@pytest.mark.parametrize("call", ["open", "read"])
def test_unreadable_checkpoint_is_skipped_but_kept(
    job: CheckpointDir, monkeypatch: pytest.MonkeyPatch, name: str, call: str
) -> None:
    job.save(10)
    make_unreadable(monkeypatch, job.save(20) / name, call)
    result = find_latest(job.volume, job.expected, verify)
    assert result.verified is not None and result.verified.manifest.step == 10
    assert result.rejected == {20} and result.skipped[0].startswith(f"step 20: {name} cannot be {call}")
    assert "Input/output error" in result.skipped[0]
    assert job.volume.steps() == (20, 10)


@pytest.mark.parametrize(("call", "error"), [("open", IO_ERROR), ("read", IO_ERROR), ("read", MemoryError())])
def test_unreadable_checkpoints_prevent_fresh_start(
    job: CheckpointDir, monkeypatch: pytest.MonkeyPatch, call: str, error: Exception
) -> None:
    """They may be intact, and a run from step 0 would eventually delete them."""

    def fetch_step_5(*_: object) -> MirrorResponse:
        job.save(5)
        return MirrorResponse(name="a copy", step=5)

    saved = job.save(10)
    with monkeypatch.context() as patch:
        make_unreadable(patch, saved / "model.safetensors", call, error)
        for fetch in (None, lambda *_: MirrorResponse()):
            with pytest.raises(StorageError, match=r"training was not started.*step 10: model.safetensors cannot be"):
                search(job.volume, job.expected, fetch, verify)
        result = search(job.volume, job.expected, fetch_step_5, verify)
        assert result.verified is not None and result.verified.manifest.step == 5, "remote storage is used instead"
    result = search(job.volume, job.expected, None, verify)
    assert result.verified is not None and result.verified.manifest.step == 10


def test_listing_error_prevents_start(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory that cannot be listed must not be treated as empty."""
    job.save(10)
    monkeypatch.setattr(os, "listdir", lambda path: _fail())
    monkeypatch.setattr(os, "scandir", lambda path: _fail())
    with pytest.raises(StorageError, match="training was not started.*Input/output error"):
        search(job.volume, job.expected, None, verify)


def _fail() -> Any:
    raise OSError(errno.EIO, "Input/output error")


def forge(folder: Path, name: str, data: bytes) -> None:
    """Replace a file and update the manifest's digests, as an attacker with write access could."""
    (folder / name).write_bytes(data)
    manifest, _ = decode((folder / "manifest.json").read_bytes())
    others = tuple(e for e in manifest.files if e.name != name)
    entry = FileEntry(name, len(data), hashlib.sha256(data).hexdigest())
    (folder / "manifest.json").write_bytes(encode(replace(manifest, files=(*others, entry)))[0])


PICKLE = (
    b"\x80\x04\x95\x1c\x00\x00\x00\x00\x00\x00\x00"
    b"\x8c\x05posix\x94\x8c\x06system\x94\x93\x94\x8c\x04true\x94\x85\x94R\x94."
)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("model.safetensors", PICKLE),
        ("model.safetensors", struct.pack("<Q", 2**62) + b"{}"),
        ("model.safetensors", struct.pack("<Q", 10) + b"{" * 10),
        ("structure.json", PICKLE),
        ("structure.json", b"[" * 100_000),
        ("structure.json", b'{"model": {"dict": [["w", {"tensor": "no such"}]]}}'),
        ("structure.json", json.dumps({"model": {"__reduce__": "os.system"}}).encode()),
    ],
)
def test_forged_file_with_valid_digest_is_rejected(job: CheckpointDir, name: str, data: bytes) -> None:
    job.save(10)
    forge(job.save(20), name, data)
    result = find_latest(job.volume, job.expected, verify)
    assert result.verified is not None
    assert result.verified.manifest.step == 10
    assert "its contents cannot be read" in result.skipped[0]


def test_forged_tensor_shape_is_rejected(job: CheckpointDir) -> None:
    """The digest, header and element count are valid, but the shape differs from the manifest."""
    job.save(10)
    header = b'{"w":{"dtype":"F32","shape":[8,8],"data_offsets":[0,256]}}'
    forge(job.save(20), "model.safetensors", struct.pack("<Q", len(header)) + header + bytes(256))
    result = find_latest(job.volume, job.expected, verify)
    assert result.verified is not None
    assert result.verified.manifest.step == 10
    assert "do not match its manifest" in result.skipped[0]


def test_other_directories_are_ignored(job: CheckpointDir) -> None:
    valid = job.save(10)
    for name in (
        ".writing-00000020-abcd",
        ".removing-abcd",
        "step-20",
        "step-0000000020",
        "step-00000020.bak",
        "latest",
    ):
        valid.parent.joinpath(name).mkdir()
    result = find_latest(job.volume, job.expected, verify)
    assert (result.verified is not None, result.skipped) == (True, ())


def test_training_starts_fresh_if_all_are_damaged(job: CheckpointDir) -> None:
    flip_last_bit(job.save(10) / "model.safetensors")
    result = search(job.volume, job.expected, None, verify)
    assert result.verified is None
    assert result.skipped == ("step 10: model.safetensors does not match its digest",)


def test_checkpoint_of_another_task_prevents_fresh_start(job: CheckpointDir) -> None:
    """The model changed under the same job name. A run from step 0 would eventually delete the old work."""
    job.save(10)
    changed = replace(job.expected, fingerprint=Fingerprint(parameters=(), optimizer="torch.optim.adamw.AdamW"))
    with pytest.raises(
        ForeignCheckpointError,
        match="parameter w is only in the checkpoint.*Undo the change, give the job another name",
    ):
        search(job.volume, changed, None, verify)
    assert job.volume.steps() == (10,)


def test_older_matching_checkpoint_wins_over_foreign_one(job: CheckpointDir) -> None:
    job.save(10)
    job.save(20, sampling=replace(SAMPLING, batch_size=7))
    result = search(job.volume, job.expected, None, verify)
    assert result.verified is not None
    assert result.verified.manifest.step == 10
    assert "batch_size was 7 and is 10" in result.skipped[0]
