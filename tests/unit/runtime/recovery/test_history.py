"""Tests that a repeated step is compared with its first attempt."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.recovery.history import StepHistory

pytestmark = pytest.mark.torch


def run(folder: Path, batches: str, author: str = "rank 0", snapshot_step: int = 0) -> list[str]:
    """Make a step for each letter in a new process, and return what differs."""
    (folder / "history").touch()
    history = StepHistory(str(folder / "history"), author, torch.device("cpu"))
    for step, batch in enumerate(batches, 1):
        history.add("the batch", batch.upper)
        history.end_step(step)
        if step == snapshot_step:
            history.restart()
    return history.compare()


def test_first_difference_is_named_once(tmp_path: Path) -> None:
    assert [run(tmp_path, batches) for batches in ("abc", "abcd", "axyz", "axyz")] == [
        [],
        [],
        ["the batch in step 2"],
        [],
    ]


def test_other_rank_is_not_compared(tmp_path: Path) -> None:
    assert run(tmp_path, "a") == run(tmp_path, "b", "rank 1") == []


@pytest.mark.parametrize(("snapshot_step", "expected"), [(0, []), (95, ["the batch in step 100"])])
def test_only_steps_after_a_snapshot_are_recorded(tmp_path: Path, snapshot_step: int, expected: list[str]) -> None:
    run(tmp_path, "a" * 100, snapshot_step=snapshot_step)
    assert run(tmp_path, "a" * 99 + "b", snapshot_step=snapshot_step) == expected
