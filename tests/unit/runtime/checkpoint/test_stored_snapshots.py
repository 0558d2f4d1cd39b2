"""Tests how pods store the parts of a snapshot, and when rank zero starts from them."""

from __future__ import annotations

import errno
import mmap
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

from disttrain_contract.paths import CACHES
from disttrain_contract.state_source import StateSource
from disttrain_runtime.checkpoint import stored_snapshots
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.memory_file import TASK_CALL, Label, identify_stage
from disttrain_runtime.checkpoint.store import open_volume
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore, get_part_path, list_stored, read_version
from disttrain_runtime.errors import ForeignCheckpointError
from support.checkpoints import CheckpointDir
from support.task_checkpoints import SavingRank, start_rank

pytestmark = pytest.mark.torch

OWNER = 5
OWN = Label(incarnation=1, sequence=1, step=7, owner=OWNER, call=TASK_CALL, num_slices=1, total_bytes=4)
SHARED = replace(OWN, part=-1)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_snapshots, "WRITER_WAIT_SECONDS", 0.1)


def store(
    job: CheckpointDir, *labels: Label, incarnation: int = 1, only_completes: bool = False, **fields: int
) -> bool:
    """Store parts as one pod does, by default all of them. `fields` change their labels."""
    with ExitStack() as stack:
        files = []
        for label in labels or (OWN, SHARED):
            file = stack.enter_context(tempfile.TemporaryFile(buffering=0))
            file.write(replace(label, **fields).encode().ljust(mmap.PAGESIZE, b"\0") + b"data")
            files.append(file.fileno())
        pod = SnapshotStore(job.volume.job_dir, "mnist", FenceHolder("uid", incarnation))
        return pod.store(files, only_completes=only_completes)


def restore(job: CheckpointDir, owner: int = OWNER, **options: int) -> int:
    return SavingRank(job, 2, **options).restore(snapshot_owner=owner).step


def list_steps(job: CheckpointDir) -> list[int]:
    return [step for step, _ in list_stored(job.volume)]


def find_directory(job: CheckpointDir) -> Path:
    return list_stored(job.volume)[0][1]


def test_pods_complete_each_other_without_writing_a_part_twice(job: CheckpointDir) -> None:
    job.save(5)
    assert store(job, only_completes=True) and not list_steps(job)
    store(job, SHARED)
    path = get_part_path(find_directory(job), SHARED.part)
    with patch("os.write", side_effect=OSError(errno.EIO, "")):
        assert store(job, SHARED)
    assert store(job, OWN, only_completes=True) and path.read_bytes().endswith(b"data")
    assert restore(job) == 7


def test_older_generation_is_stored_only_if_the_newer_is_incomplete(job: CheckpointDir) -> None:
    newer = [replace(label, sequence=2, step=8) for label in (OWN, SHARED)]
    store(job, OWN, SHARED, newer[0])
    assert list_steps(job) == [8, 7]
    assert restore(job) == 7 and list_steps(job) == [7]
    job.volume.discard(find_directory(job))
    store(job, OWN, SHARED, *newer, incarnation=2)
    assert list_steps(job) == [8]


def test_snapshot_over_quota_deletes_caches(job: CheckpointDir) -> None:
    job.save(5)
    copy = job.volume.job_dir / CACHES / "model.zip"
    copy.parent.mkdir()
    copy.touch()

    def sync(_: int) -> None:
        if copy.exists():
            raise OSError(errno.EDQUOT, "")

    with patch("os.fsync", sync):
        assert store(job)
    assert restore(job) == 7 and not copy.exists()


def test_step_of_a_checkpoint_is_not_stored(job: CheckpointDir) -> None:
    job.save(7)
    assert store(job) and not list_steps(job)


def test_skipped_checkpoint_and_draft_do_not_count(job: CheckpointDir) -> None:
    job.save(9)
    job.volume.create_draft(7)
    store(job, replace(OWN, incarnation=2), incarnation=2)
    assert list_steps(job) == [7]


