"""Tests which errors are attributed to a repeated save."""

from __future__ import annotations

import errno

import pytest

from disttrain_runtime.integrations.loops.conflicts import is_save_conflict

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (FileExistsError(errno.EEXIST, "File exists", "/out/step_12"), True),
        (FileNotFoundError(errno.ENOENT, "No such file", "/out/step_6/model.pt"), True),
        (ValueError("Checkpoint directory /out/step_12 (12) already exists."), True),
        (FileNotFoundError(errno.ENOENT, "No such file", "/data/12.jpg"), False),
        (ValueError("cannot decode sample 3 / 12."), False),
        (AssertionError(), False),
        (None, False),
    ],
)
def test_conflict_concerns_the_save(error: Exception | None, expected: bool) -> None:
    assert is_save_conflict(error, ["/out/step_12/model.pt"]) == expected
