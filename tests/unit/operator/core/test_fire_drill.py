"""Faults that a job has planned for itself: each once, at its step, one after the other."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract.drill import DrillRequest, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress, Restore
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import DrillRecord, Job, PlannedDrill, Pod
from support.snapshots import (
    a_report,
    at_work,
    condition,
    crashed,
    failed,
    later,
    make_job,
    make_pod,
    run_plan,
    running,
    told,
)

KILL_RANK = PlannedDrill(fault=Fault.KILL_RANK, rank=1, at_step=10)
KILL_POD = PlannedDrill(fault=Fault.KILL_POD, rank=2, at_step=15)


def planned(*drills: PlannedDrill, **status: object) -> Job:
    return make_job(status=running(**status), drills=drills or (KILL_RANK,))


def trains(step: int, incarnation: int = 1) -> tuple[Pod, ...]:
    return tuple(at_work(n, incarnation, step) for n in range(3))


def after(job: Job, answer: Plan) -> Job:
    return replace(job, status=answer.status)


def restored(step: int, from_step: int) -> tuple[Pod, ...]:
    """The second incarnation, which has gone on from memory."""
    start = Restore(step=from_step, source="survivor")
    return tuple(make_pod(n, a_report(2, step=step, restore=start)) for n in range(3))


def test_before_its_step_nothing_happens() -> None:
    answer = run_plan(planned(), *trains(9))
    assert answer.status.drills == () and not told(answer)


def test_it_is_written_down_first_and_then_made() -> None:
    job = planned()
    first = run_plan(job, *trains(10))
    (drill,) = first.status.drills
    assert (drill.where, drill.step, drill.incarnation, drill.recovered) == ("rank 1 in mnist-1", 10, 1, False)
    assert first.actions == () and first.requeue_at is not None, "an operator that dies here has broken nothing"
    second = run_plan(after(job, first), *trains(11))
    assert {pod: a.drill for pod, a in told(second).items()} == {"uid-1": DrillRequest(Fault.KILL_RANK, 1, 10)}
    assert second.status.drills == first.status.drills, "and no second one is planned meanwhile"


@pytest.mark.parametrize(("step", "told_at"), [(4, None), (5, 10), (12, 12)])
def test_who_waits_beside_its_rank_is_told_a_little_before_the_step(step: int, told_at: int | None) -> None:
    """One step a second."""
    answer = run_plan(planned(), *trains(step), steps_per_second=1.0)
    assert [d.step for d in answer.status.drills] == ([] if told_at is None else [told_at])
    if told_at is not None:
        (told_of,) = told(run_plan(after(planned(), answer), *trains(step), steps_per_second=1.0)).values()
        assert told_of.drill == DrillRequest(Fault.KILL_RANK, 1, told_at)


def test_a_pod_is_not_deleted_before_its_step() -> None:
    assert run_plan(planned(KILL_POD), *trains(14), steps_per_second=1.0).status.drills == ()


def test_a_pod_is_deleted_at_once_and_only_that_one() -> None:
    job = planned(KILL_POD)
    job = after(job, run_plan(job, *trains(15)))
    assert run_plan(job, *trains(15)).actions == (DeletePod("mnist-2", "uid-2", force=True),)


def test_the_failure_is_called_a_drill_and_its_result_is_that_of_the_recovery() -> None:
    job = planned(KILL_RANK, KILL_POD)
    job = after(job, run_plan(job, *trains(10)))
    killed = crashed(1, failure=replace(failed(kind=FailureClass.SIGNAL, code=137, rank=1), step=12))
    broken = run_plan(job, at_work(0, step=12), killed, at_work(2, step=12))
    last = broken.status.last_recovery
    assert last is not None and last.drill == "kill-rank" and broken.status.node_failures == ()
    (drill,) = broken.status.drills
    assert (drill.failure_class, drill.recovered) == ("Signal", False)

    again = run_plan(after(job, broken), *restored(12, from_step=12), now=later(0.2))
    assert len(again.status.drills) == 1, "the second waits until the first is recovered from"
    mended = run_plan(after(job, again), *restored(16, from_step=12), now=later(0.5))
    first, second = mended.status.drills
    assert (first.recovered, first.recover_seconds, first.source, first.lost_steps) == (True, 0.5, "survivor", 0)
    assert (second.fault, second.where, second.incarnation) == (Fault.KILL_POD, "mnist-2", 2)


def test_a_drill_that_another_failure_came_before_is_over_and_not_made_later() -> None:
    job = planned()
    job = after(job, run_plan(job, *trains(10)))
    broken = run_plan(job, crashed(0), at_work(1, step=12), at_work(2, step=12))
    assert broken.status.last_recovery is not None and broken.status.last_recovery.drill is None
    goes_on = run_plan(after(job, broken), *restored(20, from_step=12), now=later(1))
    assert not told(goes_on)
    assert [d.recovered for d in goes_on.status.drills] == [False]
    assert goes_on.status.drills[0].cause == "another failure came first: ValueError: bad"


@pytest.mark.parametrize("rank", [3, 99])
def test_a_rank_that_is_not_there_is_waited_for(rank: int) -> None:
    assert run_plan(planned(replace(KILL_RANK, rank=rank)), *trains(50)).status.drills == ()


def test_behind_the_last_step_nothing_is_broken() -> None:
    progress = Progress(step=20, total_steps=20)
    pods = (make_pod(n, replace(a_report(), progress=progress)) for n in range(3))
    assert run_plan(planned(), *pods).status.drills == ()


def test_a_cluster_that_does_not_allow_it_refuses_the_job_before_it_starts() -> None:
    answer = run_plan(make_job(drills=(KILL_RANK,)), may_drill=False)
    refused = condition(answer, ConditionType.ADMITTED)
    assert (refused.status, refused.reason) == ("False", "DrillsNotAllowed") and "allowDrills=true" in refused.message
    assert answer.status.incarnation == 0 and answer.actions == ()
    assert run_plan(make_job(), may_drill=False).status.incarnation == 1


def by_hand(step: int) -> DrillRecord:
    return DrillRecord(fault=Fault.FILL_DISK, where="/checkpoints/mnist", step=step, recovered=True)


def test_of_the_drills_by_hand_the_last_are_kept_and_of_the_planned_ones_all() -> None:
    planned_one = replace(by_hand(0), incarnation=1, pod="mnist-0", rank=0, cause="killed")
    job = planned(drills=(planned_one,), incarnation=2)
    for step in range(20):
        job = after(job, run_plan(replace(job, drilled=by_hand(step)), *trains(step, incarnation=2)))
    assert [d.step for d in job.status.drills] == [0, *range(4, 20)]
    assert job.status.drills[0] == planned_one


def test_a_drill_whose_group_ends_without_a_failure_is_over() -> None:
    job = planned(KILL_RANK, KILL_POD)
    job = after(job, run_plan(job, *trains(10)))
    resized = replace(job, status=replace(job.status, incarnation=2))
    answer = run_plan(resized, *trains(20, incarnation=2))
    first, second = answer.status.drills
    assert (first.recovered, first.cause) == (False, "the group was formed anew before it")
    assert second.incarnation == 2


def test_a_job_that_has_ended_writes_its_drills_no_more() -> None:
    """Ranks that are told to stop may still finish a step, and the time since the failure grows with every look."""
    job = planned()
    job = after(job, run_plan(job, *trains(10)))
    killed = crashed(1, failure=replace(failed(kind=FailureClass.SIGNAL, code=137, rank=1), step=12))
    job = after(job, run_plan(job, at_work(0, step=12), killed, at_work(2, step=12)))
    job = replace(job, spec=replace(job.spec, active_deadline=timedelta(seconds=5)))
    ended = after(job, run_plan(job, *restored(12, from_step=12), now=later(6)))
    assert condition(run_plan(ended, now=later(6)), ConditionType.FAILED).reason == "DeadlineExceeded"
    first = run_plan(ended, *restored(13, from_step=12), now=later(7)).status.drills
    assert first == run_plan(ended, *restored(13, from_step=12), now=later(60)).status.drills
