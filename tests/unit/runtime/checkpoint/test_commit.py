"""Commits are atomic under I/O errors and fencing."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.commit import apply_retention, classify_os_error, describe_os_error
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import (
    RejectedError,
    decode,
)
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from support.checkpoints import CheckpointDir

DISK_CALLS = ("write", "fsync", "mkdir", "rename", "replace", "rmdir", "unlink")
"""The `os` functions through which a commit changes the disk."""


def save(volume: Volume, fence: Fence, step: int) -> Path:
    model = CheckpointFile([b"header", bytes([step]) * 100])
    return CheckpointDir(volume, fence).commit(
        step, {"structure.json": CheckpointFile([b"{}"]), "model.safetensors": model}
    )


def open_job(job_dir: Path, incarnation: int = 1) -> tuple[Volume, Fence]:
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder("uid", incarnation))
    volume.create()
    fence.claim()
    return volume, fence


def find_newest_intact(volume: Volume) -> int:
    """Return the newest step with intact files, or 0."""
    for step in volume.steps():
        try:
            with CheckpointReader(volume.path(step)) as folder:
                manifest, _ = decode(folder.read(MANIFEST))
                assert all(len(folder.read(e.name, size=e.bytes)) == e.bytes for e in manifest.files)
                assert folder.read("model.safetensors") == b"header" + bytes([step]) * 100
                return step
        except RejectedError:
            continue
    return 0


def test_commit_can_be_read_back(tmp_path: Path) -> None:
    volume, fence = open_job(tmp_path / "mnist")
    assert save(volume, fence, 10) == tmp_path / "mnist" / "checkpoints" / "step-00000010"
    assert find_newest_intact(volume) == 10
    assert sorted(p.name for p in volume.checkpoints.iterdir()) == ["step-00000010"], "no draft is left"


class FaultInjector:
    """Counts the changes to the disk and makes the n-th one fail."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, at: int, error: Callable[[], BaseException]) -> None:
        self.count, self.at, self.error = 0, at, error
        for name in DISK_CALLS:
            monkeypatch.setattr(os, name, self._wrap(getattr(os, name)))

    def _wrap(self, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            self.count += 1
            if self.count == self.at:
                raise self.error()
            return real(*args, **kwargs)

        return call


def commit_with_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: int, error: Callable[[], BaseException]
) -> tuple[Volume, FaultInjector, bool]:
    """Commit step 1, then step 2 with a fault at change `at`. The flag tells whether step 2 ran to its end."""
    volume, fence = open_job(tmp_path / f"job-{at}")
    save(volume, fence, 1)
    with monkeypatch.context() as patch:
        injector = FaultInjector(patch, at, error)
        try:
            save(volume, fence, 2)
            apply_retention(volume, fence, 2, (), keep=1)
        except OSError:
            return volume, injector, False
        return volume, injector, True


def test_io_error_is_reported_or_harmless(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for at in range(1, 200):
        volume, injector, completed = commit_with_fault(
            tmp_path, monkeypatch, at, lambda: OSError(errno.EIO, "Input/output error")
        )
        assert find_newest_intact(volume) == (2 if completed else 1), (
            f"change {at}: the checkpoint exists exactly if the save succeeded"
        )
        if injector.count < at:
            return
    raise AssertionError("the loop never got past the last change")


def test_fsync_is_not_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failed fsync, the kernel may report success for the next one although the data is lost."""
    volume, fence = open_job(tmp_path / "mnist")
    synced: list[int] = []

    def injector(fd: int) -> None:
        synced.append(os.fstat(fd).st_ino)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", injector)
    with pytest.raises(OSError, match="Input/output"):
        save(volume, fence, 2)
    assert len(synced) == 1
    assert volume.steps() == ()


def test_commit_replaces_existing_entry(tmp_path: Path) -> None:
    volume, fence = open_job(tmp_path / "mnist")
    volume.path(5).mkdir()
    (volume.path(5) / "half").write_bytes(b"x")
    save(volume, fence, 5)
    volume.path(6).symlink_to("/etc")
    save(volume, fence, 6)
    assert find_newest_intact(volume) == 6
    assert Path("/etc/passwd").exists()


def test_retention_ignores_io_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    volume, fence = open_job(tmp_path / "mnist")
    for step in (1, 2, 3, 4):
        save(volume, fence, step)
    monkeypatch.setattr(os, "rename", lambda *_a, **_k: (_ for _ in ()).throw(OSError(errno.EIO, "Input/output error")))
    apply_retention(volume, fence, 4, (), keep=2)
    assert volume.steps() == (4, 3, 2, 1)
    monkeypatch.undo()
    apply_retention(volume, fence, 4, (), keep=2)
    assert volume.steps() == (4, 3)


def test_fenced_writer_deletes_nothing(tmp_path: Path) -> None:
    """The old writer stalled before retention, and its step 30 is damaged. It would delete the only valid steps."""
    volume, old = open_job(tmp_path / "mnist")
    for step in (10, 30):
        save(volume, old, step)
    successor, new = open_job(tmp_path / "mnist", incarnation=2)
    save(successor, new, 20)
    apply_retention(volume, old, 30, (), keep=1)
    assert volume.steps() == (30, 20, 10)
    apply_retention(successor, new, 20, {30}, keep=1)
    assert volume.steps() == (30, 20), "the current holder can still apply retention"


def test_retention_renames_all_before_deleting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim waits only for the renames, so it sees no half-deleted checkpoint and never waits for deletion."""
    volume, fence = open_job(tmp_path / "mnist")
    for step in (10, 20, 30):
        save(volume, fence, step)
    seen: list[tuple[int, ...]] = []
    real = shutil.rmtree

    def claim_then_delete(path: Path) -> None:
        open_job(tmp_path / "mnist", incarnation=2)
        seen.append(volume.steps())
        real(path)

    monkeypatch.setattr(shutil, "rmtree", claim_then_delete)
    apply_retention(volume, fence, 30, (), keep=1)
    assert seen == [(30,), (30,)]
    assert [path.name for path in volume.checkpoints.iterdir()] == ["step-00000030"]


@pytest.mark.parametrize(
    ("number", "name", "advice"),
    [
        (errno.ENOSPC, "DiskFull", "enlarge the claim"),
        (errno.EDQUOT, "DiskFull", "the quota of the checkpoint volume is used up"),
        (errno.EROFS, "ReadOnly", "access mode"),
        (errno.EACCES, "ReadOnly", "fsGroup"),
        (errno.EIO, "IOError", "storage behind the claim"),
        (errno.ENOSYS, "IOError", "lacks file locks or renames"),
        (errno.ENOLCK, "IOError", "checkpoint.remote"),
    ],
)
def test_os_errors_have_reason_and_advice(tmp_path: Path, number: int, name: str, advice: str) -> None:
    error = OSError(number, os.strerror(number))
    assert classify_os_error(error) == name
    assert advice in describe_os_error(error, Volume(tmp_path))
