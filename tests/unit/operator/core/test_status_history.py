"""Tests that the status keeps a bounded list of failures and a timeline."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise

from disttrain_api.status import DistTrainJobStatus
from disttrain_operator.core.model import MAX_EARLIER_FAILURES, MAX_TIMELINE_ENTRIES, GoodputLedger, TimeBucket
from disttrain_operator.core.reporting.goodput import record_startup, switch_bucket
from disttrain_operator.manifests.status import to_wire
from support.snapshots import NOW, CommandJob, active, crashed, failed, later


def fail_repeatedly(count: int, text: str = "") -> CommandJob:
    """Run a job that fails every 1,000 s, is detected a second later and trains again after 500 s."""
    job = CommandJob(max_failures=1000)
    job.plan(0, active(0, step=1), active(1))
    for number in range(1, count + 1):
        failure = replace(failed(f"error {number}{text}", rank=1, ago=1.0), traceback=f"{text}traceback {number}")
        job.plan(1000 * number, active(0, number, step=10 * number), crashed(1, number, failure))
        job.plan(1000 * number + 500, active(0, number + 1, step=10 * number + 1), active(1, number + 1))
    return job


def test_earlier_failures_keep_their_cause_traceback_and_recovery() -> None:
    job = fail_repeatedly(3)
    assert [(r.cause, r.traceback, r.recover_seconds) for r in (*job.status.earlier_recoveries, job.recovery)] == [
        (f"error {number}", f"traceback {number}", 501) for number in (1, 2, 3)
    ]


def test_timeline_agrees_with_the_totals() -> None:
    ledger = fail_repeatedly(3).status.goodput
    totals: dict[TimeBucket, float] = {}
    for (bucket, start), (_, end) in pairwise(ledger.timeline):
        totals[bucket] = totals.get(bucket, 0) + (end - start).total_seconds()
    assert totals == {bucket: seconds for bucket, seconds in ledger.seconds.items() if seconds}
    assert totals[TimeBucket.DETECTING] == 3


def test_steady_training_does_not_change_the_timeline() -> None:
    job = fail_repeatedly(1)
    before = job.status.goodput
    job.plan(1600, active(0, 2, step=50), active(1, 2))
    assert replace(job.status.goodput, last_step_at=before.last_step_at) == before


def test_startup_of_a_command_is_corrected_in_the_timeline() -> None:
    ledger = switch_bucket(switch_bucket(GoodputLedger(), TimeBucket.STARTING, NOW), TimeBucket.PRODUCTIVE, later(1))
    assert record_startup(ledger, is_restart=False).timeline == ((TimeBucket.STARTING, NOW),)


def test_status_is_bounded() -> None:
    status = fail_repeatedly(70, "x" * 5000).status
    assert [r.incarnation for r in status.earlier_recoveries] == list(range(70 - MAX_EARLIER_FAILURES, 70))
    assert status.earlier_recoveries[-1].traceback.endswith("traceback 69")
    assert status.earlier_recoveries[0].traceback is None
    assert len(status.goodput.timeline) == MAX_TIMELINE_ENTRIES
    DistTrainJobStatus.model_validate(to_wire(status))
    assert len(json.dumps(to_wire(status))) < 80_000
