"""Every second of a job lands in one bucket, and a job at rest writes nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.messages import AgentState, Checkpoint, Restore
from disttrain_operator.core.goodput import TimeBucket, GoodputLedger, stalled, switch_bucket
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import (
    NOW,
    a_checkpoint,
    a_report,
    at_work,
    crashed,
    done,
    failed,
    idle,
    later,
    make_job,
    make_pod,
    run_plan,
    running,
)  # fmt: skip


def life() -> dict[TimeBucket, float]:
    """Two workers: start at 0, first step at 5, failure at 20 heard at 21, restored at 24, new step at 30, suspended at 40."""
    job = make_job(workers=2)
    both = {
        0: [], 0.1: [idle(0), idle(1)], 5: [at_work(0, step=1), at_work(1)], 15: [at_work(0, step=9), at_work(1)],
        21: [at_work(0, step=9), crashed(1, failure=replace(failed(rank=1, ago=1.0), step=9))],
        24: [make_pod(0, a_report(2, step=7, restore=Restore(step=6, source="volume"))), at_work(1, 2)],
        30: [at_work(0, 2, step=10), at_work(1, 2)],
    }  # fmt: skip
    for second, pods in both.items():
        answer = run_plan(job, *pods, now=later(second))
        job = replace(job, status=answer.status)
    job = replace(job, spec=replace(job.spec, suspend=True))
    return dict(run_plan(job, now=later(40)).status.goodput.seconds)


def test_every_second_is_somewhere() -> None:
    assert life() == pytest.approx(
        {
            TimeBucket.STARTING: 5, TimeBucket.PRODUCTIVE: 15 + 10, TimeBucket.DETECTING: 1, TimeBucket.RECOVERING: 3, TimeBucket.RECOMPUTING: 6,
        }
    )  # fmt: skip


def test_a_worker_that_finds_no_room_is_queued_at_the_start_and_after_a_failure() -> None:
    """No room until 60, first step at 65; its pod is gone at 75, no room until 175, and a new step at 180."""
    job, full = make_job(workers=1), ("Unschedulable", "0/3 nodes are available: insufficient nvidia.com/gpu")
    nowhere = make_pod(0, ip=None, node=None, waiting=full)
    for second, found in {
        0: [nowhere], 0.1: [nowhere], 60: [idle(0)], 65: [at_work(0, step=1)], 75: [], 75.1: [replace(nowhere, uid="new")],
        175: [idle(0, 2)], 180: [at_work(0, 2, step=2)], 190: [done(0, 2)],
    }.items():  # fmt: skip
        job = replace(job, status=run_plan(job, *found, now=later(second)).status)
    assert dict(job.status.goodput.seconds) == pytest.approx(
        {TimeBucket.STARTING: 5.1, TimeBucket.QUEUED: 59.9 + 99.9, TimeBucket.PRODUCTIVE: 10 + 10, TimeBucket.RECOVERING: 5.1}
    )


def test_a_job_that_goes_on_writes_nothing_for_its_ledger() -> None:
    job = make_job(workers=2)
    for second in (0, 1, 2, 3):
        answer = run_plan(job, at_work(0, step=3), at_work(1), now=later(second))
        job = replace(job, status=answer.status)
    assert run_plan(job, at_work(0, step=3), at_work(1), now=later(500)).status == job.status


def test_the_ratio_leaves_out_what_the_user_asked_for() -> None:
    job = make_job(workers=1, suspend=True)
    job = replace(job, status=run_plan(job).status)
    answer = run_plan(replace(job, spec=replace(job.spec, suspend=False)), now=later(100))
    assert answer.status.goodput.seconds[TimeBucket.SUSPENDED] == 100 and answer.status.goodput.ratio is None


def test_steps_that_a_resized_group_runs_again_are_not_productive() -> None:
    """Two of three train; the third is back and grows the group at 20, behind the commit of step 12. All run again at 25, are at step 13 then,
    and pass the 14 steps that were told at 31."""
    back = Restore(step=12, source="volume")
    job = make_job(status=running(members=(0, 2)), workers=3, min_workers=2, resize_needs_checkpoint=True)
    for second, pods in {
        0: [at_work(0, step=1), idle(1, 1), at_work(2)],
        20: [make_pod(0, a_report(step=14, checkpoint=a_checkpoint(12))), idle(1, 1), at_work(2)],
        20.1: [idle(0, 2), idle(1, 2), idle(2, 2)],
        25: [make_pod(0, a_report(2, step=13, restore=back)), at_work(1, 2), at_work(2, 2)],
        31: [make_pod(0, a_report(2, step=15, restore=back)), at_work(1, 2), at_work(2, 2)],
        41: [done(0, 2), done(1, 2), done(2, 2)],
    }.items():
        job = replace(job, status=run_plan(job, *pods, now=later(second)).status)
    assert {bucket: seconds for bucket, seconds in job.status.goodput.seconds.items() if seconds} == pytest.approx(
        {TimeBucket.PRODUCTIVE: 20 + 10, TimeBucket.STARTING: 5, TimeBucket.RECOMPUTING: 6}
    )


def saved(step: int, waited: float, incarnation: int = 1) -> Checkpoint:
    return replace(a_checkpoint(step, incarnation), stalled_seconds=waited)


def test_the_wait_for_checkpoints_is_taken_out_of_productive_time() -> None:
    """Ten productive seconds from 0 to 10, of which 0.5 and then 0.25 were waits; the last commit comes with the end."""
    job = make_job(workers=1)
    for second, checkpoint in {0: None, 5: None, 8: saved(3, 0.5), 9: saved(3, 0.5), 15: saved(9, 0.75)}.items():
        pod = make_pod(0, a_report(step=second + 1, checkpoint=checkpoint))
        job = replace(job, status=run_plan(job, pod, now=later(second)).status)
    over = run_plan(job, make_pod(0, a_report(state=AgentState.FINISHED, checkpoint=saved(20, 1.0))), now=later(20))
    seconds = over.status.goodput.seconds
    assert seconds[TimeBucket.CHECKPOINT_STALL] == pytest.approx(1.0)
    assert sum(seconds.values()) == pytest.approx(20)


def test_the_total_begins_anew_with_each_incarnation() -> None:
    ledger = GoodputLedger(TimeBucket.PRODUCTIVE, NOW)
    ledger = stalled(ledger, None, saved(1, 2.0), later(100))
    ledger = stalled(ledger, saved(1, 2.0), saved(2, 3.0), later(100))
    ledger = stalled(ledger, saved(2, 3.0), saved(3, 0.5, incarnation=2), later(100))
    assert ledger.seconds[TimeBucket.CHECKPOINT_STALL] == 3.5
    assert ledger.since == later(3.5)


@pytest.mark.parametrize("state", [AgentState.RUNNING, AgentState.FINISHED])
def test_what_a_status_rounds_is_no_news(state: AgentState) -> None:
    """Or each write would call for the next one, for ever."""
    job, pod = make_job(workers=1, status=running()), make_pod(0, a_report(state=state, checkpoint=saved(9, 1234.564)))
    first = to_wire(run_plan(job, pod, now=later(5000)).status)
    assert to_wire(run_plan(replace(job, status=from_wire(first)), pod, now=later(5000)).status) == first


def test_a_rank_cannot_report_more_waiting_than_there_was_time() -> None:
    assert stalled(GoodputLedger(TimeBucket.PRODUCTIVE, NOW), None, saved(1, 1e9), later(10)).seconds == {
        TimeBucket.CHECKPOINT_STALL: 10
    }
    assert not stalled(GoodputLedger(TimeBucket.STARTING, NOW), None, saved(1, 5.0), later(10)).seconds.get(
        TimeBucket.CHECKPOINT_STALL
    )


def test_a_command_is_productive_while_it_runs_and_has_recovered_when_it_runs_again() -> None:
    """It tells no steps: started at 0, runs from 5, fails at 20, runs from 24, ends at 100."""
    job, pods = make_job(workers=2, reports_steps=False), {
        0: [], 0.1: [idle(0), idle(1)], 5: [at_work(0), at_work(1)], 20: [at_work(0), crashed(1)],
        22: [at_work(0, 2), idle(1, 2)], 24: [at_work(0, 2), at_work(1, 2)], 100: [done(0, 2), done(1, 2)],
    }  # fmt: skip
    for second, found in pods.items():
        job = replace(job, status=run_plan(job, *found, now=later(second)).status)
    assert job.status.goodput.seconds == {TimeBucket.STARTING: 5, TimeBucket.PRODUCTIVE: 15 + 76, TimeBucket.RECOVERING: 4}
    assert job.status.last_recovery is not None and job.status.last_recovery.recover_seconds == 4


def test_the_last_save_of_who_was_told_to_end_was_never_productive() -> None:
    ledger = switch_bucket(switch_bucket(GoodputLedger(), TimeBucket.PRODUCTIVE, NOW), TimeBucket.SUSPENDED, later(100))
    assert stalled(ledger, None, saved(1, 10.0), later(110)).seconds == {TimeBucket.PRODUCTIVE: 100.0}
