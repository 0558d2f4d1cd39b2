"""Tests when a job releases the pods that it has, and how it explains a gang that is not placed."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.messages import Progress
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.lifecycle import gang
from disttrain_operator.core.model import ClaimSpec, GangPolicy, GangScheduler, GangStatus, Job, Pod, Status, TimeBucket
from disttrain_operator.manifests import disruption_budget
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import (
    NOW,
    active,
    condition,
    created_indices,
    dead,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    run_plan,
    running,
    starting,
)

POLICY = GangPolicy(timeout=timedelta(seconds=60), recovery_timeout=timedelta(seconds=300))
FULL = ("Unschedulable", "0/2 nodes are available: 2 Insufficient nvidia.com/gpu.")
QUOTA = "cannot create worker 2: exceeded quota: team, requested: pods=1, used: pods=2, limited: pods=2"


def unplaced(index: int, waiting: tuple[str, str] | None = FULL, **fields: Any) -> Pod:
    return make_pod(index, node=None, ip=None, waiting=waiting, **fields)


class PlannedJob:
    """Plans a job repeatedly. The status passes through its JSON form, as if the operator restarted each time."""

    def __init__(self, status: Status | None = None, uid: str = "job-uid", **spec: Any) -> None:
        self.job: Job = replace(make_job(status=status or starting(members=(0, 1, 2)), **spec), uid=uid)

    def plan(self, seconds: float, *pods: Pod, **fields: Any) -> Plan:
        decision = run_plan(self.job, *pods, now=later(seconds), **({"gang": POLICY} | fields))
        self.job = replace(self.job, status=from_wire(to_wire(decision.status)))
        return decision


def test_partial_job_releases_pods_and_tries_again() -> None:
    job, pods = PlannedJob(), (idle(0), idle(1), unplaced(2))
    release_at = job.plan(0, *pods).status.gang.release_at
    assert release_at is not None and later(60) <= release_at <= later(75)
    assert job.plan(59, *pods).status.state == "Unschedulable"

    recorded = job.plan(76, *pods)
    assert not recorded.actions, "the intent is stored first"
    assert recorded.status.state == "PodsReleased" and recorded.status.goodput.current is TimeBucket.QUEUED
    assert "Insufficient nvidia.com/gpu" in condition(recorded, ConditionType.ADMITTED).message
    assert job.plan(76, *pods).actions == tuple(DeletePod(pod.name, pod.uid) for pod in pods)
    assert not job.plan(85).actions

    resumed = job.plan(107).status
    assert (resumed.incarnation, resumed.attempts, resumed.recoveries, resumed.start_time) == (2, 0, 0, NOW)
    assert created_indices(job.plan(107)) == [0, 1, 2]
    assert job.job.status.gang == GangStatus(releases=1)
    assert job.plan(110, *(active(i, 2) for i in range(3))).status.gang == GangStatus()


@pytest.mark.parametrize(
    ("pods", "spec", "fields", "is_partial"),
    [
        ([idle(0), idle(1)], {}, {"pod_create_error": QUOTA}, True),
        ([unplaced(0, None)], {}, {"pod_create_error": QUOTA}, True),
        ([idle(0), idle(1), unplaced(2, ("SchedulingGated", ""))], {}, {}, True),
        ([idle(0), idle(1), unplaced(2, None, gang="kubernetes")], {}, {}, True),
        ([idle(0), unplaced(1), unplaced(2)], {"min_workers": 2}, {}, True),
        ([], {}, {"pod_create_error": QUOTA}, False),
        ([unplaced(0), unplaced(1), unplaced(2)], {}, {}, False),
        ([idle(0), idle(1), unplaced(2, None)], {}, {}, False),
        ([idle(0), idle(1), make_pod(2, waiting=("ImagePullBackOff", ""))], {}, {}, False),
        ([idle(0), idle(1), unplaced(2, ("Unschedulable", "unbound immediate PersistentVolumeClaims"))], {}, {}, False),
        ([idle(0), idle(1), unplaced(2)], {"min_workers": 2}, {}, False),
        ([idle(0), idle(1), unplaced(2), make_pod(3)], {"standby": 1}, {}, False),
        ([idle(0), idle(1), unplaced(2)], {}, {"gang": GangPolicy()}, False),
    ],
)
def test_timeout_starts_only_for_partial_job(
    pods: list[Pod], spec: dict[str, Any], fields: dict[str, Any], is_partial: bool
) -> None:
    assert (PlannedJob(**spec).plan(0, *pods, **fields).status.gang.release_at is not None) is is_partial


def test_timeout_ends_when_last_pod_is_scheduled() -> None:
    job = PlannedJob()
    job.plan(0, idle(0), idle(1), unplaced(2))
    decision = job.plan(100, idle(0), idle(1), make_pod(2))
    assert decision.status.gang == GangStatus() and decision.status.state == "Starting"


def test_recovering_job_waits_longer() -> None:
    job = PlannedJob(running(members=(0, 1, 2), first_run=NOW))
    assert job.plan(0, active(0), active(1)).status.incarnation == 2
    pods = idle(0, 2), idle(1, 2), unplaced(2, uid="new", incarnation=2)
    job.plan(10, *pods)
    assert job.plan(300, *pods).status.state == "Unschedulable"
    assert job.plan(400, *pods).status.state == "PodsReleased"


@pytest.mark.parametrize(
    ("scheduler", "saved_step", "is_released"),
    [("volcano", 9, True), ("volcano", 8, False), ("kai", 9, True), ("kubernetes", 9, False)],
)
def test_saved_job_does_not_wait_for_lost_room(scheduler: str, saved_step: int, is_released: bool) -> None:
    status = running(members=(0, 1, 2), progress=Progress(step=9), checkpoint=make_checkpoint(saved_step))
    job = PlannedJob(status, claim=ClaimSpec(name="shared"))
    policy = replace(POLICY, scheduler=GangScheduler(scheduler))
    job.plan(0, active(0), active(1), gang=policy)
    pods = idle(0, 2), idle(1, 2), unplaced(2, uid="new", incarnation=2)
    job.plan(10, *pods, gang=policy)
    assert (job.plan(90, *pods, gang=policy).status.state == "PodsReleased") is is_released


def test_startup_deadline_fails_job_with_cause() -> None:
    job, pods = PlannedJob(startup_deadline=timedelta(seconds=70)), (idle(0), idle(1), unplaced(2))
    assert job.plan(0, *pods).status.gang.release_at is None
    assert "Insufficient" in condition(job.plan(70, *pods), ConditionType.FAILED).message


def test_backoff_grows_and_differs_between_jobs() -> None:
    def get_backoff(uid: str, releases: int) -> float:
        job = PlannedJob(starting(gang=GangStatus(release_at=NOW, releases=releases)), uid)
        retry_at = job.plan(0, idle(0), idle(1), unplaced(2)).status.restart_after
        assert retry_at is not None
        return (retry_at - NOW).total_seconds()

    for releases, low, high in ((0, 10, 30), (1, 20, 60), (10**6, 60, 180)):
        delays = {get_backoff(f"job-{number}", releases) for number in range(20)}
        assert len(delays) == 20 and low <= min(delays) and max(delays) <= high


def test_pod_joins_only_complete_group() -> None:
    inside, outside = idle(0, gang="volcano"), idle(1)
    assert gang.may_join_pod_group([inside, replace(outside, deleting=True)], GangScheduler.VOLCANO)
    assert not gang.may_join_pod_group([inside, outside], GangScheduler.VOLCANO)
    assert not gang.may_join_pod_group([inside], GangScheduler.KUBERNETES)


def test_unplaced_gang_is_explained() -> None:
    def explain(seconds: float, *waiting: tuple[str, str] | None, **fields: Any) -> tuple[str, str]:
        pods = (unplaced(index, reason, gang="volcano", created=NOW) for index, reason in enumerate(waiting))
        ready = condition(PlannedJob().plan(seconds, *pods, **fields), ConditionType.WORKERS_READY)
        return ready.reason, ready.message

    others = ("Schedulable", "Pod team/mnist-0 can possibly be assigned to node-1")
    reason, message = explain(0, others, others, FULL)
    assert reason == "Unschedulable" and message.startswith("pod mnist-2: 0/2") and "needs 3 pods at once" in message
    assert explain(0, others, others, pod_create_error=QUOTA)[0] == "PodRefused"
    assert explain(29, None, None, None)[0] == "WaitingForWorkers"
    assert explain(30, None, None, None)[0] == "WaitingForScheduler"


@pytest.mark.parametrize("fails_again", [False, True])
def test_stuck_recovery_stops_blocking_drains(fails_again: bool) -> None:
    job = PlannedJob(running(members=(0, 1), first_run=NOW), workers=2)
    job.plan(0, active(0, step=5), active(1, step=5))
    job.plan(100, active(0, step=5))
    if fails_again:
        assert job.plan(200, idle(0, 2), dead(1, uid="second", incarnation=2)).status.incarnation == 3
    stuck = make_pod(1, uid="new", waiting=("CreateContainerConfigError", ""))
    assert job.plan(399, idle(0, 2), stuck).requeue_at == later(400)
    assert disruption_budget.build_spec(job.job, POLICY, later(399))["minAvailable"] == 2
    assert disruption_budget.build_spec(job.job, POLICY, later(400)) is None


def test_job_waits_for_autoscaler_for_limited_time() -> None:
    job = PlannedJob()
    pods = idle(0), idle(1), unplaced(2)
    job.plan(0, *pods)
    assert job.plan(800, *pods, scale_ups={"uid-2": NOW}).status.state == "Unschedulable"
    assert job.plan(901, *pods, scale_ups={"uid-2": NOW, "uid-1": later(800)}).status.state == "PodsReleased"
