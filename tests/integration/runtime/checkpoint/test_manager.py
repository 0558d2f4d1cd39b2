"""Tests how `CheckpointManager` saves in its background thread and takes over a volume."""

from __future__ import annotations

import errno
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint.fence import LOCK, FenceHolder, read_holder
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION
from disttrain_runtime.checkpoint.read_back import is_verified
from disttrain_runtime.checkpoint.store import open_volume
from disttrain_runtime.checkpoint.volume import REPLACING
from disttrain_runtime.checkpoint.writer import SLOW_SAVE_SECONDS
from disttrain_runtime.errors import FencedError, StorageError
from disttrain_runtime.task.checkpoint.restore import verify
from support.checkpoints import CheckpointDir, block_commits, capture
from support.faulty_writer import WriterFault
from support.task_checkpoints import SavingRank, load_state, start_rank

pytestmark = pytest.mark.torch

FULL = WriterFault(at=1, fault=str(errno.ENOSPC), calls=("write",), persistent=True)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def list_names(job: CheckpointDir) -> list[str]:
    return sorted(path.name for path in job.volume.checkpoints.iterdir())


def test_save_does_not_block_training(job: CheckpointDir) -> None:
    rank = start_rank(job, clock=(clock := Clock()))
    with block_commits(job):
        rank.start_save(3)
        clock.now = 5.0
        assert not rank.is_due(4), "a slow disk lengthens the interval"
        assert rank.steps.is_saving(3) and rank.steps.has_checkpoint(3) and not rank.events
    assert rank.committer.wait() and rank.is_due(4) and rank.committer.committed_step == 3
    (event,) = rank.events
    path = job.volume.path(3)
    assert isinstance(event, Checkpoint) and (event.step, event.incarnation, event.path) == (3, 1, str(path))
    assert event.digest == verify(path, 3, job.expected).digest
    assert event.bytes == sum(file.stat().st_size for file in path.iterdir())
    assert event.time.endswith("Z") and event.seconds > 0
    assert load_state(path, job.expected)["model"]["w"].tolist() == [3.0] * 64


def test_stalls_add_up_and_stretch_the_interval(job: CheckpointDir) -> None:
    rank = start_rank(job, clock=(clock := Clock()))
    events = [rank.save(step, stall=2.0) for step in (1, 2)]
    assert [event.stalled_seconds for event in events if isinstance(event, Checkpoint)] == [2.0, 4.0]
    clock.now = 1.9 / MAX_SAVE_FRACTION
    assert not rank.is_due(3)
    clock.now = 2.1 / MAX_SAVE_FRACTION
    assert rank.is_due(3)


def test_overdue_save_is_reported_once_it_makes_no_progress(job: CheckpointDir) -> None:
    rank = start_rank(job, clock=(clock := Clock()))
    counts = []
    with block_commits(job):
        draft = job.volume.draft_path(rank.committer.name_draft(1))
        written = rank.writer.write_files(draft, capture({"model": {"w": torch.ones(2**20)}}))
        rank.committer.commit(draft, 1, written=written.result)
        written.result()
        for _ in range(3):
            clock.now += SLOW_SAVE_SECONDS + 1
            rank.committer.poll()
            counts.append(len(rank.events))
    assert counts == [0, 1, 1]
    assert rank.committer.wait()
    problem, _ = rank.events
    assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (1, "IOError")


def test_save_may_take_three_times_as_long_as_the_last(job: CheckpointDir) -> None:
    rank = start_rank(job, clock=(clock := Clock()))
    draft = job.volume.draft_path(rank.committer.name_draft(1))
    rank.committer.backdate_draft(draft, SLOW_SAVE_SECONDS)
    rank.committer.commit(
        draft, 1, written=rank.writer.write_files(draft, capture({"model": {"w": torch.ones(2)}})).result
    )
    assert rank.committer.wait()
    rank.committer.name_draft(2)

    clock.now = 2 * SLOW_SAVE_SECONDS
    rank.committer.poll()
    assert [type(event) for event in rank.events] == [Checkpoint]
    clock.now = 4 * SLOW_SAVE_SECONDS
    rank.committer.poll()
    assert [type(event) for event in rank.events] == [Checkpoint, CheckpointProblem]


