"""Steps advance, and no weight changes: said once, and taken back when it is over. Nobody is ended for it."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState, Progress
from disttrain_operator.core.conditions import ConditionType, find
from support.snapshots import a_report, condition, make_job, make_pod, run_plan, running


def pods(since: int | None, step: int, parameters_changed: bool = False):
    said = a_report(1, AgentState.RUNNING)
    first = replace(said, progress=Progress(step=step, unchanged_since=since, parameters_changed=parameters_changed))
    return [make_pod(i, first if i == 0 else said) for i in range(3)]


def test_weights_that_stand_still_are_a_condition_and_one_event() -> None:
    answer = run_plan(make_job(status=running()), *pods(40, 150))
    found = condition(answer, ConditionType.LEARNING)
    assert (found.status, found.reason) == ("False", "WeightsStandStill")
    assert "since step 40" in found.message
    assert [e.warning for e in answer.events if e.reason == "WeightsStandStill"] == [True] and answer.actions == ()
    later = run_plan(make_job(status=answer.status), *pods(40, 900))
    assert later.events == ()
    well = run_plan(make_job(status=later.status), *pods(None, 901, parameters_changed=True))
    assert condition(well, ConditionType.LEARNING).status == "True" and [e.reason for e in well.events] == [
        "WeightsChange"
    ]


def test_a_group_that_has_just_begun_again_takes_nothing_back() -> None:
    """It cannot know yet."""
    status = run_plan(make_job(status=running()), *pods(40, 150)).status
    assert condition(run_plan(make_job(status=status), *pods(None, 160)), ConditionType.LEARNING).status == "False"


def test_a_job_that_learns_has_no_such_condition() -> None:
    assert (
        find(run_plan(make_job(status=running()), *pods(None, 150)).status.conditions, ConditionType.LEARNING) is None
    )
