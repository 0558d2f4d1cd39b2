"""Saving across a reconfiguration, in which rank 0 either survives or is replaced."""

from __future__ import annotations

import errno
import json
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_runtime.checkpoint.saver import Saver

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.checkpoint.search import find_latest
from disttrain_runtime.checkpoint.store import open_volume
from disttrain_runtime.checkpoint.task.restore import verify
from disttrain_runtime.errors import FencedError, StorageError
from support.checkpoints import CheckpointDir, block_commits, kill_rank_zero_during_save, state_of, wait_for_draft

pytestmark = pytest.mark.torch

MakeSaver = Callable[..., Saver]


def incarnation_of(job: CheckpointDir, step: int) -> int:
    return verify(job.volume.path(step), step, job.expected).manifest.incarnation


def test_surviving_rank_zero_saves_under_new_incarnation(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    pid = saver.writer_pid
    saver.claim(FenceHolder("uid", 2))
    saver.save(state_of(2), job.metadata(2))
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert (event.incarnation, incarnation_of(job, 2), incarnation_of(job, 1)) == (2, 2, 1)
    assert json.loads((job.volume.job_dir / FENCE).read_text())["incarnation"] == 2
    assert saver.writer_pid == pid, "the writer process is reused"


def test_save_in_progress_survives_new_claim(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The claim does not wait for the save, and the save still commits."""
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    writer = saver.writer_pid
    assert writer is not None
    os.kill(writer, signal.SIGSTOP)  # Simulate a slow save.
    saver.save(state_of(5), job.metadata(5))
    saver.claim(FenceHolder("uid", 2))
    os.kill(writer, signal.SIGCONT)
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert (event.step, event.incarnation) == (5, 1), "it keeps the incarnation that started it"
    found = find_latest(job.volume, job.expected)
    assert found.verified is not None
    assert found.verified.manifest.step == 5


def test_zombie_of_old_incarnation_cannot_commit(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The zombie has the claimant's old incarnation number but not its token."""
    saver, zombie = saver_of(job), saver_of(CheckpointDir(job.volume, Fence(job.volume.job_dir, FenceHolder("uid", 1))))
    saver.claim(FenceHolder("uid", 2))
    zombie.save(state_of(3), job.metadata(3))
    with pytest.raises(FencedError):
        zombie.finish()
    with pytest.raises(FencedError):
        zombie.claim(FenceHolder("uid", 1))
    assert job.volume.steps() == ()


def test_fenced_saver_cannot_claim(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    open_volume(job.volume.job_dir, FenceHolder("uid", 3))
    with pytest.raises(FencedError, match="incarnation 2 .* was overtaken.*incarnation 3"):
        saver.claim(FenceHolder("uid", 2))


def test_volume_error_during_claim_does_not_stop_training(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The survivors have the state in memory. Saving resumes when the volume recovers."""
    saver, lock = saver_of(job), job.volume.job_dir / LOCK
    lock.unlink()
    lock.mkdir()
    saver.claim(FenceHolder("uid", 2))
    saver.save(state_of(1), job.metadata(1))
    (problem,) = saver.finish()
    assert isinstance(problem, CheckpointProblem)
    lock.rmdir()
    saver.save(state_of(2), job.metadata(2))
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert event.incarnation == 2


def test_stall_time_resets_for_each_incarnation(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    assert saver.stalled_seconds > 0
    saver.claim(FenceHolder("uid", 2))
    assert saver.stalled_seconds == 0


def test_takeover_after_rank_zero_dies_during_save(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The new rank 0 has step 2 in memory and does not need the draft."""
    kill_rank_zero_during_save(job)
    assert drafts(job)
    volume, fence = open_volume(job.volume.job_dir, FenceHolder("uid", 2))
    saver = saver_of(CheckpointDir(volume, fence), committed=1)
    assert find_latest(volume, job.expected).verified is not None
    saver.save(state_of(2), job.metadata(2))
    assert isinstance(saver.finish()[0], Checkpoint)
    assert not drafts(job)
    assert (volume.steps(), incarnation_of(job, 2)) == ((2, 1), 2)


def test_closing_former_rank_zero_reports_no_problem(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Another process has become rank 0, so the save in progress is dropped."""
    old = saver_of(job)
    old.save(state_of(1), job.metadata(1))
    old.finish()
    with block_commits(job):
        old.save(state_of(2), job.metadata(2))
        wait_for_draft(job)
        old.close()
    assert old.finish() == old.poll() == []
    volume, fence = open_volume(job.volume.job_dir, FenceHolder("uid", 2))
    new = saver_of(CheckpointDir(volume, fence))
    new.save(state_of(3), job.metadata(3))
    assert isinstance(new.finish()[0], Checkpoint)
    assert not drafts(job)


def test_closed_saver_can_be_reused(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.close()
    saver.close()
    saver.claim(FenceHolder("uid", 3))
    saver.save(state_of(2), job.metadata(2))
    assert isinstance(saver.finish()[0], Checkpoint)


def drafts(job: CheckpointDir) -> list[Path]:
    return list(job.volume.checkpoints.glob(".writing-*"))


def test_volume_without_rename_prevents_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a mounted bucket, the final checkpoint could never be committed."""
    rename = Path.rename

    def bucket(path: Path, target: Path) -> Path:
        if path.is_dir() and any(path.iterdir()):
            raise OSError(errno.EMFILE, "Too many open files")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", bucket)
    with pytest.raises(StorageError, match=r"cannot be renamed there.*checkpoint\.remote"):
        open_volume(tmp_path / "job", FenceHolder("uid", 1))
    assert not any((tmp_path / "job" / "checkpoints").iterdir())
