"""Checkpoints that several ranks write in shards."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

pytest.importorskip("torch")

import torch
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.checkpoint.sharded import ShardedTarget, ShardError, make_draft_name

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import writer
from disttrain_runtime.checkpoint.commit import commit_orphaned_drafts, commit_sharded
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.search import find_latest
from disttrain_runtime.checkpoint.task.restore import assemble, verify
from disttrain_runtime.checkpoint.task.snapshot import SnapshotBuffers
from disttrain_runtime.errors import FencedError
from support.checkpoints import DRAFT_NAME, CheckpointDir, write_half

pytestmark = pytest.mark.torch

MakeSaver = Callable[..., Saver]


def test_shards_are_committed_as_one_checkpoint(job: CheckpointDir, saver_of: MakeSaver) -> None:
    for rank in (0, 1):
        (written,) = write_half(saver_of(job), job, rank)
        assert isinstance(written, Checkpoint)
        assert job.volume.steps() == (), "a shard alone is not a checkpoint"
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    (event,) = rank_zero.finish()
    assert (event.step, rank_zero.committed_step) == (20, 20)
    verified = verify(job.volume.path(20), 20, job.expected)
    assert assemble(verified.files.items())["model"]["w"].tolist() == [20.0] * 32 + [21.0] * 32
    names = {path.name for path in job.volume.path(20).iterdir()}
    assert names == {"manifest.json", *verified.files}, "the receipts are deleted"
    assert event.bytes == sum(path.stat().st_size for path in job.volume.path(20).iterdir())


def test_missing_shard_fails_only_that_checkpoint(job: CheckpointDir, saver_of: MakeSaver) -> None:
    job.save(10)
    write_half(saver_of(job), job, 0)
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    (problem,) = rank_zero.finish()
    assert isinstance(problem, CheckpointProblem)
    assert (problem.reason, str(problem.message)) == (
        "PartMissing",
        "shard 1 was not written: its rank exited or failed; see that rank's log",
    )
    assert [path.name for path in job.volume.checkpoints.iterdir()] == ["step-00000010"], "the draft is deleted"


def test_shard_failure_reaches_committing_rank(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """A directory is in the way of rank 1's file."""
    draft = job.volume.open_sharded_draft(DRAFT_NAME)
    (draft / "part_1.safetensors").mkdir()
    write_half(saver_of(job), job, 0)
    (problem,) = write_half(saver_of(job), job, 1)
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    assert rank_zero.finish() == [problem]
    assert isinstance(problem, CheckpointProblem)
    assert problem.reason == "IOError"


def test_tampered_receipt_is_never_loaded(job: CheckpointDir, saver_of: MakeSaver) -> None:
    job.save(10)
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    receipt = job.volume.open_sharded_draft(DRAFT_NAME) / "written_1.json"
    receipt.write_text(receipt.read_text().replace("part_1", "part_0"))
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    rank_zero.finish()
    found = find_latest(job.volume, job.expected)
    assert found.verified is not None
    assert found.verified.manifest.step == 10


@pytest.mark.matrix
@pytest.mark.parametrize(
    "receipt", [b"", b"[]", b"{", b'{"files": [{"no": 1}]}', b'{"files": 3}', bytes(range(156, 256))]
)
def test_malformed_receipt_counts_as_missing(job: CheckpointDir, saver_of: MakeSaver, receipt: bytes) -> None:
    write_half(saver_of(job), job, 0)
    (job.volume.open_sharded_draft(DRAFT_NAME) / "written_1.json").write_bytes(receipt)
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    (problem,) = rank_zero.finish()
    assert isinstance(problem, CheckpointProblem)
    assert problem.reason == "PartMissing"


def test_first_commit_sweeps_only_stale_drafts(job: CheckpointDir, saver_of: MakeSaver) -> None:
    stale = job.volume.open_sharded_draft(make_draft_name(15, 6, num_shards=2))
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    rank_zero = saver_of(job)
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    (event,) = rank_zero.finish()
    assert isinstance(event, Checkpoint)
    assert not stale.exists()


def test_complete_orphaned_draft_is_committed(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """All shards of step 20 were written before the ranks failed. Step 30 lacks one."""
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


def test_unreadable_draft_is_fatal_only_without_other_checkpoint(
    job: CheckpointDir, saver_of: MakeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    with monkeypatch.context() as patch:
        patch.setattr(writer, "merge_receipts", raise_disk_full)
        with pytest.raises(OSError, match="full"):
            commit_orphaned_drafts(job.volume, job.fence)
        job.save(10)
        assert commit_orphaned_drafts(job.volume, job.fence) == []
    (found,) = commit_orphaned_drafts(job.volume, job.fence)
    assert found.step == 20


@pytest.mark.parametrize(("uid", "existing_step"), [("another-uid", 10), ("uid", 20), ("uid", 30)])
def test_foreign_or_outdated_draft_is_not_committed(
    job: CheckpointDir, saver_of: MakeSaver, uid: str, existing_step: int
) -> None:
    """Such drafts are left by a partitioned group, or by a job that was deleted and recreated."""
    job.save(existing_step)
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    before = [path.name for path in job.volume.checkpoints.glob("step-*")]
    fence = Fence(job.volume.job_dir, FenceHolder(uid, 1))
    fence.claim()
    assert commit_orphaned_drafts(job.volume, fence) == []
    assert [path.name for path in job.volume.checkpoints.iterdir()] == before


def test_draft_is_kept_if_manifest_cannot_be_written(
    job: CheckpointDir, saver_of: MakeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    with monkeypatch.context() as patch:
        patch.setattr(writer, "write_file", raise_disk_full)
        with pytest.raises(OSError, match="full"):
            commit_orphaned_drafts(job.volume, job.fence)
    (found,) = commit_orphaned_drafts(job.volume, job.fence)
    assert found.step == 20


def raise_disk_full(*_: object) -> None:
    raise OSError(errno.ENOSPC, "full")


def test_rank_change_frees_old_buffer() -> None:
    buffers = SnapshotBuffers()
    for rank in (3, 2, 1):
        buffers.capture({f"part_{rank}": {"w": torch.ones(10)}}).finish()
    assert list(buffers._buffers) == ["part_1.safetensors"]
    buffers.release()


def test_fenced_rank_cannot_commit_shards(job: CheckpointDir, saver_of: MakeSaver) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)
    rank_zero = saver_of(job)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    rank_zero.commit_shards(job.metadata(20), ShardedTarget(DRAFT_NAME), began=0.0)
    with pytest.raises(FencedError, match="overtaken"):
        rank_zero.finish()
    assert job.volume.steps() == ()


def test_fenced_rank_leaves_draft_to_new_holder(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The new holder may be about to commit it, or may be waiting for the last shard."""
    write_half(saver_of(job), job, 0)
    new = Fence(job.volume.job_dir, FenceHolder("uid", 2))
    new.claim()
    draft = job.volume.open_sharded_draft(DRAFT_NAME)
    with pytest.raises(ShardError):
        commit_sharded(job.volume, job.fence, draft)
    assert commit_orphaned_drafts(job.volume, job.fence) == []
    write_half(saver_of(job), job, 1)
    with pytest.raises(FencedError):
        commit_sharded(job.volume, job.fence, draft)
    (found,) = commit_orphaned_drafts(job.volume, new)
    assert found.step == 20