@pytest.mark.parametrize("newer", [FenceHolder("uid", 2), FenceHolder("another of the same name", 1)])
def test_overtaken_pod_stores_nothing(job: CheckpointDir, newer: FenceHolder) -> None:
    Fence(job.volume.job_dir, newer).claim()
    assert not store(job) and not list_steps(job)


def test_claim_during_the_write_prevents_the_commit(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    newer = Fence(job.volume.job_dir, FenceHolder("uid", 2))
    monkeypatch.setattr(stored_snapshots, "sync_directory", lambda _: newer.claim())
    assert not store(job) and not list(find_directory(job).glob("*/state"))


def test_member_stores_snapshot_of_older_incarnation(job: CheckpointDir) -> None:
    start_rank(job, 2)
    assert store(job, incarnation=2) and restore(job) == 7


@pytest.mark.parametrize("keeps_lock", [False, True])
def test_draft_of_a_dead_pod_does_not_block(job: CheckpointDir, keeps_lock: bool) -> None:
    store(job, SHARED)
    draft = find_directory(job) / ".writing-0-0"
    draft.mkdir()
    (draft / "state").write_bytes(b"torn")
    with file_lock(draft.with_suffix(".lock")) if keeps_lock else ExitStack():
        assert store(job)
    assert restore(job) == 7


def test_full_volume_leaves_no_part(job: CheckpointDir) -> None:
    with patch("os.write", side_effect=OSError(errno.ENOSPC, "")):
        assert not store(job)
    assert not list(find_directory(job).glob("*/state"))


@pytest.mark.parametrize("part", [OWN.part, SHARED.part])
@pytest.mark.parametrize("offset", [16, 70, -1])
def test_damaged_part_is_skipped(job: CheckpointDir, part: int, offset: int) -> None:
    job.save(5)
    store(job)
    path = get_part_path(find_directory(job), part)
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    assert restore(job) == 5


@pytest.mark.parametrize(("can_resize", "step"), [(0, 0), (1, 7)])
def test_snapshot_must_fit_the_group(job: CheckpointDir, can_resize: int, step: int) -> None:
    store(job, world_size=2, can_resize=can_resize)
    assert restore(job) == step


def test_snapshot_is_loaded_twice_without_a_new_step(job: CheckpointDir) -> None:
    job.save(5)
    store(job)
    rank = SavingRank(job, 2)
    rank.restore(snapshot_owner=OWNER)
    rank.confirm_start()
    assert [restore(job) for _ in range(3)] == [7, 7, 5]


def test_rejection_by_the_operator_lasts(job: CheckpointDir) -> None:
    store(job)
    assert [restore(job, source=StateSource.CHECKPOINT), restore(job)] == [0, 0]


def test_snapshot_of_another_task_prevents_a_start_at_zero(job: CheckpointDir) -> None:
    store(job)
    with pytest.raises(ForeignCheckpointError, match="the snapshot of step 7"):
        restore(job, owner=9)


@pytest.mark.parametrize(("incarnation", "step", "kept"), [(1, 6, [7]), (1, 7, []), (2, 6, [])])
def test_later_checkpoint_deletes_snapshot(job: CheckpointDir, incarnation: int, step: int, kept: list[int]) -> None:
    store(job)
    start_rank(job, incarnation).save(step)
    assert list_steps(job) == kept


def test_snapshot_goes_to_its_stage(job: CheckpointDir) -> None:
    volume, _ = open_volume(job.volume.job_dir / "stages/tune-1", FenceHolder("uid", 1))
    assert store(job, stage=identify_stage("stages/tune-1")) and not list_steps(job)
    assert read_version(list_stored(volume)[0][1], 1) is not None


def test_failed_load_gets_a_second_attempt(job: CheckpointDir) -> None:
    store(job)
    sources = StateSource.NEWEST, StateSource.CHECKPOINT, StateSource.CHECKPOINT
    assert [restore(job, source=source) for source in sources] == [7, 7, 0]
