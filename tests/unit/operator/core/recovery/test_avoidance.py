"""Tests the required affinity against avoided nodes, and its waiver for a pod that fits nowhere else."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import CreatePod, DeletePod, Plan
from disttrain_operator.core.model import (
    Evidence,
    GangPolicy,
    GangScheduler,
    NodeFailure,
    NodeHistory,
    NodeRecord,
    Pod,
    Replacement,
    Status,
    Waiver,
)
from disttrain_operator.core.pod_problems import PodWait
from support.snapshots import NOW, active, idle, later, make_job, make_pod, run_plan, running, starting

LEFT = NodeFailure("left", FailureClass.HARDWARE, NOW, Evidence.LEFT)
HISTORY = NodeHistory((NodeRecord(make_job().namespace, replace(LEFT, node="known", evidence=Evidence.CONFIRMED)),))
KAI = GangPolicy(scheduler=GangScheduler.KAI)
STARTING = starting(node_failures=(LEFT,))


def make_pending(index: int, *barred: str) -> Pod:
    return replace(make_pod(index), node=None, created=NOW, barred_nodes=barred, waiting=PodWait("Unschedulable", ""))


def plan_third_pod(status: Status, *pods: Pod, **observed: Any) -> Plan:
    return run_plan(make_job(status=status), idle(0), idle(1), *pods, node_history=HISTORY, **observed)


def list_barred(decision: Plan) -> list[tuple[str, ...]]:
    return [action.barred for action in decision.actions if isinstance(action, CreatePod)]


def test_records_are_required_only_under_kai() -> None:
    assert list_barred(plan_third_pod(STARTING)) == [("left",)]
    assert list_barred(plan_third_pod(STARTING, gang=KAI)) == [("left", "known")]


def test_left_node_is_allowed_last() -> None:
    status = STARTING
    for barred in (("left", "known"), ("left",)):
        pod = make_pending(2, *barred)
        early = plan_third_pod(status, pod, gang=KAI, now=later(29))
        assert (early.status.waiver, early.requeue_at) == (status.waiver, later(30))
        waived = plan_third_pod(status, pod, gang=KAI, now=later(30))
        assert not waived.actions and "NodeAvoidanceWaived" in [event.reason for event in waived.events]
        status = waived.status
        assert DeletePod(pod.name, pod.uid) in plan_third_pod(status, pod, gang=KAI, now=later(30)).actions
        assert list_barred(plan_third_pod(status, gang=KAI, now=later(30))) == [barred[:-1]]


def test_record_does_not_keep_successor_from_starting() -> None:
    request = Replacement(pods=(idle(2).uid,), failure_class=FailureClass.STORAGE, reason="", requested_at=NOW)
    pods = idle(2), replace(make_pending(3, "known"), ip=None)
    status = plan_third_pod(starting(replacement=request), *pods, gang=KAI, now=later(15)).status
    assert (status.waiver, status.replacement) == (Waiver.RECORDS, request)


def test_pod_waits_for_announced_node() -> None:
    pod = make_pending(2, "left")
    assert plan_third_pod(STARTING, pod, now=later(60), scale_ups={pod.uid: NOW}).status.waiver is None


def test_short_gang_timeout_waives_too() -> None:
    pod, gang = make_pending(2, "left"), GangPolicy(timeout=timedelta(seconds=5))
    status = plan_third_pod(plan_third_pod(STARTING, pod, gang=gang).status, pod, gang=gang, now=later(9)).status
    assert (status.gang.releases, status.waiver) == (1, Waiver.ALL)


def test_standby_waits_until_failure_expires() -> None:
    job, standby = make_job(status=running(node_failures=(LEFT,)), standby=1), make_pending(3, "left")
    pods = (*map(active, range(3)), standby)
    decision = run_plan(job, *pods, now=later(60))
    assert (decision.status.waiver, decision.actions) == (None, ())
    assert run_plan(job, *pods, now=later(3601)).actions == (DeletePod(standby.name, standby.uid),)


def test_waiver_ends_when_job_runs() -> None:
    assert run_plan(make_job(status=running(waiver=Waiver.ALL)), *map(active, range(3))).status.waiver is None
