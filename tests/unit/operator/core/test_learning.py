"""Steps advance, and no weight changes: said once, and taken back when it is over. Nobody is ended for it."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import AgentState, Progress
from disttrain_operator.core.conditions import Type, find
from support.worlds import a_job, a_pod, a_report, ask, condition, running


def pods(since: int | None, step: int, changes: bool = False):
    said = a_report(1, AgentState.RUNNING)
    first = replace(said, progress=Progress(step=step, still_since=since, changes=changes))
    return [a_pod(i, first if i == 0 else said) for i in range(3)]


def test_weights_that_stand_still_are_a_condition_and_one_event() -> None:
    answer = ask(a_job(status=running()), *pods(40, 150))
    found = condition(answer, Type.LEARNING)
    assert (found.status, found.reason) == ("False", "WeightsStandStill")
    assert "since step 40" in found.message
    assert [e.warning for e in answer.events if e.reason == "WeightsStandStill"] == [True] and answer.actions == ()
    later = ask(a_job(status=answer.status), *pods(40, 900))
    assert later.events == ()
    well = ask(a_job(status=later.status), *pods(None, 901, changes=True))
    assert condition(well, Type.LEARNING).status == "True" and [e.reason for e in well.events] == ["WeightsChange"]


def test_a_group_that_has_just_begun_again_takes_nothing_back() -> None:
    """It cannot know yet."""
    status = ask(a_job(status=running()), *pods(40, 150)).status
    assert condition(ask(a_job(status=status), *pods(None, 160)), Type.LEARNING).status == "False"


def test_a_job_that_learns_has_no_such_condition() -> None:
    assert find(ask(a_job(status=running()), *pods(None, 150)).status.conditions, Type.LEARNING) is None
