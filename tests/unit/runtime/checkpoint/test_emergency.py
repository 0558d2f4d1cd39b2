"""Tests that an emergency checkpoint saves a rank's state without disturbing rank zero."""

from __future__ import annotations

import errno
import fcntl
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import emergency
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, FenceHolder, file_lock
from disttrain_runtime.checkpoint.task.restore import assemble, verify
from support.checkpoints import CheckpointDir, state_of

pytestmark = pytest.mark.torch

US = FenceHolder("uid", 1)


@pytest.fixture(autouse=True)
def _skip_takeover_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(emergency, "TAKEOVER_SECONDS", 0.0)


def save(
    job: CheckpointDir, step: int, holder: FenceHolder = US, timeout: float = 0.0
) -> Checkpoint | CheckpointProblem | None:
    return emergency.save(job.volume.job_dir, holder, state_of(step), job.metadata(step), timeout)


def test_state_is_saved_once(job: CheckpointDir) -> None:
    outcome = save(job, 7)
    assert isinstance(outcome, Checkpoint) and (outcome.step, outcome.incarnation) == (7, 1)
    assert assemble(verify(job.volume.path(7), 7, job.expected).files.items())["model"]["w"].tolist() == [7.0] * 64
    assert save(job, 7) is None, "the first one has saved it"


def test_rank_zero_keeps_claim_draft_and_checkpoints(job: CheckpointDir) -> None:
    for step in (1, 2, 3):
        job.save(step)
    draft = job.volume.create_draft(8)
    save(job, 7)
    assert draft.exists()
    job.save(8)
    assert job.volume.steps() == (8, 7, 3, 2, 1)


@pytest.mark.parametrize("newer", [FenceHolder("uid", 2), FenceHolder("another of the same name", 1)])
def test_nothing_is_saved_if_newer_group_continues(job: CheckpointDir, newer: FenceHolder) -> None:
    Fence(job.volume.job_dir, newer).claim()
    assert save(job, 7) is None
    assert job.volume.steps() == ()


def test_checkpoint_of_another_incarnation_does_not_count(job: CheckpointDir) -> None:
    """That checkpoint may be corrupt, which would be why this group started from an earlier step."""
    job.save(7)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    outcome = save(job, 7, FenceHolder("uid", 2))
    assert isinstance(outcome, Checkpoint) and outcome.incarnation == 2


def test_missing_volume_is_reported(job: CheckpointDir) -> None:
    job.volume.checkpoints.rmdir()
    outcome = save(job, 7)
    assert isinstance(outcome, CheckpointProblem) and outcome.reason == "IOError"


def test_step_saved_by_rank_zero_is_not_saved_again(job: CheckpointDir) -> None:
    """Two writes of a large state to one disk would both be late."""
    with ThreadPoolExecutor(1) as pool, file_lock(job.volume.job_dir / WRITER_LOCK):
        outcome = pool.submit(save, job, 7, timeout=60.0)
        job.save(7)
        assert outcome.result(30) is None, "the checkpoint exists, so there is no need to wait for the lock"


def test_smb_lock_error_is_understood(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    flock = fcntl.flock

    def smb(fd: int, how: int) -> None:
        try:
            flock(fd, how)
        except BlockingIOError as error:
            raise PermissionError(errno.EACCES, "Permission denied") from error

    monkeypatch.setattr(fcntl, "flock", smb)
    with file_lock(job.volume.job_dir / WRITER_LOCK):
        assert isinstance(save(job, 7, timeout=0.1), Checkpoint)


def test_stale_lock_does_not_block_save(job: CheckpointDir) -> None:
    with file_lock(job.volume.job_dir / WRITER_LOCK):
        assert isinstance(save(job, 7, timeout=0.1), Checkpoint)
