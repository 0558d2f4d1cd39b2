"""Tests that the status of a planned drill reports only what happened."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.unit.operator.core.test_fire_drill import KILL_POD, KILL_RANK, after, planned, restored, trains

from disttrain_contract.drill import DrillMarker, DrillReport, DrillRequest, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Failure
from disttrain_operator.core.model import Job, PlannedDrill, Pod
from support.snapshots import a_report, at_work, crashed, done, failed, later, make_pod, run_plan, told

PENDING = DrillReport(request=DrillRequest(Fault.KILL_RANK, 1, 10))
INJECTED = replace(PENDING, injected=True, step=11)
SIGKILL = failed("killed", FailureClass.SIGNAL, 137, rank=1)


def schedule(*drills: PlannedDrill) -> Job:
    job = planned(*drills)
    return after(job, run_plan(job, *trains((drills or (KILL_RANK,))[0].at_step)))


def build_pods(report: DrillReport | None, failure: Failure | None = None) -> tuple[Pod, ...]:
    state = AgentState.RUNNING if failure is None else AgentState.FAILED
    return at_work(0, step=20), make_pod(1, a_report(1, state, failure=failure, drill=report)), at_work(2)


def test_pending_drill_claims_nothing() -> None:
    (drill,) = run_plan(schedule(), *build_pods(PENDING)).status.drills
    assert (drill.injected, drill.recovered, drill.cause) == (None, False, None)


def test_injected_drill_records_step() -> None:
    job = schedule()
    job = after(job, run_plan(job, *build_pods(INJECTED)))
    assert [(d.injected, d.step) for d in job.status.drills] == [(True, 11)]
    assert not told(run_plan(job, *build_pods(INJECTED)))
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
    (drill,) = run_plan(schedule(KILL_POD), *trains(16)[:2]).status.drills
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
    job = planned(replace(KILL_RANK, at_step=5), incarnation=2, progress=a_report(step=10).progress)
    assert run_plan(job, *(at_work(index, 2) for index in range(3))).status.drills == ()
    assert len(run_plan(job, *trains(11, incarnation=2)).status.drills) == 1


def test_code_error_is_no_announced_drill() -> None:
    job = replace(planned(replace(KILL_RANK, at_step=99)), drill=DrillMarker(Fault.KILL_RANK, 1, "mnist-1"))
    last = run_plan(job, *build_pods(None, failed(rank=1))).status.last_recovery
    assert last is not None and last.drill is None
