"""Tests that goodput accounting attributes every second to one bucket without causing status writes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import Checkpoint, Restore
from disttrain_operator.core.model import GoodputLedger, Pod, TimeBucket
from disttrain_operator.core.reporting.goodput import record_checkpoint_stall, switch_bucket
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import (
    NOW,
    active,
    crashed,
    done,
    failed,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)


def simulate_job() -> dict[TimeBucket, float]:
    """Run a job with two workers and return its buckets.

    It starts at 0 s, trains from 5 s, fails at 20 s, is detected at 21 s, restores at 24 s, passes the failed step at
    30 s and is suspended at 40 s.
    """
    job = make_job(workers=2)
    timeline = {
        0: [], 0.1: [idle(0), idle(1)], 5: [active(0, step=1), active(1)], 15: [active(0, step=9), active(1)],
        21: [active(0, step=9), crashed(1, failure=replace(failed(rank=1, ago=1.0), step=9))],
        24: [make_pod(0, make_report(2, step=7, restore=Restore(step=6, source="volume"))), active(1, 2)],
        30: [active(0, 2, step=10), active(1, 2)],
    }  # fmt: skip
    for second, pods in timeline.items():
        decision = run_plan(job, *pods, now=later(second))
        job = replace(job, status=decision.status)
    job = replace(job, spec=replace(job.spec, suspend=True))
    return dict(run_plan(job, now=later(40)).status.goodput.seconds)


def test_every_second_is_attributed() -> None:
    assert simulate_job() == pytest.approx(
        {
            TimeBucket.STARTING: 5,
            TimeBucket.PRODUCTIVE: 15 + 10,
            TimeBucket.DETECTING: 1,
            TimeBucket.RECOVERING: 3,
            TimeBucket.RECOMPUTING: 6,
        }
    )


def test_unschedulable_time_counts_as_queued() -> None:
    """The pod is unschedulable until 60 s and trains from 65 s.

    It is lost at 75 s, and the same repeats until 180 s.
    """
    job, full = make_job(workers=1), ("Unschedulable", "0/3 nodes are available: insufficient nvidia.com/gpu")
    unscheduled = make_pod(0, ip=None, node=None, waiting=full)
    for second, observed in {
        0: [unscheduled], 0.1: [unscheduled], 60: [idle(0)], 65: [active(0, step=1)], 75: [],
        75.1: [replace(unscheduled, uid="new")],
        175: [idle(0, 2)], 180: [active(0, 2, step=2)], 190: [done(0, 2)],
    }.items():  # fmt: skip
        job = replace(job, status=run_plan(job, *observed, now=later(second)).status)
    assert dict(job.status.goodput.seconds) == pytest.approx(
        {
            TimeBucket.STARTING: 5.1,
            TimeBucket.QUEUED: 59.9 + 99.9,
            TimeBucket.PRODUCTIVE: 10 + 10,
            TimeBucket.RECOVERING: 5.1,
        }
    )


def test_steady_training_does_not_change_ledger() -> None:
    job = make_job(workers=2)
    for second in (0, 1, 2, 3):
        decision = run_plan(job, active(0, step=3), active(1), now=later(second))
        job = replace(job, status=decision.status)
    assert run_plan(job, active(0, step=3), active(1), now=later(500)).status == job.status


def test_ratio_excludes_suspended_time() -> None:
    job = make_job(workers=1, suspend=True)
    job = replace(job, status=run_plan(job).status)
    decision = run_plan(replace(job, spec=replace(job.spec, suspend=False)), now=later(100))
    assert decision.status.goodput.seconds[TimeBucket.SUSPENDED] == 100 and decision.status.goodput.ratio is None


def test_steps_repeated_after_resize_count_as_recomputing() -> None:
    """The group grows at step 14 (20 s), resumes from the commit of step 12 (25 s) and passes step 14 at 31 s."""
    back = Restore(step=12, source="volume")
    job = make_job(status=running(members=(0, 2)), workers=3, min_workers=2, resize_needs_checkpoint=True)
    for second, pods in {
        0: [active(0, step=1), idle(1, 1), active(2)],
        20: [make_pod(0, make_report(step=14, checkpoint=make_checkpoint(12))), idle(1, 1), active(2)],
        20.1: [idle(0, 2), idle(1, 2), idle(2, 2)],
        25: [make_pod(0, make_report(2, step=13, restore=back)), active(1, 2), active(2, 2)],
        31: [make_pod(0, make_report(2, step=15, restore=back)), active(1, 2), active(2, 2)],
        41: [done(0, 2), done(1, 2), done(2, 2)],
    }.items():
        job = replace(job, status=run_plan(job, *pods, now=later(second)).status)
    assert {bucket: seconds for bucket, seconds in job.status.goodput.seconds.items() if seconds} == pytest.approx(
        {TimeBucket.PRODUCTIVE: 20 + 10, TimeBucket.STARTING: 5, TimeBucket.RECOMPUTING: 6}
    )


def saved(step: int, waited: float, incarnation: int = 1) -> Checkpoint:
    return replace(make_checkpoint(step, incarnation), stalled_seconds=waited)


def test_checkpoint_stall_is_not_productive() -> None:
    """Commits report stall totals of 0.5, 0.75 and 1 s. The last one arrives when the job finishes."""
    job = make_job(workers=1)
    for second, checkpoint in {0: None, 5: None, 8: saved(3, 0.5), 9: saved(3, 0.5), 15: saved(9, 0.75)}.items():
        pod = make_pod(0, make_report(step=second + 1, checkpoint=checkpoint))
        job = replace(job, status=run_plan(job, pod, now=later(second)).status)
    finished = run_plan(
        job, make_pod(0, make_report(state=AgentState.FINISHED, checkpoint=saved(20, 1.0))), now=later(20)
    )
    seconds = finished.status.goodput.seconds
    assert seconds[TimeBucket.CHECKPOINT_STALL] == pytest.approx(1.0)
    assert sum(seconds.values()) == pytest.approx(20)


def test_stall_total_restarts_with_each_incarnation() -> None:
    ledger = GoodputLedger(TimeBucket.PRODUCTIVE, NOW)
    ledger = record_checkpoint_stall(ledger, None, saved(1, 2.0), later(100))
    ledger = record_checkpoint_stall(ledger, saved(1, 2.0), saved(2, 3.0), later(100))
    ledger = record_checkpoint_stall(ledger, saved(2, 3.0), saved(3, 0.5, incarnation=2), later(100))
    assert ledger.seconds[TimeBucket.CHECKPOINT_STALL] == 3.5
    assert ledger.since == later(3.5)


@pytest.mark.parametrize("state", [AgentState.RUNNING, AgentState.FINISHED])
def test_rounding_in_status_causes_no_change(state: AgentState) -> None:
    """Otherwise each write would cause another one."""
    job, pod = (
        make_job(workers=1, status=running()),
        make_pod(0, make_report(state=state, checkpoint=saved(9, 1234.564))),
    )
    first = to_wire(run_plan(job, pod, now=later(5000)).status)
    assert to_wire(run_plan(replace(job, status=from_wire(first)), pod, now=later(5000)).status) == first


def test_stall_is_capped_at_elapsed_time() -> None:
    assert record_checkpoint_stall(
        GoodputLedger(TimeBucket.PRODUCTIVE, NOW), None, saved(1, 1e9), later(10)
    ).seconds == {TimeBucket.CHECKPOINT_STALL: 10}
    assert not record_checkpoint_stall(
        GoodputLedger(TimeBucket.STARTING, NOW), None, saved(1, 5.0), later(10)
    ).seconds.get(TimeBucket.CHECKPOINT_STALL)


@pytest.mark.parametrize(
    ("at_failure", "step", "productive"),
    [
        pytest.param([active(0)], None, 15 + 76, id="lost pod"),
        pytest.param([active(0), crashed(1)], None, 76, id="error"),
        pytest.param([active(0)], 1, 70, id="steps after a lost pod"),
    ],
)
def test_command_without_steps(at_failure: list[Pod], step: int | None, productive: float) -> None:
    """The command runs from 5 s, fails at 20 s, runs again from 24 s, may report a step at 30 s and ends at 100 s."""
    job, new = make_job(workers=2, runs_task=False), {"uid": "new"}
    for second, observed in {
        0: [], 0.1: [idle(0), idle(1)], 5: [active(0), active(1)], 20: at_failure,
        22: [active(0, 2), idle(1, 2, **new)], 24: [active(0, 2), active(1, 2, **new)],
        30: [active(0, 2, step), active(1, 2, **new)], 100: [done(0, 2), done(1, 2, **new)],
    }.items():  # fmt: skip
        job = replace(job, status=run_plan(job, *observed, now=later(second)).status)
    ledger = job.status.goodput
    assert (ledger.seconds[TimeBucket.PRODUCTIVE], sum(ledger.seconds.values())) == (productive, 100)
    assert ((TimeBucket.PRODUCTIVE, later(5)) in ledger.timeline) is (productive > 76)
    assert job.status.last_recovery is not None and (job.status.last_recovery.recover_seconds is None) is (step is None)


def test_resumed_job_is_productive_from_its_first_step() -> None:
    """The job is suspended at 10 s. Its new ranks start at 25 s, restore at 40 s and make a step at 50 s."""
    job, saved_state = make_job(workers=1), Restore(step=9, source="volume")
    for second, observed in {
        0: [], 0.1: [active(0, step=9)], 10: [], 20: [], 25: [active(0, 2)],
        40: [make_pod(0, make_report(2, step=9, restore=saved_state))],
        50: [make_pod(0, make_report(2, step=10, restore=saved_state))], 60: [done(0, 2)],
    }.items():  # fmt: skip
        job = replace(job, spec=replace(job.spec, suspend=second == 10))
        job = replace(job, status=run_plan(job, *observed, now=later(second)).status)
    assert job.status.goodput.seconds[TimeBucket.PRODUCTIVE] == pytest.approx(9.9 + 10)


def test_final_save_is_not_deducted_from_productive_time() -> None:
    ledger = switch_bucket(switch_bucket(GoodputLedger(), TimeBucket.PRODUCTIVE, NOW), TimeBucket.SUSPENDED, later(100))
    assert record_checkpoint_stall(ledger, None, saved(1, 10.0), later(110)).seconds == {TimeBucket.PRODUCTIVE: 100.0}
