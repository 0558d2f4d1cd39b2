"""Tests how optimizer calls become training steps, and how the resumed step is inferred."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_runtime.instrumentation.resume import ResumeEvidence, StepRecords, infer_restore
from disttrain_runtime.instrumentation.steps import PartialUpdates, StepCounter

CALLS = {
    "one optimizer": ("aaaa", 4),
    "a GAN": ("ababab", 3),
    "a critic that steps more often": ("aaabaaab", 6),
    "one optimizer for each parameter": ("abcdabdcacbd", 3),
    "a second phase": ("aaabbb", 6),
    "a generator that joins after a warm-up": ("aaabababab", 6),
    "a second phase with two optimizers": ("aaabcbcbc", 6),
    "three folds": ("aabbcc", 6),
}


@pytest.mark.parametrize("case", CALLS)
def test_step_count(case: str) -> None:
    calls, expected = CALLS[case]
    counter = StepCounter()
    assert sum(counter.begins_step(ord(call) - ord("a")) for call in calls) == expected


def test_parts_of_one_optimizer_are_one_update() -> None:
    parts = PartialUpdates()
    assert [parts.continues_update(part, [1, 2, 3]) for part in (1, 2, 3) * 2] == [False, True, True] * 2


def test_replaced_parameter_begins_update() -> None:
    parts = PartialUpdates()
    assert not any(parts.continues_update(part, [part]) for part in (1, 1, 2, 3))


def test_new_optimizer_in_each_step() -> None:
    counter = StepCounter()
    for optimizer in range(4):
        assert counter.begins_step(optimizer)
        counter.forget(optimizer)


@pytest.mark.parametrize(
    ("recorded", "in_optimizer", "has_loaded", "is_first", "expected"),
    [
        (20, 0, True, False, (20, "script")),  # Only the model was saved.
        (20, 18, True, False, (20, "script")),  # A fused optimizer does not count the steps that GradScaler skips.
        (None, 20, True, False, (20, "script")),
        (0, 0, True, False, (0, "none")),  # The same pretrained weights as in the first incarnation.
        (None, 0, False, False, (0, "none")),
        (None, 0, True, True, (0, "none")),
        (None, 0, True, False, (0, "unknown")),
        (None, None, True, True, (0, "unknown")),  # SGD with loaded momentum.
    ],
)
def test_inferred_restore(
    recorded: int | None, in_optimizer: int | None, has_loaded: bool, is_first: bool, expected: tuple[int, str]
) -> None:
    restore = infer_restore(
        ResumeEvidence(
            recorded_step=recorded, optimizer_step=in_optimizer, has_loaded_weights=has_loaded, is_first_run=is_first
        )
    )
    assert (restore.step, restore.source) == expected


def test_records_are_shared_and_ignore_torn_line(tmp_path: Path) -> None:
    StepRecords(tmp_path, 0).add(["aa", "", "bb"], 120)
    with (tmp_path / "steps-0.txt").open("a") as file:
        file.write("cc 13")
    assert StepRecords(tmp_path, 1).read() == {"aa": 120, "bb": 120}
