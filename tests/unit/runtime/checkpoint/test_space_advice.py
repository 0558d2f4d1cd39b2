"""Tests the advice after a write has found the volume full."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from disttrain_contract.messages import CheckpointProblem
from disttrain_runtime.checkpoint.space import add_needed_bytes, estimate_largest_save

FULL = CheckpointProblem(step=3, reason="DiskFull", message="the checkpoint volume is full: enlarge the claim")


def test_volume_with_ample_room_is_not_enlarged(tmp_path: Path) -> None:
    problem = add_needed_bytes(FULL, tmp_path, 1024)
    assert problem.needed_bytes == 0 and "enlarge" not in problem.message
    assert "quota" in problem.message and "inodes" in problem.message
    assert add_needed_bytes(problem, tmp_path, 0) == problem, "the rank keeps the advice of its writer"


@pytest.mark.parametrize("size", [0, 1024])
@pytest.mark.parametrize(("free", "is_enlarged"), [(2**23, True), (2**40, False)])
def test_save_of_unknown_size_is_bounded_by_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, free: int, is_enlarged: bool
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=free, free=free))
    problem = add_needed_bytes(FULL, tmp_path, size, estimate_largest_save(2))
    assert problem.needed_bytes == (2 * free if is_enlarged else 0)
