"""Tests the fallback that `allowIncomplete` permits, in which a framework resumes without disttrain's additions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, RecoveryMode, Restore
from disttrain_operator.core.model import Pod, SnapshotUse
from support.snapshots import CommandJob, crashed, failed, get_assignments, idle, make_pod, make_report

RESTORE = Restore(step=20, source="volume")


def training(incarnation: int, integration: str = "Trainer", **fields: object) -> Pod:
    attached = Instrumentation(integration=integration, recovery=RecoveryMode.CHECKPOINT)
    return make_pod(0, make_report(incarnation, instrumentation=attached, **fields))


def error(message: str) -> Failure:
    return replace(failed(message, ago=2.0), step=20)


def fail_twice(
    second: str = "second", integration: str = "Trainer", allows: bool = True, **fields: object
) -> CommandJob:
    """Return a job that has failed, has restored a checkpoint and has failed again."""
    job = CommandJob(allows_incomplete=allows)
    job.plan(10, training(1, integration, step=20), crashed(1, failure=error("first")))
    job.plan(1000, training(2, integration, **{"restore": RESTORE, **fields}), crashed(1, 2, error(second)))
    return job


def list_flags(job: CommandJob, seconds: int) -> list[bool | None]:
    number = job.status.incarnation
    pods = [replace(idle(index, number), uid=f"new-{index}", incarnation=number) for index in range(2)]
    return [
        a.membership and a.membership.source.is_incomplete for a in get_assignments(job.plan(seconds, *pods)).values()
    ]


@pytest.mark.parametrize("integration", ["Trainer", "Lightning", "Loop"])
def test_new_error_after_restore_falls_back(integration: str) -> None:
    job = fail_twice(integration=integration)
    assert (job.status.incarnation, job.status.attempts, job.recovery.cause) == (3, 1, "first")
    assert job.recovery.plain_resume and "second" in (job.recovery.fallback or "")
    assert list_flags(job, 2000) == [True, True]
    job.plan(2001, training(3, integration, restore=RESTORE, step=21), make_pod(1, make_report(3)))
    assert job.recovery.plain_resume and not job.recovery.uses_plain_resume


@pytest.mark.parametrize(
    "case",
    [
        {"second": "first"},
        {"allows": False},
        {"integration": "Script"},
        {"restore": None},
        {"restore": Restore(step=0, source="none")},
        {"step": 21},
    ],
)
def test_other_errors_are_charged(case: dict[str, str]) -> None:
    job = fail_twice(**case)
    assert (job.status.attempts, job.recovery.fallback) == (2, None)


@pytest.mark.parametrize("message", ["a bug", "bug {}"])
def test_bug_fails_the_job(message: str) -> None:
    job = fail_twice(message)
    for attempt in range(2, 14):
        number = job.status.incarnation
        pod = replace(crashed(1, number, error(message.format(attempt))), uid=f"new-{attempt}", incarnation=number)
        job.plan(1000 * attempt, training(number, restore=RESTORE), pod)
    assert job.status.state == "Failed"


LOST = replace(error("no seed"), failure_class=FailureClass.RECOVERY, has_lost_position=True)


@pytest.mark.parametrize("restore", [RESTORE, None])
def test_lost_position_falls_back(restore: Restore | None) -> None:
    job = CommandJob()
    job.plan(10, training(1, "Loop", step=20), crashed(1, failure=error("first")))
    job.plan(1000, training(2, "Loop", restore=restore), crashed(1, 2, LOST))
    assert (job.status.attempts, job.recovery.cause, list_flags(job, 2000)) == (1, "first", [True, True])


@pytest.mark.parametrize("failure", [LOST, error("second")])
def test_loop_keeps_its_snapshot_without_the_position(failure: Failure) -> None:
    job = CommandJob(allows_incomplete=True)
    job.plan(10, training(1, "Loop", step=20), crashed(1, failure=error("first")))
    attempts = []
    for number in (2, 3, 4):
        restored = training(number, "Loop", restore=Restore(step=20, source="memory"))
        job.plan(1000 * number, restored, crashed(1, number, failure))
        attempts.append((job.status.snapshot_use, job.recovery.uses_plain_resume))
    assert attempts == [(SnapshotUse.RETRIED, False), (SnapshotUse.RETRIED, True), (SnapshotUse.REJECTED, True)]


def test_lost_position_of_an_earlier_job_falls_back() -> None:
    job = CommandJob()
    job.plan(10, training(1, "Loop", restore=RESTORE), crashed(1, failure=LOST))
    assert list_flags(job, 2000) == [True, True]
