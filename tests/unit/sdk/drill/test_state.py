"""Tests for the drill logic in `disttrain.sdk.drill.state`, driven by sequences of observations."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk.drill.state import (
    DrillOptions,
    DrillState,
    JobObservation,
    candidate_workers,
    find_obstacle,
    is_ready,
)
from disttrain.sdk.job import Job, Worker
from disttrain_contract.drill import Fault
from support.api_objects import condition, pod
from support.api_objects import job as manifest

RUNNING = condition("Running", "True")
FULL = condition("Checkpointed", "False", "DiskFull", "no space left on device")
COMMITTED = condition("Checkpointed", "True", "Committed")
VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}
LAST = {
    "class": "Signal",
    "cause": "rank 1: SIGKILL",
    "source": "survivor",
    "lostSteps": 0,
    "failedAt": "2030-01-01T00:00:00Z",
}


def job(
    step: int = 0, *conditions: dict[str, Any], count: int = 0, spec: dict[str, Any] | None = None, **last: Any
) -> Job:
    status: dict[str, Any] = {"progress": {"step": step, "totalSteps": 100}, "conditions": list(conditions)}
    if count:
        status["recovery"] = {"count": count, "last": LAST | last}
    return Job(manifest(**(spec or {})) | {"status": status})


def observe(fault: Fault, *observations: JobObservation) -> DrillState:
    now = DrillState(fault, observations[0])
    for observation in observations[1:]:
        now = now.after(observation)
    return now


def test_kill_rank_measures_detection_and_recovery() -> None:
    last = JobObservation(job(13, RUNNING, count=3, recoverSeconds=0.31), 100.9)
    state = observe(
        Fault.KILL_RANK,
        JobObservation(job(12, RUNNING, count=2, recoverSeconds=9.0), 100.0),
        JobObservation(job(12, RUNNING, count=2, recoverSeconds=9.0), 100.1),
        JobObservation(job(12, count=3), 100.2),
        JobObservation(job(12, RUNNING, count=3), 100.5),
        last,
    )
    result = state.result("rank 1 in mnist-1", last)
    assert result.recovered and (result.step, result.failure_class, result.cause) == (12, "Signal", "rank 1: SIGKILL")
    assert result.detect_seconds == pytest.approx(0.2) and result.recover_seconds == 0.31, "as the operator measured it"
    assert (result.source, result.lost_steps) == ("survivor", 0)


def test_earlier_recovery_is_ignored() -> None:
    before = JobObservation(job(12, RUNNING, count=2, recoverSeconds=9.0), 0)
    later = JobObservation(job(50, RUNNING, count=2, recoverSeconds=9.0), 60)
    state = observe(Fault.KILL_RANK, before, later)
    result = state.result("rank 1 in mnist-1", later)
    assert state.recovered is None and not result.recovered
    assert (result.cause, result.recover_seconds, result.detect_seconds) == ("the fault was not detected", None, None)


def test_failed_job_reports_cause() -> None:
    failed = condition("Failed", "True", "BudgetExhausted", "6 failures; spec.recovery.budget.failures is 5")
    last = JobObservation(job(12, failed, count=1), 3)
    result = observe(Fault.KILL_POD, JobObservation(job(12), 0), last).result("mnist-2", last)
    assert not result.recovered and result.detect_seconds == 3 and result.cause.startswith("6 failures")
    unnoticed = JobObservation(job(12, failed), 3)
    assert (
        observe(Fault.KILL_POD, JobObservation(job(12), 0), unnoticed)
        .result("", unnoticed)
        .cause.startswith("6 failures")
    )


def test_success_counts_as_recovery_only_after_detection() -> None:
    done = condition("Succeeded", "True")
    before = JobObservation(job(99), 0)
    assert observe(Fault.KILL_RANK, before, JobObservation(job(100, done, count=1), 3)).recovered
    unnoticed = JobObservation(job(100, done), 3)
    state = observe(Fault.KILL_RANK, before, unnoticed)
    assert not state.recovered and state.result("", unnoticed).cause == "the job finished before the fault was detected"


def test_fill_disk_recovers_after_commit_and_new_step() -> None:
    before = JobObservation(job(12, COMMITTED), 0)
    full, still_full, freed = (
        JobObservation(job(15, FULL), 2),
        JobObservation(job(30, FULL), 9),
        JobObservation(job(31, COMMITTED), 12),
    )
    assert not observe(Fault.FILL_DISK, before, JobObservation(job(14, COMMITTED), 1)).detected, (
        "no checkpoint was tried yet"
    )
    assert not observe(Fault.FILL_DISK, before, full, still_full).recovered
    result = observe(Fault.FILL_DISK, before, full, still_full, freed).result("/checkpoints/mnist from mnist-2", freed)
    assert result.recovered and (result.failure_class, result.cause) == ("DiskFull", "no space left on device")
    assert (result.detect_seconds, result.recover_seconds, result.source) == (2, 10, None)


def test_kill_operator_recovers_after_new_leader_and_step() -> None:
    before = JobObservation(job(12), 0, "operator-a")
    observations = (
        JobObservation(job(20), 1, "operator-a"),
        JobObservation(job(20), 2, ""),
        JobObservation(job(20), 3, "operator-b"),
        JobObservation(job(20), 4),
    )
    assert observe(Fault.KILL_OPERATOR, before, *observations).recovered is None
    last = JobObservation(job(21), 5)
    result = observe(Fault.KILL_OPERATOR, before, *observations, last).result("operator-a", last)
    assert result.recovered and result.cause == "operator-b is the new leader"
    assert (result.detect_seconds, result.recover_seconds) == (3, 2)


def test_ready_requires_target_step_and_progress() -> None:
    options = DrillOptions(fault=Fault.KILL_RANK, at_step=10)
    assert not is_ready(options, job(20), -1), "the job is not running"
    assert not is_ready(options, job(9, RUNNING), -1)
    assert is_ready(options, job(10, RUNNING), -1)
    assert not is_ready(options, job(20, RUNNING, condition("Restarting", "True")), -1)
    assert not is_ready(options, job(20, RUNNING), 20) and is_ready(options, job(21, RUNNING), 20)


@pytest.mark.parametrize(
    ("fault", "eta", "ready"),
    [
        (Fault.KILL_RANK, 20, True),  # 80 steps in 20 s: 40 of them in 10
        (Fault.KILL_RANK, 30, False),
        (Fault.KILL_RANK, None, False),
        (Fault.KILL_POD, 20, False),
    ],
)
def test_rank_fault_is_ready_ahead_of_step(fault: Fault, eta: int | None, ready: bool) -> None:
    seen = job(20, RUNNING)
    if eta is not None:
        seen.raw["status"]["progress"]["etaSeconds"] = eta
    assert is_ready(DrillOptions(fault=fault, at_step=60), Job(seen.raw), -1) is ready


@pytest.mark.parametrize(
    ("fault", "seen", "expected"),
    [
        (Fault.KILL_RANK, job(5, RUNNING), ""),
        (Fault.KILL_RANK, job(100, condition("Succeeded", "True")), "a drill needs a running job"),
        (Fault.KILL_RANK, job(5, condition("Suspended", "True")), "resume it first"),
        (Fault.FILL_DISK, job(5), "has no checkpoint volume"),
        (Fault.FILL_DISK, job(5, FULL, spec=VOLUME), "is already failing to write checkpoints (DiskFull)"),
        (Fault.FILL_DISK, job(5, COMMITTED, spec=VOLUME), ""),
    ],
)
def test_obstacles(fault: Fault, seen: Job, expected: str) -> None:
    obstacle = find_obstacle(DrillOptions(fault=fault), seen)
    assert expected in obstacle and bool(expected) == bool(obstacle)


def test_at_step_must_precede_last_step() -> None:
    assert "has only 100 steps" in find_obstacle(DrillOptions(fault=Fault.KILL_RANK, at_step=100), job(5))
    assert not find_obstacle(DrillOptions(fault=Fault.KILL_RANK, at_step=99), job(5))


def test_candidates_are_running_pods_by_likelihood() -> None:
    workers = [Worker(pod("mnist", n)) for n in (0, 1, 3)]
    workers += [Worker(pod("mnist", 2, phase="Pending")), Worker(pod("mnist", 4, phase="Failed"))]
    terminating = pod("mnist", 5)
    terminating["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z"
    workers.append(Worker(terminating))

    def order_of(rank: int | None = None, worker: int | None = None, processes: int = 1) -> list[int]:
        options = DrillOptions(fault=Fault.KILL_RANK, rank=rank, worker=worker)
        return [w.index for w in candidate_workers(options, job(spec={"processesPerWorker": processes}), workers)]

    assert order_of() == [1, 0, 3], "3 is a standby: spec.workers is 3"
    assert order_of(rank=0) == [0, 1, 3] and order_of(rank=3, processes=2) == [1, 0, 3]
    assert order_of(worker=3) == [3] and order_of(worker=2) == []


def test_promoted_standby_is_tried_first() -> None:
    raw = job().raw
    promoted = Job({**raw, "status": {**raw["status"], "members": [0, 3, 2]}})
    workers = [Worker(pod("mnist", n)) for n in range(4)]
    indices = [w.index for w in candidate_workers(DrillOptions(fault=Fault.KILL_RANK, rank=1), promoted, workers)]
    assert indices == [3, 2, 0, 1]
    assert candidate_workers(DrillOptions(fault=Fault.KILL_POD), promoted, workers)[0].index == 2
