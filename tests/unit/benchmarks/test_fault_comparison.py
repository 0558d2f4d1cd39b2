from dataclasses import replace

import pytest

from benchmarks.faults.comparison import compute_matched_share, format_table, judge_outcome
from benchmarks.faults.outcomes import Outcome
from benchmarks.recovery.memory import Sample, compare_memory

GOOD = Outcome(state="Succeeded", has_occurred=True, has_same_weights=True, slowdown=1.0, lost_seconds=10.0)


def build_trials(seconds):
    """Return one outcome for each time, and a failed one for None."""
    return [replace(GOOD, state="Failed") if each is None else replace(GOOD, lost_seconds=each) for each in seconds]


def build_row(ours, theirs):
    return {"disttrain": build_trials(ours), "torchrun": build_trials(theirs), "nvrx": build_trials([None] * 3)}


@pytest.mark.parametrize(
    ("change", "result"),
    [
        ({}, 10.0),
        ({"state": "Failed"}, "fails"),
        ({"state": "Failed", "has_occurred": False}, "invalid run"),
        ({"state": "Running"}, "does not finish"),
        ({"has_same_weights": False}, "ends wrong"),
        ({"slowdown": 2.0}, "stays slow"),
    ],
)
def test_outcome_is_judged(change, result):
    assert judge_outcome(replace(GOOD, **change)) == result


@pytest.mark.parametrize(
    ("ours", "theirs", "cells", "is_matched"),
    [
        ((1, 20.2, 90), (9, 9.8, 50), "20 s | **10 s**", False),
        ((11.4, 11.4, 11.4), (10, 10, 10), "11 s | **10 s**", True),
        ((20, 20, 20), (5, 10, None), "20 s | **10 s** (fails in 1 of 3)", False),
        ((20, 20, 20), (5, None, None), "**20 s** | fails in 2 of 3", True),
        ((1, 1, None), (9, 9, 9), "**1 s** (fails in 1 of 3) | 9 s", False),
    ],
)
def test_rows_compare_medians(ours, theirs, cells, is_matched):
    outcomes = {"lost-pod": build_row(ours, theirs)}
    assert f"| Lost pod | {cells} | fails |" in format_table(outcomes)
    assert compute_matched_share(outcomes).value == is_matched


def test_memory_growth_of_one_process_shows():
    rounds = [[Sample("agent", 1, 0, 30), Sample("agent", 2, 0, 30 + index)] for index in range(9)]
    assert compare_memory(rounds) == {"agent": (31, 37)}
