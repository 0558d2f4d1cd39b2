"""A checkpoint that several ranks write."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import writer
from disttrain_runtime.checkpoint.buffers import SnapshotBuffers
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.restore import assemble, find_latest, verify
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.checkpoint.sharded import ShardError, ShardedTarget, make_draft_name
from disttrain_runtime.checkpoint.slices import TensorSlice
from disttrain_runtime.checkpoint.writer import commit_orphaned_drafts, commit_sharded
from disttrain_runtime.errors import FencedError
from support.checkpoints import CheckpointDir

pytestmark = pytest.mark.torch

MakeSaver = Callable[..., Saver]
NAME = make_draft_name(20, 7, num_shards=2)


def write_half(
    saver: Saver, job: CheckpointDir, rank: int, sharded: str = NAME
) -> list[Checkpoint | CheckpointProblem]:
    """One of two ranks, of which each has half of the weights."""
    half = TensorSlice(torch.full((32,), 20.0 + rank), (32 * rank,), (64,))
    saver.save({f"part_{rank}": {"model": {"w": half}}}, job.metadata(20), sharded=ShardedTarget(sharded, rank))
    return saver.finish()


def test_two_ranks_write_half_each_and_one_commits(job: CheckpointDir, saver_of: MakeSaver) -> None:
    for rank in (0, 1):
        (written,) = write_half(saver_of(job), job, rank)
        assert isinstance(written, Checkpoint)
        assert job.volume.steps() == (), "no part is a checkpoint"
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    (event,) = leader.finish()
    assert (event.step, leader.committed) == (20, 20)
    verified = verify(job.volume.path(20), 20, job.expected)
    assert assemble(verified.files.items())["model"]["w"].tolist() == [20.0] * 32 + [21.0] * 32
    assert {path.name for path in job.volume.path(20).iterdir()} == {"manifest.json", *verified.files}, "notes are gone"
    assert event.bytes == sum(path.stat().st_size for path in job.volume.path(20).iterdir())


def test_a_rank_that_died_before_its_part_was_written_costs_this_checkpoint_and_no_other(
    job: CheckpointDir, saver_of: MakeSaver
) -> None:
    job.save(10)
    write_half(saver_of(job), job, 0)
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    (problem,) = leader.finish()
    assert isinstance(problem, CheckpointProblem)
    assert (problem.reason, str(problem.message)) == (
        "PartMissing",
        "part 1 was not written: its rank ended before, or its log says why",
    )
    assert [path.name for path in job.volume.checkpoints.iterdir()] == ["step-00000010"], "nothing half-done stays"


def test_a_part_that_the_disk_refused_says_why(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Something stands where the file should go; the rank's own complaint is what the committing rank hears."""
    draft = job.volume.open_sharded_draft(NAME)
    (draft / "part_1.safetensors").mkdir()
    write_half(saver_of(job), job, 0)
    (problem,) = write_half(saver_of(job), job, 1)
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    assert leader.finish() == [problem]
    assert isinstance(problem, CheckpointProblem)
    assert problem.reason == "IOError"


def test_a_note_that_was_tampered_with_commits_nothing_that_would_be_loaded(
    job: CheckpointDir, saver_of: MakeSaver
) -> None:
    job.save(10)
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    note = job.volume.open_sharded_draft(NAME) / "written_1.json"
    note.write_text(note.read_text().replace("part_1", "part_0"))
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    leader.finish()
    found = find_latest(job.volume, job.expected)
    assert found.verified is not None
    assert found.verified.manifest.step == 10


@pytest.mark.matrix
@pytest.mark.parametrize("note", [b"", b"[]", b"{", b'{"files": [{"no": 1}]}', b'{"files": 3}', bytes(range(156, 256))])
def test_a_note_that_is_none_counts_as_missing(job: CheckpointDir, saver_of: MakeSaver, note: bytes) -> None:
    write_half(saver_of(job), job, 0)
    (job.volume.open_sharded_draft(NAME) / "written_1.json").write_bytes(note)
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    (problem,) = leader.finish()
    assert isinstance(problem, CheckpointProblem)
    assert problem.reason == "PartMissing"


