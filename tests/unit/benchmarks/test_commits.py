"""What the partition benchmark and its test read off a volume."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

from benchmarks.commits import LATE, OWNER, READ, Commit, late, read

from disttrain_runtime.checkpoint.fence import Fence, Holder
from support.checkpoints import Shelf, shelf_in

pytestmark = pytest.mark.torch


def run(script: str, shelf: Shelf, *args: str) -> str:
    """As in a worker."""
    command = [sys.executable, "-c", script, str(shelf.volume.job_dir), *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def test_who_has_committed_what_is_read_off_the_volume_in_the_order_of_time(tmp_path: Path) -> None:
    shelf = shelf_in(tmp_path / "mnist")
    shelf.save(20)
    shelf.fence = Fence(shelf.volume.job_dir, Holder("uid", 2))
    shelf.fence.claim()
    shelf.save(10)
    found = read(run(READ, shelf))
    assert [(c.step, c.incarnation) for c in found] == [(20, 1), (10, 2)]
    assert not list(late(found))


def test_a_commit_of_an_older_incarnation_behind_a_newer_one_is_late() -> None:
    found = [Commit(3.0, 40, 1, "c"), Commit(1.0, 20, 1, "a"), Commit(2.0, 30, 2, "b")]
    assert list(late(found)) == ["step 40 was committed by incarnation 1 after step 30 by 2"]


def test_a_zombie_is_refused_and_who_still_leads_is_none(tmp_path: Path) -> None:
    shelf = shelf_in(tmp_path / "mnist")
    shelf.save(10)
    old = run(OWNER, shelf)
    assert run(LATE, shelf, old).startswith("not tried")
    Fence(shelf.volume.job_dir, Holder("uid", 2)).claim()
    assert run(LATE, shelf, old).startswith("refused: incarnation 1 of job uid uid was overtaken")
    assert [(c.step, c.incarnation) for c in read(run(READ, shelf))] == [(10, 1)]
