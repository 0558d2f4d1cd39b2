"""What the partition benchmark and its test read off a volume."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

from benchmarks.commits import LATE, OWNER, READ, Commit, late, read

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from support.checkpoints import CheckpointDir, make_checkpoint_dir

pytestmark = pytest.mark.torch


def run(script: str, job: CheckpointDir, *args: str) -> str:
    """As in a worker."""
    command = [sys.executable, "-c", script, str(job.volume.job_dir), *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def test_who_has_committed_what_is_read_off_the_volume_in_the_order_of_time(tmp_path: Path) -> None:
    job = make_checkpoint_dir(tmp_path / "mnist")
    job.save(20)
    job.fence = Fence(job.volume.job_dir, FenceHolder("uid", 2))
    job.fence.claim()
    job.save(10)
    found = read(run(READ, job))
    assert [(c.step, c.incarnation) for c in found] == [(20, 1), (10, 2)]
    assert not list(late(found))


def test_a_commit_of_an_older_incarnation_behind_a_newer_one_is_late() -> None:
    found = [Commit(3.0, 40, 1, "c"), Commit(1.0, 20, 1, "a"), Commit(2.0, 30, 2, "b")]
    assert list(late(found)) == ["step 40 was committed by incarnation 1 after step 30 by 2"]


def test_a_zombie_is_refused_and_who_still_leads_is_none(tmp_path: Path) -> None:
    job = make_checkpoint_dir(tmp_path / "mnist")
    job.save(10)
    old = run(OWNER, job)
    assert run(LATE, job, old).startswith("not tried")
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    assert run(LATE, job, old).startswith("refused: incarnation 1 of job uid uid was overtaken")
    assert [(c.step, c.incarnation) for c in read(run(READ, job))] == [(10, 1)]
