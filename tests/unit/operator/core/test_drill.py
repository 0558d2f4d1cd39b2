"""Tests how the planner records drills."""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.drill import DrillMarker, Fault
from disttrain_contract.messages import AgentState
from disttrain_operator.core.model import DrillRecord
from support.snapshots import (
    active,
    failed,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)


def test_latest_results_are_kept_once() -> None:
    job = make_job(status=running())
    for step in (*range(20), 19):
        job = replace(job, drill_result=DrillRecord(fault=Fault.EVICT, where="mnist-0", step=step))
        job = replace(job, status=run_plan(job, *(active(n, 1, step) for n in range(3))).status)
    assert [d.step for d in job.status.drills] == list(range(4, 20))


def test_code_error_is_no_announced_drill() -> None:
    job = replace(make_job(status=running()), drill_marker=DrillMarker(Fault.KILL_RANK, 1, "mnist-1"))
    broken = make_pod(1, make_report(1, state=AgentState.FAILED, failure=failed(rank=1)))
    last = run_plan(job, active(0), broken, active(2)).status.last_recovery
    assert last is not None and last.drill is None
