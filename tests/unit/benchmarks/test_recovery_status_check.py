"""Tests the comparison of a job's failures with the script's own log."""

from __future__ import annotations

from typing import Any

import pytest

from benchmarks.recovery.status_check import find_false_statements
from benchmarks.recovery.step_log import StepRecord

FAILURE = {"incarnation": 1, "step": 30, "restoredStep": 24, "lostSteps": 6, "recoverSeconds": 2.0}


def log(first: int, last: int) -> list[StepRecord]:
    return [StepRecord(step, rank, 2, 0, 0, "", ()) for step in range(first, last + 1) for rank in range(2)]


@pytest.mark.parametrize(
    ("fields", "wrong"),
    [
        ({}, []),
        ({"step": 31, "lostSteps": 7}, []),
        ({"step": 25, "lostSteps": 1}, ["step"]),
        ({"step": 25, "lostSteps": 1, "stepIsLowerBound": True}, []),
        ({"step": 34, "lostSteps": 10, "stepIsLowerBound": True}, ["step"]),
        ({"step": 21, "lostSteps": 0, "stepIsLowerBound": True}, ["lostSteps"]),
        ({"restoredStep": 25, "lostSteps": 5}, ["restoredStep"]),
        ({"restoredStep": None}, ["restoredStep"]),
        ({"lostSteps": 5}, ["lostSteps"]),
    ],
)
def test_wrong_fields_are_named(fields: dict[str, Any], wrong: list[str]) -> None:
    problems = find_false_statements([FAILURE | fields], {1: log(1, 30), 2: [], 3: log(25, 40)})
    assert [problem.split()[2] for problem in problems] == wrong


@pytest.mark.parametrize(
    ("fields", "last_step", "is_false"),
    [
        ({"cause": "pod a-0 was deleted"}, 26, False),
        ({"cause": "pod a-0 was terminated by the cluster: EvictionByEvictionAPI"}, 26, False),
        ({"response": "LeaveNode"}, 26, False),
        ({"response": "LeaveNode"}, 27, True),
        ({"cause": "exit code 137 (SIGKILL)"}, 26, True),
    ],
)
def test_only_stop_may_make_uncounted_steps(fields, last_step, is_false):
    failure = FAILURE | {"step": 24, "lostSteps": 0} | fields
    assert bool(find_false_statements([failure], {1: log(1, last_step), 2: log(25, 40)})) == is_false


def test_later_restore_belongs_to_later_failure() -> None:
    second = {"incarnation": 2, "step": 24, "restoredStep": 10, "lostSteps": 14}
    assert not find_false_statements([FAILURE, second], {1: log(1, 30), 3: log(11, 40)})


@pytest.mark.parametrize(("step", "is_false"), [(30, False), (24, True)])
def test_next_failure_must_take_over_lost_steps(step: int, is_false: bool) -> None:
    first = {"incarnation": 1, "step": 30, "restoredStep": 24}
    second = FAILURE | {"incarnation": 2, "step": step, "lostSteps": step - 24}
    assert bool(find_false_statements([first, second], {1: log(1, 30), 3: log(25, 40)})) == is_false


def test_empty_log_does_not_pass() -> None:
    assert find_false_statements([FAILURE], {})