def test_what_dead_ranks_left_goes_with_the_first_commit_and_the_parts_stay(
    job: CheckpointDir, saver_of: MakeSaver
) -> None:
    left = job.volume.open_sharded_draft(make_draft_name(15, 6, num_shards=2))
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    leader = saver_of(job)
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    (event,) = leader.finish()
    assert isinstance(event, Checkpoint)
    assert not left.exists()


def test_a_group_that_begins_anew_commits_what_nobody_was_left_to(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """All ranks failed behind the save of step 20; their parts are there. Of step 30 one is missing."""
    job.save(10)
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    write_half(saver_of(job), job, 0, make_draft_name(30, 8, num_shards=2))
    (found,) = commit_orphaned_drafts(job.volume, job.fence)
    assert found.step == 20
    assert [path.name for path in sorted(job.volume.checkpoints.iterdir())] == ["step-00000010", "step-00000020"]
    verified = find_latest(job.volume, job.expected).verified
    assert verified is not None
    assert (verified.manifest.step, verified.digest) == (20, found.digest)


def test_parts_that_cannot_be_read_end_no_job_that_has_another_checkpoint(
    job: CheckpointDir, saver_of: MakeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    with monkeypatch.context() as broken:
        broken.setattr(writer, "collect", full)
        with pytest.raises(OSError, match="full"):
            commit_orphaned_drafts(job.volume, job.fence)
        job.save(10)
        assert commit_orphaned_drafts(job.volume, job.fence) == []
    (found,) = commit_orphaned_drafts(job.volume, job.fence)
    assert found.step == 20


@pytest.mark.parametrize(("uid", "there"), [("another-uid", 10), ("uid", 20), ("uid", 30)])
def test_what_another_job_left_or_what_is_older_than_the_newest_is_not_committed(
    job: CheckpointDir, saver_of: MakeSaver, uid: str, there: int
) -> None:
    """A group that was cut off wrote them, or the job was deleted and made again."""
    job.save(there)
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    before = [path.name for path in job.volume.checkpoints.glob("step-*")]
    fence = Fence(job.volume.job_dir, FenceHolder(uid, 1))
    fence.claim()
    assert commit_orphaned_drafts(job.volume, fence) == []
    assert [path.name for path in job.volume.checkpoints.iterdir()] == before


def test_a_disk_that_refuses_the_manifest_keeps_the_parts_for_the_next_start(
    job: CheckpointDir, saver_of: MakeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    with monkeypatch.context() as broken:
        broken.setattr(writer, "write_file", full)
        with pytest.raises(OSError, match="full"):
            commit_orphaned_drafts(job.volume, job.fence)
    (found,) = commit_orphaned_drafts(job.volume, job.fence)
    assert found.step == 20


def full(*_: object) -> None:
    raise OSError(errno.ENOSPC, "full")


def test_a_rank_with_a_new_number_gives_back_the_memory_of_the_old_one() -> None:
    buffers = SnapshotBuffers()
    for rank in (3, 2, 1):
        buffers.capture({f"part_{rank}": {"w": torch.ones(10)}}).finish()
    assert list(buffers._held) == ["part_1.safetensors"]
    buffers.release()


def test_who_was_overtaken_commits_no_parts(job: CheckpointDir, saver_of: MakeSaver) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    leader = saver_of(job)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    leader.commit(job.metadata(20), ShardedTarget(NAME), began=0.0)
    with pytest.raises(FencedError, match="overtaken"):
        leader.finish()
    assert job.volume.steps() == ()


def test_who_was_overtaken_leaves_the_parts_to_the_new_owner(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Which may be about to commit them, or waits for the last."""
    write_half(saver_of(job), job, 0)
    new = Fence(job.volume.job_dir, FenceHolder("uid", 2))
    new.claim()
    draft = job.volume.open_sharded_draft(NAME)
    with pytest.raises(ShardError):
        commit_sharded(job.volume, job.fence, draft)
    assert commit_orphaned_drafts(job.volume, job.fence) == []
    write_half(saver_of(job), job, 1)
    with pytest.raises(FencedError):
        commit_sharded(job.volume, job.fence, draft)
    (found,) = commit_orphaned_drafts(job.volume, new)
    assert found.step == 20
