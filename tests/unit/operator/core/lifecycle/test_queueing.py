"""The planner's decisions about jobs in Kueue's queues, including orders of events that are hard to provoke."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_operator.core.actions import CreatePod, DeletePod
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.lifecycle.queueing import list_changes
from disttrain_operator.core.model import Job, ObservedJob, Pod, Status, TimeBucket
from disttrain_operator.core.workload import (
    Change,
    DeleteWorkload,
    LabelJob,
    Placement,
    QueueState,
    ReleaseQuota,
    Request,
    SetPodsReady,
    ShrinkWorkload,
    SubmitWorkload,
    Workload,
)
from support.snapshots import active, condition, created_indices, later, make_job, run_plan, running

REQUEST = Request(queue="q", count=2, pod_digest="a")
ADMITTED = Workload(
    name="first", request=REQUEST, has_quota=True, is_admitted=True, granted=2, cluster_queue="all",
    placement=Placement(node_selector={"pool": "a"}), pods_ready="Started",
)  # fmt: skip
PREEMPTED = replace(ADMITTED, eviction=("Preempted", "for another job"))
LARGER = Request(queue="q", count=3, min_count=1, pod_digest="a")
REPLACEMENT = Workload(name="second", request=replace(LARGER, min_count=None, replaces="first"))
PODS = (active(0), active(1))


def state(*workloads: Workload, **fields: Any) -> QueueState:
    return QueueState(workloads=workloads, **{"request": REQUEST} | fields)


def running_job(workers: int = 2, **spec: Any) -> Job:
    return make_job(workers=workers, queue="q", status=running(members=(0, 1)), **spec)


def advance(job: Job, queue: QueueState, *pods: Pod) -> Job:
    return replace(job, status=run_plan(job, *pods, queue=queue).status)


def changes(job: Job, queue: QueueState, *pods: Pod) -> tuple[Change, ...]:
    return list_changes(ObservedJob(job=job, pods=pods, queue=queue))


def test_job_starts_only_when_admitted() -> None:
    job, unlabeled = make_job(workers=2, queue="q"), state(is_labeled=False)
    first = run_plan(job, queue=unlabeled)
    assert (first.status.state, first.status.incarnation, first.events[0].warning) == ("Queued", 0, False)
    job = replace(job, status=first.status)
    assert changes(job, unlabeled) == (LabelJob("q"), SubmitWorkload(REQUEST))
    assert advance(job, state(replace(ADMITTED, is_admitted=False))).status.incarnation == 0
    assert advance(job, state(ADMITTED, is_labeled=False)).status.incarnation == 0

    actions = run_plan(advance(job, state(ADMITTED)), queue=state(ADMITTED)).actions
    assert [action.placement for action in actions if isinstance(action, CreatePod)] == [ADMITTED.placement] * 2


def test_rejected_job_is_not_queued() -> None:
    job = advance(make_job(workers=2, queue="q", invalid="spec.x: unknown"), state())
    assert job.status.state == "InvalidSpec" and changes(job, state()) == ()


def test_quota_is_released_after_the_pods_are_gone() -> None:
    job, queue = running_job(), state(PREEMPTED)
    assert run_plan(job, *PODS, queue=queue).actions == () and changes(job, queue) == ()
    job = advance(job, queue, *PODS)
    assert job.status.state == "Preempted" and job.status.goodput.current is TimeBucket.QUEUED
    assert run_plan(job, *PODS, queue=queue).actions == (DeletePod("mnist-0", "uid-0"), DeletePod("mnist-1", "uid-1"))
    assert changes(job, queue, active(1, deleting=True)) == ()
    assert changes(job, queue) == (ReleaseQuota(PREEMPTED),)

    status = run_plan(advance(job, queue), queue=state(ADMITTED), now=later(500)).status
    assert (status.incarnation, status.attempts, status.recoveries, status.state) == (2, 0, 0, "Starting")
    assert status.start_time == later(500)


@pytest.mark.parametrize(
    "queue",
    [
        state(),
        state(ADMITTED, request=replace(REQUEST, queue="other")),
        state(ADMITTED, request=replace(REQUEST, pod_digest="b")),
        state(ADMITTED, request=None),
    ],
    ids=["workload deleted", "other queue", "other pods", "label removed"],
)
def test_job_without_matching_quota_stops(queue: QueueState) -> None:
    job = advance(running_job(), queue, *PODS)
    assert job.status.state == "Queued" and changes(job, queue, *PODS) == ()
    assert changes(job, queue) == ((DeleteWorkload(ADMITTED),) if queue.workloads else (SubmitWorkload(REQUEST),))


@pytest.mark.parametrize("queue", [state(is_installed=False), state(ADMITTED, is_current=False, error="timeout")])
def test_job_keeps_running_without_kueue(queue: QueueState) -> None:
    job = advance(running_job(), queue, *PODS)
    assert job.status.state == "Running" and changes(job, queue, *PODS) == ()


def test_suspended_job_keeps_quota_until_it_has_saved() -> None:
    job = advance(running_job(suspend=True), state(ADMITTED), *PODS)
    assert changes(job, state(ADMITTED), *PODS) == ()
    assert changes(job, state(ADMITTED)) == (DeleteWorkload(ADMITTED),)
    resumed = advance(replace(advance(job, state()), spec=running_job().spec), state())
    assert resumed.status.state == "Queued" and changes(resumed, state()) == (SubmitWorkload(REQUEST),)


def test_job_grows_only_with_quota() -> None:
    job, queue = running_job(3, min_workers=1), state(ADMITTED, request=LARGER)
    decision = run_plan(job, *PODS, queue=queue)
    assert created_indices(decision) == [] and "2 of 3 pods" in condition(decision, ConditionType.ADMITTED).message
    assert changes(job, queue, *PODS) == (SubmitWorkload(REPLACEMENT.request),)

    replaced = replace(ADMITTED, finished="WorkloadSliceReplaced")
    checking = state(replaced, replace(REPLACEMENT, has_quota=True, granted=3), request=LARGER)
    assert advance(job, checking, *PODS).status.state == "Running" and changes(job, checking, *PODS) == ()

    second = replace(REPLACEMENT, has_quota=True, is_admitted=True, granted=3)
    grown = state(replaced, second, request=LARGER)
    assert created_indices(run_plan(job, *PODS, queue=grown)) == [2]
    assert changes(job, grown, *PODS) == (DeleteWorkload(replaced), SetPodsReady(second, "Started"))


def test_evicted_replacement_asks_for_the_minimum_again() -> None:
    evicted = replace(REPLACEMENT, eviction=("Preempted", ""))
    queue = state(evicted, request=LARGER)
    assert changes(advance(running_job(3, min_workers=1), queue), queue) == (SubmitWorkload(LARGER, evicted),)


def test_job_with_topology_is_queued_again_to_grow() -> None:
    queue = state(replace(ADMITTED, placement=Placement(has_topology=True)), request=LARGER)
    assert advance(running_job(3, min_workers=1), queue, *PODS).status.state == "Queued"


def test_quota_shrinks_after_the_pods() -> None:
    status: Status = running(members=(0,))
    job = make_job(workers=1, min_workers=1, queue="q", status=status)
    queue = state(ADMITTED, request=replace(REQUEST, count=1))
    assert changes(job, queue, active(0), active(1, deleting=True)) == ()
    assert changes(job, queue, active(0)) == (ShrinkWorkload(ADMITTED, 1),)
