"""Retention keeps the last verified checkpoint until a newer one has been read back."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")


from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import commit, read_back
from disttrain_runtime.checkpoint.commit import apply_retention
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier, is_verified, mark_verified
from support.checkpoints import CheckpointDir
from support.task_checkpoints import start_rank

pytestmark = pytest.mark.torch


def flip(checkpoint: Path) -> None:
    """Flip one bit of the weights."""
    file = next(iter(sorted(checkpoint.glob("*.safetensors"))))
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)


@pytest.mark.parametrize("save", [CheckpointDir.save, CheckpointDir.save_sharded], ids=["unsharded", "sharded"])
def test_corruption_after_commit_keeps_last_verified(
    job: CheckpointDir, save: Callable[[CheckpointDir, int], Path]
) -> None:
    for step in (10, 20):
        save(job, step)
    apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20,), "step 20 was verified, so step 10 is deleted"
    flip(save(job, 30))
    with pytest.raises(RejectedError, match="safetensors does not match its digest"):
        apply_retention(job.volume, job.fence, 30, (), keep=1)
    assert job.volume.steps() == (20,), "the damaged checkpoint is deleted"


@pytest.mark.parametrize("save", [CheckpointDir.save, CheckpointDir.save_sharded], ids=["unsharded", "sharded"])
def test_damaged_replacement_keeps_checkpoint_of_same_step(
    job: CheckpointDir, save: Callable[[CheckpointDir, int], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = save(job, 10)
    with monkeypatch.context() as patch, pytest.raises(RejectedError, match="does not match its digest"):
        patch.setattr(commit, "sync_directory", flip)  # The draft is damaged on its way to the disk.
        save(job, 10)
    assert not job.volume.list_drafts() and ReadBackVerifier().try_verify(path, 10)


def test_failed_read_back_is_reported(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    rank = start_rank(job, keep=1)
    for step in (1, 2):
        rank.save(step)
    with monkeypatch.context() as patch:
        patch.setattr(commit, "sync_directory", flip)
        problem = rank.save(3)
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (3, "NotVerified")
    assert "model.safetensors does not match its digest" in problem.message
    assert (rank.committer.committed_step, job.volume.steps()) == (2, (2,))
    assert isinstance(rank.save(4), Checkpoint)
    assert job.volume.steps() == (4,)


def test_large_checkpoint_verification_is_interruptible_and_rate_limited(
    job: CheckpointDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_back, "ALWAYS_VERIFY_BYTES", 0)
    mark_verified(job.save(10))
    for step in (20, 30, 40):
        job.save(step)
    apply_retention(job.volume, job.fence, 40, (), keep=2, verifier=ReadBackVerifier(is_urgent=lambda: True))
    assert job.volume.steps() == (40, 10), "the last verified step replaces the second newest"
    verifier = ReadBackVerifier()
    verifier.paused_until = float("inf")
    assert not verifier.try_verify(job.volume.path(40), 40)
    verifier.paused_until = 0.0
    assert verifier.try_verify(job.volume.path(40), 40) and is_verified(job.volume.path(40))
    assert not verifier.try_verify(job.volume.path(40), 40), "the rate limit applies"


def test_unreadable_checkpoint_postpones_deletion(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in (10, 20):
        job.save(step)

    def raise_host_down(*_: object) -> None:
        raise OSError(errno.EHOSTDOWN, "Host is down")

    with monkeypatch.context() as patch:
        patch.setattr(read_back, "_drop_page_cache", raise_host_down)
        apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20, 10)
    apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20,)


def test_keep_one_retains_no_extra_checkpoint(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_back, "ALWAYS_VERIFY_BYTES", 0)
    mark_verified(job.save(10))
    job.save(20)
    apply_retention(job.volume, job.fence, 20, (), keep=1, verifier=ReadBackVerifier(is_urgent=lambda: True))
    assert job.volume.steps() == (20,), "step 10 is deleted although step 20 is unverified"


def test_page_cache_is_dropped_before_reading(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    dropped: list[int] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda fd, *_: dropped.append(os.lseek(fd, 0, os.SEEK_CUR)))
    ReadBackVerifier().try_verify(job.save(10), 10)
    assert dropped[0] == 0, "before anything is read"
