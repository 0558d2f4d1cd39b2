"""Tests the restart of all ranks from the memory of the surviving pods, and the methods that follow it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Instrumentation, RecoveryMode, Restore
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.model import Pod
from support.snapshots import (
    CommandJob,
    crashed,
    created_indices,
    dead,
    failed,
    get_assignments,
    idle,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)

REPLICATED = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY)
SHARDED = replace(REPLICATED, can_resize=False)
KILLED = failed("killed by SIGKILL", FailureClass.SIGNAL, 137, rank=1)
FROM_MEMORY = Restore(step=25, source="survivor", call=1)
MODELS = pytest.mark.parametrize(
    ("attached", "has_survivors"), [(REPLICATED, True), (SHARDED, False)], ids=["replicated", "sharded"]
)


def training(index: int, incarnation: int = 1, attached: Instrumentation = REPLICATED, **fields: Any) -> Pod:
    counts: dict[str, Any] = {"surviving_ranks": int(attached.outlives_group), "ranks_with_state": 1}
    return make_pod(index, make_report(incarnation, instrumentation=attached, **counts | fields))


def starting(index: int, incarnation: int = 2, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, **fields))


def fail_rank_one(attached: Instrumentation = REPLICATED) -> CommandJob:
    job, survivor = CommandJob(), training(0, 1, attached, step=25)
    job.plan(10, survivor, training(1, 1, attached))
    job.plan(20, survivor, crashed(1, failure=KILLED))
    return job


def restart_ranks() -> CommandJob:
    job = fail_rank_one()
    job.plan(21, starting(0), starting(1))
    return job


@MODELS
def test_failure_continues_from_survivors(attached: Instrumentation, has_survivors: bool) -> None:
    job = fail_rank_one(attached)
    assert job.status.joins_survivors == has_survivors
    job.plan(21, idle(0, 2), idle(1, 2))
    job.plan(22, starting(0), starting(1))
    job.plan(23, training(0, 2, attached, step=26, restore=FROM_MEMORY), training(1, 2, attached))
    last = job.recovery
    assert (job.status.incarnation, last.method, last.fallback, last.lost_steps) == (2, "Memory", None, 0)
    assert last.recover_seconds == 3.0


def test_waiting_survivor_gets_the_membership() -> None:
    pods = training(0, 2, state=AgentState.IDLE), idle(1, 2)
    assignments = get_assignments(fail_rank_one().plan(21, *pods)).values()
    assert [(a.joins_survivors, a.membership is not None) for a in assignments] == [(True, True)] * 2


def test_second_attempt_loads_the_same_memory() -> None:
    job = restart_ranks()
    job.plan(22, starting(0), crashed(1, 2, failed("first")))
    assignments = get_assignments(job.plan(23, idle(0, 3), idle(1, 3))).values()
    assert [(a.joins_survivors, a.membership and a.membership.rejects_snapshots_since) for a in assignments] == [
        (False, 0)
    ] * 2
    job.plan(24, training(0, 3, step=26, restore=FROM_MEMORY), training(1, 3))
    assert (job.recovery.method, job.recovery.lost_steps, job.status.attempts) == ("Memory", 0, 1)
    assert re.fullmatch("Memory: .*first", job.recovery.fallback or "")


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE])
def test_checkpoint_follows_two_attempts(kind: FailureClass) -> None:
    job = restart_ranks()
    job.plan(22, starting(0, restore=FROM_MEMORY), crashed(1, 2, failed("first", kind)))
    job.plan(23, starting(0, 3, restore=FROM_MEMORY), crashed(1, 3, failed("second", kind)))
    assignments = get_assignments(job.plan(24, idle(0, 4), idle(1, 4))).values()
    assert [a.membership and a.membership.rejects_snapshots_since for a in assignments] == [1, 1]
    job.plan(25, training(0, 4, step=26, restore=Restore(step=20, source="volume")), training(1, 4))
    assert (job.recovery.method, job.recovery.lost_steps, job.status.attempts) == ("Checkpoint", 5, 1)
    assert re.fullmatch("Memory: .*first; Memory: .*second", job.recovery.fallback or "")


def test_fallback_after_timeout() -> None:
    job = restart_ranks()
    job.plan(160, starting(0), starting(1))
    assert job.status.incarnation == 2
    job.plan(161, starting(0), starting(1))
    assert (job.status.incarnation, job.status.attempts) == (3, 1)
    assert (job.recovery.fallback or "").startswith("Memory: the state was not restored within 140 s")


@pytest.mark.parametrize(
    ("restore", "method"),
    [
        (Restore(step=25, source="volume", survivor_incarnation=1), "SurvivorCheckpoint"),
        (Restore(step=20, source="volume"), "Checkpoint"),
    ],
)
def test_empty_memory_is_reported(restore: Restore, method: str) -> None:
    job = restart_ranks()
    job.plan(22, training(0, 2, step=26, restore=restore), training(1, 2))
    assert job.recovery.method == method
    assert (job.recovery.fallback or "").startswith("Memory: ")


def test_earlier_call_does_not_complete_recovery() -> None:
    """No checkpoint of the interrupted call exists, so only the ranks know that it is a later one."""
    job = restart_ranks()
    passing = starting(0, step=41, restore=Restore(step=40, source="volume", call=1, is_earlier_call=True))
    job.plan(22, passing, starting(1))
    assert (job.recovery.source, job.recovery.recover_seconds) == (None, None)
    job.plan(23, training(0, 2, step=26, restore=replace(FROM_MEMORY, call=2)), training(1, 2))
    assert (job.recovery.method, job.recovery.restored_step, job.recovery.fallback) == ("Memory", 25, None)


@MODELS
def test_resize_continues_from_survivors(attached: Instrumentation, has_survivors: bool) -> None:
    job, pod = CommandJob(min_workers=1), training(0, 1, attached, step=25)
    job.plan(10, pod, dead(1))
    (assignment,) = get_assignments(job.plan(10, pod)).values()
    assert (job.status.members, assignment.joins_survivors) == ((0,), has_survivors)


def plan_without_volume(attached: Instrumentation, *pods: Pod, **fields: Any) -> Plan:
    job = make_job(workers=2, runs_task=False, status=running(members=(0, 1), instrumentation=attached))
    return run_plan(job, training(0, 1, attached, step=25), *pods, steps_per_second=1.0, **fields)


@MODELS
def test_evicted_worker_trains_while_replacement_starts(attached: Instrumentation, has_survivors: bool) -> None:
    pod = training(1, 1, attached, holds_sigterm=True)
    evicted = replace(pod, deleting=True, disrupted="evicted", grace_seconds=30)
    assignment = get_assignments(plan_without_volume(attached, evicted))["uid-1"]
    assert (assignment.handover_seconds > 0, assignment.stop is None) == (has_survivors, has_survivors)


@MODELS
def test_worker_leaves_unhealthy_node_without_volume(attached: Instrumentation, has_survivors: bool) -> None:
    pod, nodes = replace(training(1, 1, attached), node="bad"), {"bad": "the condition GPUMissing"}
    assert created_indices(plan_without_volume(attached, pod, unhealthy_nodes=nodes)) == [2] * has_survivors
    actions = plan_without_volume(attached, pod, idle(2), unhealthy_nodes=nodes).actions
    assert (DeletePod(pod.name, pod.uid) in actions) == has_survivors


def test_worker_stays_until_all_ranks_have_state() -> None:
    pod = replace(training(1, surviving_ranks=0), node="bad")
    decision = plan_without_volume(REPLICATED, pod, idle(2), unhealthy_nodes={"bad": "the condition GPUMissing"})
    assert DeletePod(pod.name, pod.uid) not in decision.actions


def test_restart_waits_for_pod_that_the_kubelet_stops() -> None:
    job = CommandJob()
    job.plan(10, training(0), training(1))
    stopped = replace(failed("rank 1 was asked to stop", FailureClass.NETWORK, rank=0), seconds_ago=5.0)
    survivor = training(0, state=AgentState.FAILED, failure=stopped)
    assert job.plan(20, survivor, training(1, terminating=True)).status.incarnation == 1


@pytest.mark.parametrize("has_storage", [True, False])
def test_oom_kill_clears_memory_only_with_storage(has_storage: bool) -> None:
    job, survivor = CommandJob(is_remote_only=has_storage), training(0, step=25)
    job.plan(10, survivor, training(1))
    oom_killed = crashed(1, failure=failed("killed for lack of memory", FailureClass.OOM, 137, rank=1))
    job.plan(20, survivor, oom_killed)
    assignments = get_assignments(job.plan(40, survivor, oom_killed)).values()
    assert [a.membership and a.membership.was_oom_killed for a in assignments] == [has_storage] * 2


@pytest.mark.parametrize("has_storage", [True, False])
def test_eviction_before_first_step_stops_others_only_with_storage(has_storage: bool) -> None:
    job = make_job(workers=2, is_remote_only=has_storage, status=running(2, instrumentation=REPLICATED))
    evicted = replace(starting(1, terminating=True), deleting=True)
    assignments = get_assignments(run_plan(job, starting(0, restore=FROM_MEMORY), evicted))
    assert [a.stop_ranks for a in assignments.values()] == [True] * has_storage


def test_shrink_without_storage_waits_for_first_step() -> None:
    job = make_job(workers=1, min_workers=1, status=running(2, members=(0, 1), instrumentation=REPLICATED))
    assert run_plan(job, starting(0, restore=FROM_MEMORY), starting(1)).status.incarnation == 2
    status = run_plan(job, training(0, 2, step=26), training(1, 2)).status
    assert (status.members, status.joins_survivors) == ((0,), True)


def test_resize_after_oom_kill_saves_together() -> None:
    job = CommandJob(min_workers=1, is_remote_only=True)
    job.plan(10, training(0, step=25), crashed(1, failure=failed("killed for lack of memory", FailureClass.OOM)))
    pods = training(0, 2, step=26, restore=FROM_MEMORY), training(1, 2)
    job.plan(100, *pods)
    job.job = replace(job.job, spec=replace(job.job.spec, workers=1))
    job.plan(101, *pods)
    assert (job.status.members, job.status.joins_survivors) == ((0,), False)


def test_fully_sharded_resize_does_not_use_memory() -> None:
    job = CommandJob(min_workers=1, resize_needs_checkpoint=True)
    job.plan(10, training(0, step=25), dead(1))
    assert (job.status.members, job.status.joins_survivors) == ((0,), False)
