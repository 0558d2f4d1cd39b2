"""Tests that the drills in `spec.drill` run once each, at their step and in order."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract.drill import DrillMarker, DrillReport, DrillRequest, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Failure, Progress, Restore
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import DrillRecord, Job, PlannedDrill, Pod
from support.snapshots import (
    active,
    condition,
    crashed,
    done,
    failed,
    get_assignments,
    later,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)

KILL_RANK = PlannedDrill(fault=Fault.KILL_RANK, rank=1, at_step=10)
KILL_POD = PlannedDrill(fault=Fault.KILL_POD, rank=2, at_step=15)


def planned(*drills: PlannedDrill, **status: object) -> Job:
    return make_job(status=running(**status), drills=drills or (KILL_RANK,))


def training_pods(step: int, incarnation: int = 1) -> tuple[Pod, ...]:
    return tuple(active(n, incarnation, step) for n in range(3))


def after(job: Job, decision: Plan) -> Job:
    return replace(job, status=decision.status)


def restored(step: int, from_step: int) -> tuple[Pod, ...]:
    """Return the pods of incarnation 2, which has resumed from memory."""
    start = Restore(step=from_step, source="survivor")
    return tuple(make_pod(n, make_report(2, step=step, restore=start)) for n in range(3))


def test_drill_waits_for_its_step() -> None:
    decision = run_plan(planned(), *training_pods(9))
    assert decision.status.drills == () and not get_assignments(decision)


def test_drill_is_recorded_before_injection() -> None:
    job = planned()
    first = run_plan(job, *training_pods(10))
    (drill,) = first.status.drills
    assert (drill.where, drill.step, drill.incarnation, drill.recovered) == ("rank 1 in mnist-1", 10, 1, False)
    assert first.actions == () and first.requeue_at is not None
    second = run_plan(after(job, first), *training_pods(11))
    assert {pod: a.drill for pod, a in get_assignments(second).items()} == {
        "uid-1": DrillRequest(Fault.KILL_RANK, 1, 10)
    }
    assert second.status.drills == first.status.drills, "no second drill starts"


@pytest.mark.parametrize(("step", "expected_step"), [(4, None), (5, 10), (12, 12)])
def test_rank_fault_is_sent_ahead_of_its_step(step: int, expected_step: int | None) -> None:
    decision = run_plan(planned(), *training_pods(step), steps_per_second=1.0)
    assert [d.step for d in decision.status.drills] == ([] if expected_step is None else [expected_step])
    if expected_step is not None:
        (assignment,) = get_assignments(
            run_plan(after(planned(), decision), *training_pods(step), steps_per_second=1.0)
        ).values()
        assert assignment.drill == DrillRequest(Fault.KILL_RANK, 1, expected_step)


def test_pod_is_not_deleted_before_its_step() -> None:
    assert run_plan(planned(KILL_POD), *training_pods(14), steps_per_second=1.0).status.drills == ()


def test_kill_pod_force_deletes_only_the_target() -> None:
    job = planned(KILL_POD)
    job = after(job, run_plan(job, *training_pods(15)))
    assert run_plan(job, *training_pods(15)).actions == (DeletePod("mnist-2", "uid-2", force=True),)


def test_drill_records_its_recovery() -> None:
    job = planned(KILL_RANK, KILL_POD)
    job = after(job, run_plan(job, *training_pods(10)))
    killed = crashed(1, failure=replace(failed(kind=FailureClass.SIGNAL, code=137, rank=1), step=12))
    broken = run_plan(job, active(0, step=12), killed, active(2, step=12))
    last = broken.status.last_recovery
    assert last is not None and last.drill == "kill-rank" and broken.status.node_failures == ()
    (drill,) = broken.status.drills
    assert (drill.failure_class, drill.recovered) == ("Signal", False)

    again = run_plan(after(job, broken), *restored(12, from_step=12), now=later(0.2))
    assert len(again.status.drills) == 1, "the second waits for the first recovery"
    recovered = run_plan(after(job, again), *restored(16, from_step=12), now=later(0.5))
    first, second = recovered.status.drills
    assert (first.recovered, first.recover_seconds, first.source, first.lost_steps) == (True, 0.5, "survivor", 0)
    assert (second.fault, second.where, second.incarnation) == (Fault.KILL_POD, "mnist-2", 2)


def test_earlier_failure_cancels_drill() -> None:
    job = planned()
    job = after(job, run_plan(job, *training_pods(10)))
    broken = run_plan(job, crashed(0), active(1, step=12), active(2, step=12))
    assert broken.status.last_recovery is not None and broken.status.last_recovery.drill is None
    resumed = run_plan(after(job, broken), *restored(20, from_step=12), now=later(1))
    assert not get_assignments(resumed)
    assert [d.recovered for d in resumed.status.drills] == [False]
    assert resumed.status.drills[0].cause == "another failure came first: ValueError: bad"


@pytest.mark.parametrize("rank", [3, 99])
def test_drill_waits_for_missing_rank(rank: int) -> None:
    assert run_plan(planned(replace(KILL_RANK, rank=rank)), *training_pods(50)).status.drills == ()


def test_no_drill_after_last_step() -> None:
    progress = Progress(step=20, total_steps=20)
    pods = (make_pod(n, replace(make_report(), progress=progress)) for n in range(3))
    assert run_plan(planned(), *pods).status.drills == ()


def test_job_is_rejected_if_drills_are_disabled() -> None:
    decision = run_plan(make_job(drills=(KILL_RANK,)), may_drill=False)
    refused = condition(decision, ConditionType.ADMITTED)
    assert (refused.status, refused.reason) == ("False", "DrillsNotAllowed") and "allowDrills=true" in refused.message
    assert decision.status.incarnation == 0 and decision.actions == ()
    assert run_plan(make_job(), may_drill=False).status.incarnation == 1


def make_manual_record(step: int) -> DrillRecord:
    return DrillRecord(fault=Fault.FILL_DISK, where="/checkpoints/mnist", step=step, recovered=True)


def test_only_manual_records_are_pruned() -> None:
    planned_one = replace(make_manual_record(0), incarnation=1, pod="mnist-0", rank=0, cause="killed")
    job = planned(drills=(planned_one,), incarnation=2)
    for step in range(20):
        job = after(
            job, run_plan(replace(job, drill_result=make_manual_record(step)), *training_pods(step, incarnation=2))
        )
    assert [d.step for d in job.status.drills] == [0, *range(4, 20)]
    assert job.status.drills[0] == planned_one


def test_resize_cancels_pending_drill() -> None:
    job = planned(KILL_RANK, KILL_POD)
    job = after(job, run_plan(job, *training_pods(10)))
    resized = replace(job, status=replace(job.status, incarnation=2))
    decision = run_plan(resized, *training_pods(20, incarnation=2))
    first, second = decision.status.drills
    assert (first.recovered, first.cause) == (False, "the group was reconfigured before it")
    assert second.incarnation == 2


def test_finished_job_does_not_update_drills() -> None:
    """Stopping ranks may still finish a step, and the recovery time would then grow with every reconcile."""
    job = planned()
    job = after(job, run_plan(job, *training_pods(10)))
    killed = crashed(1, failure=replace(failed(kind=FailureClass.SIGNAL, code=137, rank=1), step=12))
    job = after(job, run_plan(job, active(0, step=12), killed, active(2, step=12)))
    job = replace(job, spec=replace(job.spec, active_deadline=timedelta(seconds=5)))
    ended = after(job, run_plan(job, *restored(12, from_step=12), now=later(6)))
    assert condition(run_plan(ended, now=later(6)), ConditionType.FAILED).reason == "DeadlineExceeded"
    first = run_plan(ended, *restored(13, from_step=12), now=later(7)).status.drills
    assert first == run_plan(ended, *restored(13, from_step=12), now=later(60)).status.drills


# The status reports only what has happened.

PENDING = DrillReport(request=DrillRequest(Fault.KILL_RANK, 1, 10))
INJECTED = replace(PENDING, injected=True, step=11)
SIGKILL = failed("killed", FailureClass.SIGNAL, 137, rank=1)


def schedule(*drills: PlannedDrill) -> Job:
    job = planned(*drills)
    return after(job, run_plan(job, *training_pods((drills or (KILL_RANK,))[0].at_step)))


def build_pods(report: DrillReport | None, failure: Failure | None = None) -> tuple[Pod, ...]:
    state = AgentState.RUNNING if failure is None else AgentState.FAILED
    return active(0, step=20), make_pod(1, make_report(1, state, failure=failure, drill=report)), active(2)


def test_pending_drill_claims_nothing() -> None:
    (drill,) = run_plan(schedule(), *build_pods(PENDING)).status.drills
    assert (drill.injected, drill.recovered, drill.cause) == (None, False, None)


def test_injected_drill_records_step() -> None:
    job = schedule()
    job = after(job, run_plan(job, *build_pods(INJECTED)))
    assert [(d.injected, d.step) for d in job.status.drills] == [(True, 11)]
    assert not get_assignments(run_plan(job, *build_pods(INJECTED)))
    status = run_plan(job, *build_pods(INJECTED, SIGKILL)).status
    assert status.last_recovery and status.last_recovery.drill == "kill-rank"


def test_agent_error_closes_drill_and_starts_next() -> None:
    job = schedule(KILL_RANK, KILL_POD)
    error = "pidfd_open: Function not implemented"
    first, second = run_plan(job, *build_pods(replace(PENDING, error=error))).status.drills
    assert (first.injected, first.recovered, first.cause) == (False, False, error)
    assert (second.fault, second.incarnation, second.cause) == (Fault.KILL_POD, 1, None)


def test_skipped_drill_ignores_later_recovery() -> None:
    job = schedule()
    job = after(job, run_plan(job, *build_pods(replace(PENDING, error="denied"))))
    skipped = job.status.drills
    job = after(job, run_plan(job, *build_pods(replace(PENDING, error="denied"), SIGKILL)))
    assert job.status.last_recovery and job.status.last_recovery.drill is None
    assert run_plan(job, *restored(30, from_step=20), now=later(1)).status.drills == skipped


@pytest.mark.parametrize(("report", "failure"), [(PENDING, SIGKILL), (PENDING, failed(rank=1)), (None, failed(rank=1))])
def test_failure_of_target_before_injection_is_no_drill(report: DrillReport | None, failure: Failure) -> None:
    job = schedule()
    job = after(job, run_plan(job, *build_pods(report, failure)))
    status = run_plan(job, *restored(30, from_step=20), now=later(1)).status
    assert status.last_recovery and status.last_recovery.drill is None
    (drill,) = status.drills
    assert (drill.injected, drill.recovered, drill.failure_class) == (False, False, None)
    assert drill.cause == f"another failure came first: {failure.message}"


@pytest.mark.parametrize("fault", [Fault.KILL_POD, Fault.PARTITION])
def test_code_error_is_no_pod_drill(fault: Fault) -> None:
    status = run_plan(schedule(replace(KILL_RANK, fault=fault)), *build_pods(None, failed(rank=1))).status
    assert status.last_recovery and status.last_recovery.drill is None
    assert [(d.injected, d.failure_class) for d in status.drills] == [(None, None)]


def test_missing_pod_confirms_kill_pod() -> None:
    (drill,) = run_plan(schedule(KILL_POD), *training_pods(16)[:2]).status.drills
    assert (drill.injected, drill.failure_class) == (True, "PodLost")


def test_injected_drill_with_other_root_cause() -> None:
    (drill,) = run_plan(schedule(), crashed(0), *build_pods(INJECTED)[1:]).status.drills
    assert (drill.injected, drill.cause) == (True, "the restart was attributed to another failure: ValueError: bad")


def test_job_ends_before_injection() -> None:
    job = schedule()
    for _ in range(2):
        job = after(job, run_plan(job, *map(done, range(3))))
    assert job.status.state == "Succeeded"
    assert [(d.injected, d.cause) for d in job.status.drills] == [(False, "the job ended before it")]


def test_drill_waits_for_first_step_of_new_group() -> None:
    job = planned(replace(KILL_RANK, at_step=5), incarnation=2, progress=make_report(step=10).progress)
    assert run_plan(job, *(active(index, 2) for index in range(3))).status.drills == ()
    assert len(run_plan(job, *training_pods(11, incarnation=2)).status.drills) == 1


def test_code_error_is_no_announced_drill() -> None:
    job = replace(planned(replace(KILL_RANK, at_step=99)), drill_marker=DrillMarker(Fault.KILL_RANK, 1, "mnist-1"))
    last = run_plan(job, *build_pods(None, failed(rank=1))).status.last_recovery
    assert last is not None and last.drill is None
