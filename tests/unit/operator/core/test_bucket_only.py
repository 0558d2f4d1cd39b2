"""Tests the planning of jobs that have a bucket and no volume."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.messages import FileWarning, RemoteCopy
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.diagnosis import attempt, failure
from disttrain_operator.core.model import ClaimSpec, ContainerExit, ObservedJob, Pod, SnapshotUse
from disttrain_operator.core.workers import relocation
from support.snapshots import (
    REPLICATED_TASK,
    CommandJob,
    active,
    condition,
    done,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    warning,
)

SAVED = replace(make_checkpoint(9), seconds=1.0)
COPIED = RemoteCopy(step=9, url="s3://b", digest=SAVED.digest)
OUTAGE = RemoteCopy(step=0, url="s3://b", reason="RemoteUnreachable", message="no answer")


def report_copy(index: int, copy: RemoteCopy | None) -> Pod:
    return make_pod(index, make_report(remote_copy=copy))


def test_admission_states_limits() -> None:
    message = condition(run_plan(make_job(is_remote_only=True)), ConditionType.ADMITTED).message
    assert "do not share their job directory" in message and "since its last upload" in message


@pytest.mark.parametrize(("copy", "lost"), [(COPIED, 0), (None, None), (replace(COPIED, digest="old"), None)])
def test_suspension_counts_only_uploaded_checkpoint(copy: RemoteCopy | None, lost: int | None) -> None:
    job = CommandJob(workers=1, is_remote_only=True, suspend=True)
    job.job = replace(job.job, spec=replace(job.job.spec, runs_task=True))
    job.plan(1, make_pod(0, make_report(step=9, checkpoint=SAVED, remote_copy=copy)))
    message = condition(job.plan(2), ConditionType.SUSPENDED).message
    assert (job.status.lost_steps, job.status.is_uploaded) == (lost, lost == 0)
    assert ("may not have reached the bucket" in message) == (lost is None)


@pytest.mark.parametrize("first", [COPIED, None])
def test_problem_of_any_pod_is_shown(first: RemoteCopy | None) -> None:
    job = CommandJob(is_remote_only=True)
    decision = job.plan(1, report_copy(0, first), report_copy(1, OUTAGE))
    assert warning(decision, WarningType.REMOTE_COPY).reason == "RemoteUnreachable"
    assert not job.plan(2, report_copy(0, first), active(1)).status.warnings


def test_file_warning_stays() -> None:
    job = CommandJob(is_remote_only=True)
    shared = FileWarning(reason="SharedFolder", message="several pods write into parts")
    decision = job.plan(1, active(0), make_pod(1, make_report(file_warning=shared)))
    assert [event.warning for event in decision.events if event.reason == "SharedFolder"] == [True]
    assert warning(job.plan(2, done(0), done(1)), WarningType.FILES).message == shared.message


def test_first_download_and_last_upload_have_no_timeout() -> None:
    job = CommandJob(is_remote_only=True, max_failures=0, recovers_from_hangs=True)
    job.job = replace(job.job, status=starting())
    job.plan(10_000, active(0), idle(1, 1))
    job.plan(20_000, done(0), report_copy(1, OUTAGE))
    job.plan(30_000, report_copy(1, None))
    assert (job.status.state, job.status.incarnation) == ("Running", 1)
    assert job.plan(30_001, done(1)).status.state == "Succeeded"


def test_recovery_timeout_starts_after_outage() -> None:
    job = CommandJob(is_remote_only=True)
    job.job = replace(job.job, status=replace(job.status, snapshot_use=SnapshotUse.EXPECTED))
    job.plan(1000, active(0), report_copy(1, OUTAGE))
    pods = (active(0), report_copy(1, None))
    job.plan(2000, *pods)
    job.plan(2001, *pods)
    assert job.status.incarnation == 1
    obstacle = attempt.describe_obstacle(ObservedJob(job=job.job, pods=pods), job.status, later(3000))
    assert "not restored within" in (obstacle or "")


@pytest.mark.parametrize(
    ("runs_task", "copy", "moves"),
    [(True, COPIED, True), (True, None, False), (False, None, True), (False, OUTAGE, False)],
)
def test_worker_moves_if_bucket_works(runs_task: bool, copy: RemoteCopy | None, moves: bool) -> None:
    job = make_job(workers=1, status=running(), is_remote_only=True, runs_task=runs_task)
    assert (relocation.describe_obstacle(ObservedJob(job=job, pods=(report_copy(0, copy),))) is None) == moves


@pytest.mark.parametrize(
    ("workers", "claim", "hands_over"), [(2, None, True), (1, None, False), (1, ClaimSpec(name="c"), True)]
)
def test_handover_needs_another_replica(workers: int, claim: ClaimSpec | None, hands_over: bool) -> None:
    status = running(checkpoint=SAVED, members=tuple(range(workers)), instrumentation=REPLICATED_TASK)
    job = make_job(workers=workers, status=status, claim=claim, is_remote_only=claim is None)
    observed = ObservedJob(job=job, steps_per_second=10)
    assert (relocation.compute_handover_seconds(observed, status, active(0, grace_seconds=30)) > 0) == hands_over


def test_disk_eviction_names_ephemeral_storage() -> None:
    pods = (
        make_pod(0, exit=ContainerExit(exit_code=1, exceeded_disk_limit=True)),
        make_pod(1, lost="The node was low on resource: ephemeral-storage."),
    )
    limit, pressure = failure.find_failures(ObservedJob(job=CommandJob(is_remote_only=True).job, pods=pods))
    assert "limits.ephemeral-storage, or keep fewer" in limit.message
    assert "requests.ephemeral-storage" in pressure.message
