"""A group is formed anew: the rank that leads goes on saving, or another takes over."""

from __future__ import annotations

import errno
import json
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.checkpoint.opening import open_volume
from disttrain_runtime.checkpoint.restore import find_latest, verify
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.errors import FencedError, StorageError
from support.checkpoints import CheckpointDir, block_commits, kill_rank_zero_during_save, state_of, wait_for_draft

pytestmark = pytest.mark.torch

MakeSaver = Callable[..., Saver]


def incarnation_of(job: CheckpointDir, step: int) -> int:
    return verify(job.volume.path(step), step, job.expected).manifest.incarnation


def test_a_leader_that_survives_saves_on_under_the_next_incarnation(job: CheckpointDir, saver_of: MakeSaver) -> None:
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
    assert saver.writer_pid == pid, "the process and the memory serve on"


def test_a_save_that_was_under_way_is_neither_lost_nor_fenced(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The peer died in the middle of a save: the claim does not wait for the save, and the save survives the claim."""
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    writer = saver.writer_pid
    assert writer is not None
    os.kill(writer, signal.SIGSTOP)  # it takes its time
    saver.save(state_of(5), job.metadata(5))
    saver.claim(FenceHolder("uid", 2))
    os.kill(writer, signal.SIGCONT)
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert (event.step, event.incarnation) == (5, 1), "it says who made it"
    found = find_latest(job.volume, job.expected)
    assert found.verified is not None
    assert found.verified.manifest.step == 5


def test_nobody_else_of_the_old_incarnation_can_commit_after_the_claim(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Another process under the very number that the claimant had: a zombie, however it came to be."""
    saver, zombie = saver_of(job), saver_of(CheckpointDir(job.volume, Fence(job.volume.job_dir, FenceHolder("uid", 1))))
    saver.claim(FenceHolder("uid", 2))
    zombie.save(state_of(3), job.metadata(3))
    with pytest.raises(FencedError):
        zombie.finish()
    with pytest.raises(FencedError):
        zombie.claim(FenceHolder("uid", 1))
    assert job.volume.steps() == ()


def test_a_leader_that_was_overtaken_cannot_claim(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    open_volume(job.volume.job_dir, FenceHolder("uid", 3))
    with pytest.raises(FencedError, match="incarnation 2 .* was overtaken.*incarnation 3"):
        saver.claim(FenceHolder("uid", 2))


def test_a_disk_that_is_sick_at_the_claim_does_not_stop_training(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Survivors hold the state, so they can go on. When the disk is well again, saving goes on, too."""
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


def test_the_stall_is_counted_for_each_incarnation(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.finish()
    assert saver.stalled_seconds > 0
    saver.claim(FenceHolder("uid", 2))
    assert saver.stalled_seconds == 0


def test_another_rank_takes_over_from_a_leader_that_died_in_mid_save(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """It was rank 1, has the state of step 2 in memory, and needs nothing of the dead one's half-made files."""
    kill_rank_zero_during_save(job)
    assert drafts(job)
    volume, fence = open_volume(job.volume.job_dir, FenceHolder("uid", 2))
    saver = saver_of(CheckpointDir(volume, fence), committed=1)
    assert find_latest(volume, job.expected).verified is not None
    saver.save(state_of(2), job.metadata(2))
    assert isinstance(saver.finish()[0], Checkpoint)
    assert not drafts(job)
    assert (volume.steps(), incarnation_of(job, 2)) == ((2, 1), 2)


def test_a_leader_that_leads_no_more_goes_quietly(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The group was formed anew with another rank 0; what the old one had under way is dropped, and that is no failure."""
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


def test_a_leader_that_leads_again_starts_afresh(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(state_of(1), job.metadata(1))
    saver.close()
    saver.close()
    saver.claim(FenceHolder("uid", 3))
    saver.save(state_of(2), job.metadata(2))
    assert isinstance(saver.finish()[0], Checkpoint)


def drafts(job: CheckpointDir) -> list[Path]:
    return list(job.volume.checkpoints.glob(".writing-*"))


def test_where_folders_cannot_be_renamed_training_does_not_begin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a bucket that is mounted: its result would be lost at the end."""
    rename = Path.rename

    def bucket(path: Path, target: Path) -> Path:
        if path.is_dir() and any(path.iterdir()):
            raise OSError(errno.EMFILE, "Too many open files")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", bucket)
    with pytest.raises(StorageError, match=r"cannot be renamed there.*checkpoint\.remote"):
        open_volume(tmp_path / "job", FenceHolder("uid", 1))
    assert not any((tmp_path / "job" / "checkpoints").iterdir())
