"""Who never led saves what it has, and takes nothing from whoever leads."""

from __future__ import annotations

import errno
import fcntl
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import emergency
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, FenceHolder, file_lock
from disttrain_runtime.checkpoint.restore import assemble, verify
from support.checkpoints import CheckpointDir, state_of

pytestmark = pytest.mark.torch

US = FenceHolder("uid", 1)


@pytest.fixture(autouse=True)
def _no_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(emergency, "TAKEOVER_SECONDS", 0.0)


def save(
    job: CheckpointDir, step: int, holder: FenceHolder = US, timeout: float = 0.0
) -> Checkpoint | CheckpointProblem | None:
    return emergency.save(job.volume.job_dir, holder, state_of(step), job.metadata(step), timeout)


def test_the_last_that_hold_the_state_save_it_once(job: CheckpointDir) -> None:
    told = save(job, 7)
    assert isinstance(told, Checkpoint) and (told.step, told.incarnation) == (7, 1)
    assert assemble(verify(job.volume.path(7), 7, job.expected).files.items())["model"]["w"].tolist() == [7.0] * 64
    assert save(job, 7) is None, "the first one has saved it"


def test_a_leader_that_lives_loses_neither_its_claim_nor_its_draft_nor_a_checkpoint(job: CheckpointDir) -> None:
    for step in (1, 2, 3):
        job.save(step)
    draft = job.volume.create_draft(8)
    save(job, 7)
    assert draft.exists()
    job.save(8)
    assert job.volume.steps() == (8, 7, 3, 2, 1)


@pytest.mark.parametrize("newer", [FenceHolder("uid", 2), FenceHolder("another of the same name", 1)])
def test_where_others_go_on_nothing_is_saved(job: CheckpointDir, newer: FenceHolder) -> None:
    Fence(job.volume.job_dir, newer).claim()
    assert save(job, 7) is None
    assert job.volume.steps() == ()


def test_a_checkpoint_of_another_group_does_not_count_for_this_one(job: CheckpointDir) -> None:
    """It may be the one that was damaged, so that the group began before it."""
    job.save(7)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    told = save(job, 7, FenceHolder("uid", 2))
    assert isinstance(told, Checkpoint) and told.incarnation == 2


def test_a_volume_that_is_gone_is_a_problem_with_a_reason(job: CheckpointDir) -> None:
    job.volume.checkpoints.rmdir()
    told = save(job, 7)
    assert isinstance(told, CheckpointProblem) and told.reason == "IOError"


def test_what_the_leader_is_writing_is_not_written_a_second_time(job: CheckpointDir) -> None:
    """Two copies of a large state on one disk would both be late."""
    with ThreadPoolExecutor(1) as pool, file_lock(job.volume.job_dir / WRITER_LOCK):
        told = pool.submit(save, job, 7, timeout=60.0)
        job.save(7)
        assert told.result(30) is None, "it is there, and nobody waits for the lock's end"


def test_what_smb_says_of_a_lock_that_somebody_has_is_understood(
    job: CheckpointDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    flock = fcntl.flock

    def smb(fd: int, how: int) -> None:
        try:
            flock(fd, how)
        except BlockingIOError as error:
            raise PermissionError(errno.EACCES, "Permission denied") from error

    monkeypatch.setattr(fcntl, "flock", smb)
    with file_lock(job.volume.job_dir / WRITER_LOCK):
        assert isinstance(save(job, 7, timeout=0.1), Checkpoint)


def test_a_lock_that_is_left_of_a_dead_node_costs_no_state(job: CheckpointDir) -> None:
    with file_lock(job.volume.job_dir / WRITER_LOCK):
        assert isinstance(save(job, 7, timeout=0.1), Checkpoint)
