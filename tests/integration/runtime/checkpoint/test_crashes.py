"""Kills a rank at every file system call of a save."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint
from disttrain_runtime.checkpoint.manifest import RejectedError
from support.checkpoints import CheckpointDir, make_checkpoint_dir
from support.faulty_writer import WriterFault
from support.task_checkpoints import load_state, start_rank

pytestmark = pytest.mark.torch

MIN_COMMIT_CALLS = 30
"""A commit and its retention make more calls than this."""


def save_in_child(job: CheckpointDir, step: int, fault: WriterFault) -> bool:
    """Save a step in incarnation 2, and return whether that process has committed it and lives."""
    if (pid := os.fork()) == 0:
        try:
            rank = start_rank(job, 2, keep=1)
            with fault.injected():
                os._exit(0 if isinstance(rank.save(step), Checkpoint) else 1)
        finally:
            os._exit(2)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, 1 if fault.fault.isdigit() else -signal.SIGKILL)
    return code == 0


def list_intact_steps(job: CheckpointDir) -> list[int]:
    """Return the steps that pass verification, and assert that they have the expected weights."""
    found = []
    for step in job.volume.steps():
        try:
            state = load_state(job.volume.path(step), job.expected)
        except RejectedError:
            continue
        assert state["model"]["w"].tolist() == [float(step)] * 64
        found.append(step)
    return found


@pytest.mark.parametrize("fault", ["kill", "power"])
def test_commit_survives_death_at_any_call(tmp_path: Path, fault: str) -> None:
    """After SIGKILL or a power failure, either the old or the new checkpoint is intact.

    The only damaged step directory that may appear is an old one whose deletion the power failure partly undid. The
    next incarnation saves normally.
    """
    outcomes, reappeared = [], set[int]()
    for at in range(1, 200):
        job = make_checkpoint_dir(tmp_path / f"job-{at}")
        job.save(1)
        completed = save_in_child(job, 2, WriterFault(at=at, fault=fault))
        intact = list_intact_steps(job)
        torn = set(job.volume.steps()) - set(intact)
        assert torn <= ({1} if fault == "power" and 2 in intact else set()), f"torn at call {at}: {torn}"
        reappeared |= torn
        outcomes.append(max(intact))
        assert isinstance(start_rank(job, 3, keep=1).save(3), Checkpoint), f"after call {at}"
        assert [path.name for path in job.volume.checkpoints.iterdir()] == ["step-00000003"], f"after call {at}"
        if completed:
            break
    assert completed
    assert outcomes == sorted(outcomes), "once the new checkpoint appears, it stays"
    assert set(outcomes) == {1, 2}
    assert len(outcomes) > MIN_COMMIT_CALLS
    assert reappeared == ({1} if fault == "power" else set()), "a power failure undoes unsynced renames"


@pytest.mark.parametrize("fault", ["kill", "power", str(errno.EIO)])
def test_saving_same_step_again_never_loses_it(tmp_path: Path, fault: str) -> None:
    """A new rank 0 saves the step that its predecessor had already saved, and no other checkpoint exists."""
    for at in range(1, 200):
        job = make_checkpoint_dir(tmp_path / f"job-{at}")
        job.save(1)
        completed = save_in_child(job, 1, WriterFault(at=at, fault=fault))
        successor = start_rank(job, 3, keep=1)
        assert list_intact_steps(job) == [1], f"after call {at}"
        assert isinstance(successor.save(1), Checkpoint), f"after call {at}"
        assert [path.name for path in job.volume.checkpoints.iterdir()] == ["step-00000001"], f"after call {at}"
        if completed and at > MIN_COMMIT_CALLS:
            break
    assert completed
