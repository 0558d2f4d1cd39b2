"""Tests the check that compares the restored state with the recorded commit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.messages import Restore
from disttrain_operator.core.conditions import ConditionType, WarningType, find
from disttrain_operator.core.reporting.restore_check import check_restore
from support.snapshots import (
    CommandJob,
    active,
    crashed,
    failed,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    warning,
)

RECORDED = replace(make_checkpoint(10), digest="sha256:" + "a" * 64)
SAME = Restore(step=10, source="volume", digest=RECORDED.digest)
OTHER = "sha256:" + "b" * 64


@pytest.mark.parametrize(
    ("start", "value", "reason"),
    [
        (SAME, True, "FilesVerified"),
        (replace(SAME, digest=OTHER), False, "DigestMismatch"),
        (replace(SAME, step=15, digest=OTHER), True, "FilesVerified"),
        (replace(SAME, step=5, digest=OTHER), False, "CommittedMissing"),
        (replace(SAME, step=5, digest=OTHER, skipped=("step 10: torn",)), False, "SkippedCorrupt"),
        (Restore(step=0, source="none"), False, "CommittedMissing"),
        (Restore(step=0, source="none", skipped=("step 10: torn",)), False, "NothingVerified"),
        (Restore(step=12, source="memory"), True, "FromMemory"),
        (Restore(step=11, source="memory"), True, "FromMemory"),
        (Restore(step=9, source="memory"), True, "FromMemory"),
    ],
)
def test_restore_is_compared_with_commit(start: Restore, value: bool, reason: str) -> None:
    result = check_restore(2, start, RECORDED)
    assert result is not None
    assert result[:2] == (value, reason)


def test_mismatch_message_has_both_digests() -> None:
    result = check_restore(2, replace(SAME, digest=OTHER), RECORDED)
    assert result is not None
    assert RECORDED.digest in result[2]
    assert OTHER in result[2]


def test_restore_without_recorded_commit() -> None:
    """A resubmitted job finds the deleted job's checkpoints, which its status has not recorded."""
    assert check_restore(1, Restore(step=0, source="none"), None) is None
    result = check_restore(1, SAME, None)
    assert result is not None
    assert result[:2] == (True, "FilesVerified")
    assert "recorded" not in result[2]


def test_result_is_stable_after_newer_commits() -> None:
    job = make_job(workers=2, status=running(2, checkpoint=RECORDED))
    restored = make_report(2, step=11, restore=SAME)
    first = run_plan(job, make_pod(0, restored), active(1, 2))
    job = replace(job, status=first.status)
    newer = replace(make_checkpoint(20, 2), digest=OTHER)
    for second in (1, 2, 3):
        decision = run_plan(job, make_pod(0, replace(restored, checkpoint=newer)), active(1, 2), now=later(second))
        job = replace(job, status=decision.status)
    assert decision.status.restore_message == first.status.restore_message
    assert "equal to the one recorded at its commit" in decision.status.restore_message


def test_restore_reported_with_newer_commit_is_still_checked() -> None:
    job = make_job(workers=2, status=running(2, checkpoint=RECORDED))
    report = make_report(2, step=21, restore=replace(SAME, digest=OTHER), checkpoint=make_checkpoint(20, 2))
    decision = run_plan(job, make_pod(0, report), active(1, 2))
    assert warning(decision, WarningType.RESTORE).reason == "DigestMismatch"


def test_remote_source_is_reported() -> None:
    job = make_job(workers=1, status=running(2, checkpoint=RECORDED))
    decision = run_plan(job, make_pod(0, make_report(2, step=11, restore=replace(SAME, source="remote"))))
    assert decision.status.restore_reason == "FilesVerified"
    assert "fetched from checkpoint.remote" in decision.status.restore_message
    assert "equal to the one recorded at its commit" in decision.status.restore_message


def test_mismatch_causes_warning_event() -> None:
    job = make_job(workers=1, status=running(2, checkpoint=RECORDED))
    decision = run_plan(job, make_pod(0, make_report(2, step=11, restore=replace(SAME, digest=OTHER))))
    assert [(e.reason, e.warning) for e in decision.events if e.reason == "DigestMismatch"] == [
        ("DigestMismatch", True)
    ]
    assert find(decision.status.conditions, ConditionType.FAILED) is None, "training continues"


def test_unverified_restore_outlasts_next_recovery() -> None:
    job = make_job(workers=1, status=running(2))
    unverified = Restore(step=10, source="script", skipped=("step 10: torn",))
    status = run_plan(job, make_pod(0, make_report(2, step=11, restore=unverified))).status
    job = replace(job, status=replace(status, incarnation=3))
    decision = run_plan(job, make_pod(0, make_report(3, step=21, restore=Restore(step=20, source="memory"))))
    assert warning(decision, WarningType.RESTORE).reason == "ResumeNotVerified"
    job = replace(job, status=replace(decision.status, incarnation=4))
    assert not run_plan(
        job, make_pod(0, make_report(4, step=1, restore=Restore(step=0, source="none")))
    ).status.warnings


def test_start_without_intact_checkpoint_is_reported_until_next_restore() -> None:
    job = make_job(workers=1, status=running(2))
    decision = run_plan(
        job, make_pod(0, make_report(2, step=1, restore=Restore(step=0, source="none", skipped=("step 10: torn",))))
    )
    assert warning(decision, WarningType.RESTORE).reason == "NothingVerified"
    job = replace(job, status=replace(decision.status, incarnation=3))
    decision = run_plan(job, make_pod(0, make_report(3, step=21, restore=Restore(step=20, source="memory"))))
    assert not decision.status.warnings


@pytest.mark.parametrize(("source", "reason"), [("memory", "FromMemory"), ("script", "Running")])
def test_event_has_lost_steps(source: str, reason: str) -> None:
    job = CommandJob(workers=1)
    job.plan(10, make_pod(0, make_report(step=25)))
    job.plan(20, crashed(0, failure=replace(failed(), step=25)))
    decision = job.plan(30, make_pod(0, make_report(2, step=23, restore=Restore(step=22, source=source))))
    assert [event.reason for event in decision.events if "the failure lost 3 steps" in event.message] == [reason]
