"""Tests which checkpoints are deleted to make room."""

from __future__ import annotations

import pytest

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.space import make_room
from support.checkpoints import CheckpointDir

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def checkpoints(job: CheckpointDir) -> None:
    for step in (1, 2, 3, 4):
        job.save(step)


def test_best_and_newer_steps_stay(job: CheckpointDir) -> None:
    assert make_room(job.volume, job.fence, 3, best=[9, 1])
    assert job.volume.steps() == (4, 3, 1)


def test_nothing_is_deleted_if_latest_is_damaged(job: CheckpointDir) -> None:
    (job.volume.path(4) / "structure.json").write_text("damaged")
    assert not make_room(job.volume, job.fence, 4)
    assert job.volume.steps() == (4, 3, 2, 1)


def test_fenced_writer_deletes_nothing(job: CheckpointDir) -> None:
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    assert not make_room(job.volume, job.fence, 4)
    assert job.volume.steps() == (4, 3, 2, 1)