def test_retention_keeps_the_newest_and_the_best(job: CheckpointDir) -> None:
    rank = start_rank(job)
    for step in range(1, 6):
        rank.steps.protect_best([7, 2, 1], step)
        rank.save(step)
    assert job.volume.steps() == (5, 4, 2)


@pytest.mark.parametrize("is_from_memory", [False, True])
def test_full_volume_fails_one_save_and_frees_room(job: CheckpointDir, is_from_memory: bool) -> None:
    for step in (1, 2, 3):
        job.save(step)
    rank = SavingRank(job, 2)
    with FULL.injected():
        rank.resume(4) if is_from_memory else rank.restore()
        rank.steps.protect_best([1], 4)
        problem = rank.save(5)
    assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (5, "DiskFull")
    assert rank.committer.committed_step != 5 and not rank.steps.has_checkpoint(5)
    assert list_names(job) == ["step-00000001", "step-00000003"]
    assert isinstance(rank.save(6), Checkpoint) and rank.committer.problem is None


def test_save_is_repeated_after_room_is_made(job: CheckpointDir) -> None:
    for step in (1, 2):
        job.save(step)
    rank = start_rank(job)
    with replace(FULL, persistent=False).injected():
        assert isinstance(rank.save(3), Checkpoint)
    assert list_names(job) == ["step-00000002", "step-00000003"]


def test_restored_checkpoint_counts_as_verified(job: CheckpointDir) -> None:
    """Retention then keeps it until another checkpoint is verified."""
    assert not is_verified(job.save(1))
    start_rank(job)
    assert is_verified(job.volume.path(1))


def test_restart_from_memory_fences_the_old_rank_zero(job: CheckpointDir) -> None:
    old, new = start_rank(job), SavingRank(job, 2)
    old.save(1)
    new.resume(2)
    new.committer.wait()
    with pytest.raises(FencedError, match="start 1 of job uid uid was overtaken"):
        old.save(3)
    assert list_names(job) == ["step-00000001"]
    assert new.is_due(2), "the old one may have been saving this step"
    event = new.save(2)
    assert isinstance(event, Checkpoint) and event.incarnation == 2
    assert verify(job.volume.path(2), 2, job.expected).manifest.incarnation == 2


@pytest.mark.parametrize("newer", [FenceHolder("uid", 3), FenceHolder("another of the same name", 1)])
def test_overtaken_rank_changes_nothing(job: CheckpointDir, newer: FenceHolder) -> None:
    open_volume(job.volume.job_dir, newer)
    draft = job.volume.create_draft(5)
    rank = SavingRank(job, 2)
    rank.resume(1)
    with pytest.raises(FencedError, match="start 2 .* was overtaken"):
        rank.committer.wait()
    assert draft.exists() and read_holder(job.volume.job_dir) == newer


def test_restart_from_memory_cleans_up_an_interrupted_commit(job: CheckpointDir) -> None:
    job.save(1).rename(job.volume.checkpoints / f"{REPLACING}00000001")
    job.volume.create_draft(1)
    rank = SavingRank(job, 2)
    rank.resume(2)
    rank.committer.wait()
    assert list_names(job) == ["step-00000001"]


def test_volume_error_during_claim_does_not_stop_training(job: CheckpointDir) -> None:
    """The ranks have the state in memory. Saving resumes when the volume recovers."""
    rank, lock = SavingRank(job, 2), job.volume.job_dir / LOCK
    lock.unlink()
    lock.mkdir()
    rank.resume(1)
    assert isinstance(rank.save(1), CheckpointProblem)
    lock.rmdir()
    event = rank.save(2)
    assert isinstance(event, Checkpoint) and event.incarnation == 2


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
