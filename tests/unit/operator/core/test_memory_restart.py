"""Tests the restart of all ranks from a snapshot, and the methods that follow it."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, Instrumentation, Progress, RecoveryMode, Restore, SnapshotReport
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.model import NodeProblem, Pod, SnapshotUse
from disttrain_operator.manifests.pacing import PROGRESS_INTERVAL, next_write_time
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import (
    CommandJob,
    crashed,
    created_indices,
    dead,
    failed,
    get_assignments,
    idle,
    later,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)

REPLICATED = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY)
SHARDED = replace(REPLICATED, can_resize=False)
KILLED = failed("killed by SIGKILL", FailureClass.SIGNAL, 137, rank=1)
FROM_MEMORY = Restore(step=25, source="memory", call=1)
MODELS = pytest.mark.parametrize("attached", [REPLICATED, SHARDED], ids=["replicated", "sharded"])


def training(index: int, incarnation: int = 1, attached: Instrumentation = REPLICATED, **fields: Any) -> Pod:
    defaults: dict[str, Any] = {"has_snapshot": True}
    return make_pod(index, make_report(incarnation, instrumentation=attached, **defaults | fields))


def starting(index: int, incarnation: int = 2, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, **fields))


def fail_rank_one(attached: Instrumentation = REPLICATED) -> CommandJob:
    job, peer = CommandJob(), training(0, 1, attached, step=25)
    job.plan(10, peer, training(1, 1, attached))
    job.plan(20, peer, crashed(1, failure=KILLED))
    return job


def restart_ranks() -> CommandJob:
    job = fail_rank_one()
    job.plan(21, starting(0), starting(1))
    return job


@MODELS
def test_failure_continues_from_snapshot(attached: Instrumentation) -> None:
    job = fail_rank_one(attached)
    assert job.status.snapshot_use is SnapshotUse.EXPECTED
    job.plan(21, idle(0, 2), idle(1, 2))
    job.plan(22, starting(0), starting(1))
    job.plan(23, training(0, 2, attached, step=26, restore=FROM_MEMORY), training(1, 2, attached))
    last = job.recovery
    assert (job.status.incarnation, last.method, last.fallback, last.lost_steps) == (2, "Memory", None, 0)
    assert last.recover_seconds == 3.0


def test_second_attempt_loads_the_same_memory() -> None:
    job = restart_ranks()
    job.plan(22, starting(0), crashed(1, 2, failed("first")))
    assignments = get_assignments(job.plan(23, idle(0, 3), idle(1, 3))).values()
    assert [a.membership and a.membership.source for a in assignments] == [StateSource.NEWEST] * 2
    job.plan(24, training(0, 3, step=26, restore=FROM_MEMORY), training(1, 3))
    assert (job.recovery.method, job.recovery.lost_steps, job.status.attempts) == ("Memory", 0, 1)
    assert re.fullmatch("Memory: .*first", job.recovery.fallback or "")


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE])
def test_checkpoint_follows_two_attempts(kind: FailureClass) -> None:
    job = restart_ranks()
    job.plan(22, starting(0, restore=FROM_MEMORY), crashed(1, 2, failed("first", kind)))
    job.plan(23, starting(0, 3, restore=FROM_MEMORY), crashed(1, 3, failed("second", kind)))
    assignments = get_assignments(job.plan(24, idle(0, 4), idle(1, 4))).values()
    assert [a.membership and a.membership.source for a in assignments] == [StateSource.CHECKPOINT] * 2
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


def test_empty_memory_is_reported() -> None:
    job = restart_ranks()
    job.plan(22, training(0, 2, step=26, restore=Restore(step=20, source="volume")), training(1, 2))
    assert job.recovery.method == "Checkpoint"
    assert (job.recovery.fallback or "").startswith("Memory: ")


def test_earlier_call_does_not_complete_recovery() -> None:
    """No checkpoint of the interrupted call exists, so only the ranks know that it is a later one."""
    job = restart_ranks()
    passing = starting(0, step=41, restore=Restore(step=40, source="volume", call=1, is_earlier_call=True))
    job.plan(22, passing, starting(1))
    assert (job.recovery.source, job.recovery.recover_seconds) == (None, None)
    job.plan(23, training(0, 2, step=26, restore=replace(FROM_MEMORY, call=2)), training(1, 2))
    assert (job.recovery.method, job.recovery.restored_step, job.recovery.fallback) == ("Memory", 25, None)


def plan_without_volume(attached: Instrumentation, *pods: Pod, **fields: Any) -> Plan:
    job = make_job(workers=2, runs_task=False, status=running(members=(0, 1), instrumentation=attached))
    return run_plan(job, training(0, 1, attached, step=25), *pods, steps_per_second=1.0, **fields)


@MODELS
def test_evicted_worker_trains_while_replacement_starts(attached: Instrumentation) -> None:
    pod = training(1, 1, attached, holds_sigterm=True)
    evicted = replace(pod, deleting=True, disrupted="evicted", grace_seconds=30)
    assignment = get_assignments(plan_without_volume(attached, evicted))["uid-1"]
    assert assignment.handover_seconds > 0 and assignment.stop is None


@MODELS
def test_worker_leaves_unhealthy_node_without_volume(attached: Instrumentation) -> None:
    pod, nodes = replace(training(1, 1, attached), node="bad"), {"bad": NodeProblem("the condition GPUMissing")}
    assert created_indices(plan_without_volume(attached, pod, unhealthy_nodes=nodes)) == [2]
    actions = plan_without_volume(attached, pod, idle(2), unhealthy_nodes=nodes).actions
    assert DeletePod(pod.name, pod.uid) in actions


def test_worker_stays_until_all_ranks_have_state() -> None:
    pod = replace(starting(1, 1), node="bad")
    decision = plan_without_volume(
        REPLICATED, pod, idle(2), unhealthy_nodes={"bad": NodeProblem("the condition GPUMissing")}
    )
    assert DeletePod(pod.name, pod.uid) not in decision.actions


def test_restart_waits_for_pod_that_the_kubelet_stops() -> None:
    job = CommandJob()
    job.plan(10, training(0), training(1))
    stopped = replace(failed("rank 1 was asked to stop", FailureClass.NETWORK, rank=0), seconds_ago=5.0)
    peer = training(0, state=AgentState.FAILED, failure=stopped)
    assert job.plan(20, peer, training(1, terminating=True)).status.incarnation == 1


@pytest.mark.parametrize("has_storage", [True, False])
def test_oom_kill_clears_memory_only_with_storage(has_storage: bool) -> None:
    job, peer = CommandJob(is_remote_only=has_storage), training(0, step=25)
    job.plan(10, peer, training(1))
    oom_killed = crashed(1, failure=replace(failed("no memory", FailureClass.OOM, 137, rank=1), is_oom_kill=True))
    job.plan(20, peer, oom_killed)
    assignments = get_assignments(job.plan(40, peer, oom_killed)).values()
    assert [a.membership and a.membership.was_oom_killed for a in assignments] == [has_storage] * 2


def test_shrink_without_storage_waits_for_first_step() -> None:
    job = make_job(workers=1, min_workers=1, status=running(2, members=(0, 1), instrumentation=REPLICATED))
    assert run_plan(job, starting(0, restore=FROM_MEMORY), starting(1)).status.incarnation == 2
    status = run_plan(job, training(0, 2, step=26), training(1, 2)).status
    assert (status.members, status.snapshot_use) == ((0,), SnapshotUse.EXPECTED)


def test_resize_after_oom_kill_saves_together() -> None:
    job = CommandJob(min_workers=1, is_remote_only=True)
    job.plan(
        10, training(0, step=25), crashed(1, failure=replace(failed("no memory", FailureClass.OOM), is_oom_kill=True))
    )
    pods = training(0, 2, step=26, restore=FROM_MEMORY), training(1, 2)
    job.plan(100, *pods)
    job.job = replace(job.job, spec=replace(job.job.spec, workers=1))
    job.plan(101, *pods)
    assert (job.status.members, job.status.snapshot_use) == ((0,), None)


def test_fully_sharded_resize_does_not_use_memory() -> None:
    job = CommandJob(min_workers=1, resize_needs_checkpoint=True)
    job.plan(10, training(0, step=25), dead(1))
    assert (job.status.members, job.status.snapshot_use) == ((0,), None)


def fail_all_ranks(job: CommandJob, error: Failure, **fields: Any) -> SnapshotUse | None:
    """Fail the current incarnation in pods that keep their snapshot, and return what the next one does with it."""
    number = job.status.incarnation
    pods = (training(index, number, state=AgentState.FAILED, failure=error, **fields) for index in range(2))
    job.plan(1000 * number, *(replace(pod, uid=f"{pod.uid}-{number}", incarnation=number) for pod in pods))
    return job.status.snapshot_use


@pytest.mark.parametrize("error", [failed("refused", FailureClass.OUTAGE), KILLED], ids=["outage", "kill"])
def test_external_faults_keep_the_snapshot(error: Failure) -> None:
    job = restart_ranks()
    uses = [fail_all_ranks(job, replace(error, step=25), restore=FROM_MEMORY) for _ in range(3)]
    assert (uses, job.status.incarnation, job.recovery.fallback) == ([SnapshotUse.EXPECTED] * 3, 5, None)


def test_interrupted_recovery_keeps_the_step_of_the_failure() -> None:
    job, peer = CommandJob(), training(0, step=25)
    job.plan(10, peer, training(1))
    job.plan(20, peer, crashed(1, failure=replace(KILLED, step=27)))
    job.plan(21, starting(0), starting(1))
    job.plan(22, starting(0), replace(starting(1), lost="the node is gone"))
    assert (job.recovery.incarnation, job.recovery.step) == (2, 27)


def test_lost_pod_in_second_attempt_keeps_the_snapshot() -> None:
    job = restart_ranks()
    fail_all_ranks(job, failed("first"))
    job.plan(3000, training(0, 3, restore=FROM_MEMORY), replace(starting(1, 3), lost="the node is gone"))
    assert (job.status.incarnation, job.status.snapshot_use) == (4, SnapshotUse.EXPECTED)


@pytest.mark.parametrize(("step", "use"), [(None, SnapshotUse.EXPECTED), (25, SnapshotUse.REJECTED)])
def test_crash_counts_against_the_snapshot_once_it_is_found(step: int | None, use: SnapshotUse) -> None:
    job, crash = restart_ranks(), replace(failed("SIGSEGV", FailureClass.SIGNAL, 139), step=step)
    assert [fail_all_ranks(job, crash) for _ in range(2)] == [SnapshotUse.RETRIED, use]


def test_snapshot_that_fails_after_a_resize_is_given_up() -> None:
    job = CommandJob()
    job.plan(10, training(0, step=25), training(1))
    job.job = replace(job.job, status=replace(job.status, incarnation=2, snapshot_use=SnapshotUse.EXPECTED))
    uses = [fail_all_ranks(job, failed("cannot load", FailureClass.RECOVERY)) for _ in range(2)]
    assert (uses, job.status.attempts) == ([SnapshotUse.RETRIED, SnapshotUse.REJECTED], 0)


@pytest.mark.parametrize("restored_steps", [(20, 21), (29, 30), (30, 30)])
def test_repeated_steps_are_no_progress(restored_steps: tuple[int, ...]) -> None:
    job, error = CommandJob(), replace(failed("bad sample"), step=30)
    fail_all_ranks(job, error, step=30)
    for step in restored_steps:
        assert job.status.state != "Failed"
        fail_all_ranks(job, error, step=step + 1 if step < 30 else None, restore=replace(FROM_MEMORY, step=step))
    assert (job.status.state, job.events[-1].reason, job.status.attempts) == ("Failed", "ProgramError", 3)


@pytest.mark.parametrize("source", ["memory", "volume", "remote"])
def test_failure_at_a_new_step_is_progress(source: Any) -> None:
    job = restart_ranks()
    fail_all_ranks(job, replace(KILLED, step=40), step=21, restore=Restore(step=20, source=source, call=1))
    assert (job.status.without_progress, job.status.restart_after) == (1, None)


def test_recovery_ends_with_the_first_new_step() -> None:
    job, restore = restart_ranks(), replace(FROM_MEMORY, step=20)
    job.plan(22, training(0, 2, step=21, restore=restore), training(1, 2))
    job.plan(5000, training(0, 2, step=25, restore=restore), training(1, 2))
    assert (job.status.incarnation, job.recovery.recover_seconds) == (2, None)
    job.plan(5020, training(0, 2, step=26, restore=restore), training(1, 2))
    assert (job.recovery.lost_steps, job.recovery.fallback, job.recovery.recover_seconds) == (5, None, 5000)


def test_status_shows_the_snapshot() -> None:
    def report(step: int, attached: Instrumentation = REPLICATED) -> None:
        taken = SnapshotReport(step=step, every_seconds=2.5, pause_seconds=0.025, bytes=64)
        progress = Progress(step=step, snapshot=taken)
        job.plan(10, make_pod(0, replace(make_report(instrumentation=attached), progress=progress)))

    job = CommandJob(workers=1)
    report(5)
    before = job.status
    report(9)
    wire = to_wire(job.status)
    assert wire["recovery"]["snapshot"] == {"step": 9, "everySeconds": 2.5, "pauseSeconds": 0.025, "bytes": 64}
    assert from_wire(wire).snapshot == job.status.snapshot
    assert next_write_time(before, job.status, later(10), later(10)) == later(10) + PROGRESS_INTERVAL
    report(12, replace(REPLICATED, recovery=RecoveryMode.CHECKPOINT, message="snapshots are off"))
    assert job.status.snapshot is None


def test_slow_transfer_warns_of_a_drain() -> None:
    def report(seconds: float) -> list[str]:
        taken = SnapshotReport(step=5, every_seconds=800, pause_seconds=1, transfer_seconds=seconds, bytes=64)
        first = replace(make_report(instrumentation=REPLICATED), progress=Progress(step=9, snapshot=taken))
        job.plan(10, make_pod(0, first), make_pod(1, make_report(instrumentation=REPLICATED)))
        return [warning.message for warning in job.status.warnings if warning.type == "Snapshot"]

    job = CommandJob(workers=2)
    (message,) = report(40)
    assert "every 800 s" in message and "terminationGracePeriodSeconds to 120" in message
    assert report(41) == [message]
    assert report(5) == []
