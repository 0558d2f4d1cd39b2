"""The scripts with which the partition benchmark inspects a volume."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from support.checkpoints import CheckpointDir, make_checkpoint_dir
from support.harness.commits import (
    LIST_COMMITS_SCRIPT,
    READ_FENCE_SCRIPT,
    STALE_COMMIT_SCRIPT,
    Commit,
    find_late_commits,
    parse_commits,
)

pytestmark = pytest.mark.torch


def run(script: str, job: CheckpointDir, *args: str) -> str:
    """Run a script as it would run in a worker pod."""
    command = [sys.executable, "-c", script, str(job.volume.job_dir), *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def test_commits_are_listed_oldest_first(tmp_path: Path) -> None:
    job = make_checkpoint_dir(tmp_path / "mnist")
    job.save(20)
    job.fence = Fence(job.volume.job_dir, FenceHolder("uid", 2))
    job.fence.claim()
    job.save(10)
    commits = parse_commits(run(LIST_COMMITS_SCRIPT, job))
    assert [(c.step, c.incarnation) for c in commits] == [(20, 1), (10, 2)]
    assert not list(find_late_commits(commits))


def test_commit_by_older_incarnation_is_late() -> None:
    commits = [Commit(3.0, 40, 1, "c"), Commit(1.0, 20, 1, "a"), Commit(2.0, 30, 2, "b")]
    assert list(find_late_commits(commits)) == ["step 40 was committed by incarnation 1 after step 30 by 2"]


def test_former_fence_holder_cannot_commit(tmp_path: Path) -> None:
    job = make_checkpoint_dir(tmp_path / "mnist")
    job.save(10)
    old = run(READ_FENCE_SCRIPT, job)
    assert run(STALE_COMMIT_SCRIPT, job, old).startswith("not tried")
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    assert run(STALE_COMMIT_SCRIPT, job, old).startswith("refused: start 1 of job uid uid was overtaken")
    assert [(c.step, c.incarnation) for c in parse_commits(run(LIST_COMMITS_SCRIPT, job))] == [(10, 1)]
