"""Tests how `status.replacement` is carried out."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, TransferAction, TransferResult, TransferState
from disttrain_contract.failures import FailureClass
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import CreatePod, DeletePod, Plan
from disttrain_operator.core.model import ClaimSpec, Pod, Recovery, Replacement, SnapshotUse, Status
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import (
    NOW,
    REPLICATED_TASK,
    CommandJob,
    active,
    created_indices,
    dead,
    failed,
    get_assignments,
    later,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    with_snapshot,
)

VOLUME = ClaimSpec(name="data")
RECOVERY = Recovery(incarnation=1, cause="OSError", failure_class=FailureClass.CODE, failed_at=NOW)
REQUEST = Replacement(pods=("uid-1",), failure_class=FailureClass.CODE, reason="the error returned", requested_at=NOW)
BOTH = replace(REQUEST, pods=("uid-0", "uid-1"))
LEAVE = replace(REQUEST, excluded_nodes=("node-1",))
FULL = {"pod_create_error": "exceeded quota"}


def result(index: int, state: TransferState = TransferState.COMPLETE) -> TransferResult:
    return TransferResult(key=f"2/uid-{index}", state=state)


def old(index: int, **fields: Any) -> Pod:
    report = make_report(2, AgentState.IDLE, **{"has_snapshot": True, "snapshot_port": 4000 + index, **fields})
    return make_pod(index, report, node=f"node-{index}")


def new(index: int, node: str = "other", **fields: Any) -> Pod:
    return make_pod(index, make_report(2, AgentState.IDLE, **fields), node=node, incarnation=2)


def pending(index: int, **fields: Any) -> Pod:
    return make_pod(index, **{"node": None, "ip": None, "waiting": ("Unschedulable", "no GPU"), **fields})


def list_transfers(decision: Plan) -> dict[str, tuple[TransferAction, int]]:
    assignments = get_assignments(decision)
    assert not any(assignment.membership or assignment.planned for assignment in assignments.values())
    return {uid: (a.transfer.action, a.transfer.port) for uid, a in assignments.items() if a.transfer}


def list_deleted(decision: Plan) -> list[str]:
    return [action.uid for action in decision.actions if isinstance(action, DeletePod)]


class ReplacingJob:
    """A job whose second incarnation waits for a replacement. The operator restarts after each plan."""

    def __init__(self, request: Replacement = REQUEST, workers: int = 2, **spec: Any) -> None:
        self.job = make_job(workers=workers, status=starting(2, members=tuple(range(workers)), first_run=NOW), **spec)
        self.update(replacement=request, last_recovery=RECOVERY)
        self.update(instrumentation=REPLICATED_TASK, snapshot_use=SnapshotUse.EXPECTED)

    @property
    def status(self) -> Status:
        return self.job.status

    def update(self, **fields: Any) -> None:
        self.job = replace(self.job, status=replace(self.status, **fields))

    def plan(self, seconds: float, *pods: Pod, **fields: Any) -> Plan:
        decision = run_plan(self.job, *pods, now=later(seconds), **fields)
        assert not decision.actions or decision.status.replacement == self.status.replacement or self.job.spec.suspend
        self.job = replace(self.job, status=from_wire(to_wire(decision.status)))
        return decision


def test_successors_copy_all_snapshots_before_old_pods_are_deleted() -> None:
    job = ReplacingJob(BOTH)
    created = [a for a in job.plan(0, old(0), old(1)).actions if isinstance(a, CreatePod)]
    assert [(a.index, a.preferred, a.excluded) for a in created] == [(2, "node-0", ()), (3, "node-1", ())]
    decision = job.plan(5, old(0), old(1), new(2, "node-1", transfer=result(1)), new(3, "node-0"))
    assert [port for _, (_, port) in sorted(list_transfers(decision).items())] == [0, 0, 4001, 4000]
    assert not list_deleted(decision)
    pods = old(0), old(1), new(2, "node-1", transfer=result(1)), new(3, "node-0", transfer=result(0))
    assert "pod mnist-3 (node node-0) takes the place of mnist-0 (node node-0)" in job.plan(6, *pods).reason
    assert (job.status.members, job.status.replacement) == ((3, 2), None)
    decision = job.plan(6, *pods)
    assert list_deleted(decision) == ["uid-0", "uid-1"]
    assert get_assignments(decision)["uid-3"].membership.source is StateSource.MEMORY


def test_successor_may_not_use_excluded_node() -> None:
    job = ReplacingJob(LEAVE)
    assert CreatePod(2, 2, excluded=("node-1",)) in job.plan(0, old(0), old(1)).actions
    assert not list_deleted(job.plan(1, old(0), old(1), pending(2, excluded_nodes=("node-1",))))


@pytest.mark.parametrize(("request_", "is_used_at_once"), [(LEAVE, True), (REQUEST, False)])
def test_standby_becomes_successor(request_: Replacement, is_used_at_once: bool) -> None:
    job = ReplacingJob(request_, standby=1)
    pods = old(0), old(1), replace(new(2), incarnation=1), pending(3)
    assert ("uid-2" in list_transfers(job.plan(1, *pods))) == is_used_at_once
    assert "uid-2" in list_transfers(job.plan(30, *pods))


@pytest.mark.parametrize(
    ("target", "fields", "seconds"),
    [
        ([], FULL, 30),
        ([pending(2)], {}, 30),
        ([pending(2)], {"scale_ups": {"uid-2": later(10)}}, 910),
        ([pending(2, node="other", waiting=("FailedMount", ""))], {}, 120),
        ([pending(2, node="other", waiting=None)], {}, 600),
    ],
)
def test_working_pod_is_kept_without_room(target: list[Pod], fields: dict[str, Any], seconds: int) -> None:
    job = ReplacingJob(replace(LEAVE, is_working=True))
    assert job.plan(seconds - 1, old(0), old(1), *target, **fields).requeue_at == later(seconds)
    job.plan(seconds, old(0), old(1), *target, **fields)
    assert job.status.last_recovery.obstacle and not job.status.replacement
    decision = job.plan(seconds, old(0), old(1), *target)
    assert get_assignments(decision)["uid-1"].membership and list_deleted(decision) == [pod.uid for pod in target]


def test_wait_for_room_begins_after_back_off() -> None:
    job = ReplacingJob()
    job.update(restart_after=later(100))
    assert job.plan(99, old(0), old(1)).requeue_at == later(100)
    assert job.plan(101, old(0), old(1), **FULL).requeue_at == later(130)


def test_pod_with_buddy_is_recreated_at_once_under_kueue() -> None:
    job = ReplacingJob(queue="team")
    job.plan(0, old(0), old(1))
    assert (job.status.members, job.status.replacing) == ((0, 1), ("uid-1",))
    assert job.status.snapshot_use is SnapshotUse.EXPECTED


@pytest.mark.parametrize("state", [TransferState.COMPLETE, TransferState.FAILED])
def test_only_copy_is_stored_before_pod_is_recreated(state: TransferState) -> None:
    job = ReplacingJob(BOTH, workers=1, claim=VOLUME)
    assert list_transfers(job.plan(30, old(0), **FULL)) == {"uid-0": (TransferAction.STORE, 0)}
    job.plan(31, old(0, transfer=result(0, state)), **FULL)
    expected = (("uid-0",), None) if state is TransferState.COMPLETE else ((), SnapshotUse.EXPECTED)
    assert (job.status.replacing, job.status.snapshot_use, job.status.replacement) == (*expected, None)


def test_only_copy_is_kept_if_storing_it_never_ends() -> None:
    job = ReplacingJob(BOTH, workers=1, claim=VOLUME)
    job.plan(2700, old(0, transfer=result(0, TransferState.RUNNING)), **FULL)
    assert job.status.last_recovery.obstacle and not job.status.replacing


@pytest.mark.parametrize("was_kept", [False, True])
def test_only_copy_is_kept_once(was_kept: bool) -> None:
    job = ReplacingJob(BOTH)
    job.update(earlier_recoveries=(replace(RECOVERY, obstacle="no room" if was_kept else None),))
    job.plan(30, old(0), old(1), **FULL)
    assert (bool(job.status.replacing), job.status.last_recovery.obstacle is None) == (was_kept, was_kept)


def test_pod_that_has_the_copy_of_a_lost_pod_is_kept() -> None:
    job = ReplacingJob(workers=3)
    job.plan(30, new(0), old(1), old(2), **FULL)
    assert job.status.last_recovery.obstacle


def test_only_copy_is_kept_if_new_pods_have_another_version() -> None:
    job = ReplacingJob()
    job.plan(5, old(0), old(1), new(2, runtime_digest="newer"))
    assert job.status.last_recovery.obstacle and not job.status.replacing


def test_failed_copy_falls_back_on_volume() -> None:
    job = ReplacingJob(BOTH, workers=1, claim=VOLUME)
    successor = new(1, transfer=result(0, TransferState.FAILED))
    assert list_transfers(job.plan(9, old(0), successor))["uid-0"] == (TransferAction.STORE, 0)
    job.plan(10, old(0, transfer=result(0)), successor)
    assert job.status.members == (1,)


@pytest.mark.parametrize(("port", "seconds"), [(None, 30), (4001, 2700)])
def test_unanswered_transfer_falls_back_on_buddy(port: int | None, seconds: int) -> None:
    job = ReplacingJob()
    pods = old(0), old(1, snapshot_port=port), new(2)
    assert job.plan(1, *pods).requeue_at == later(seconds)
    assert job.plan(seconds, *pods).status.members == (0, 2)


def test_rejected_snapshot_is_not_copied() -> None:
    job = ReplacingJob(BOTH, workers=1)
    job.update(snapshot_use=SnapshotUse.REJECTED)
    job.plan(1, old(0), new(1))
    assert (job.status.members, job.status.snapshot_use) == ((1,), SnapshotUse.REJECTED)


def test_restarted_operator_waits_for_old_agent() -> None:
    job = ReplacingJob(BOTH, workers=1)
    assert job.plan(500, make_pod(0, running_seconds=11.0), new(1)).status.members == (0,)


@pytest.mark.parametrize("spec", [{}, {"queue": "team", "standby": 1}])
def test_room_for_one_pod_replaces_two(spec: dict[str, Any]) -> None:
    job = ReplacingJob(BOTH, **spec)
    job.plan(30, old(0), old(1), new(2, transfer=result(0)), **FULL)
    assert (job.status.members, job.status.replacement.pods) == ((2, 1), ("uid-1",))
    first = new(2, has_snapshot=True)
    assert list_deleted(job.plan(30, old(0), old(1), first)) == ["uid-0"]
    assert created_indices(job.plan(35, old(1), first)) == [0]
    job.plan(40, old(1), first, replace(new(0, transfer=result(1)), uid="second"))
    assert (job.status.members, job.status.replacement) == ((2, 0), None)


def test_pods_of_single_node_volume_leave_together() -> None:
    job = ReplacingJob(LEAVE, claim=ClaimSpec(name="data", access_modes=("ReadWriteOnce",)))
    assert not created_indices(job.plan(0, old(0), old(1)))
    job.plan(1, old(0, transfer=result(0)), old(1, transfer=result(1)))
    assert job.status.replacing == ("uid-0", "uid-1")
    assert created_indices(job.plan(2, replace(old(0), deleting=True))) == []
    assert created_indices(job.plan(3)) == [0, 1]


def test_request_ends_when_its_pod_dies() -> None:
    job = ReplacingJob()
    for _ in range(2):
        job.plan(1, old(0), dead(1, lost="evicted"), new(2))
    assert (job.status.members, job.status.replacement) == ((0, 2), None)


def test_request_outlasts_loss_of_another_pod() -> None:
    job = ReplacingJob()
    job.plan(1, dead(0, lost="evicted"), old(1))
    assert job.status.replacement.pods == ("uid-1",)


def test_suspension_ends_request() -> None:
    assert ReplacingJob(suspend=True).plan(1, old(0), old(1)).status.replacement is None


def test_unused_copy_is_dropped() -> None:
    job = ReplacingJob(standby=1)
    job.update(replacement=None)
    assert get_assignments(job.plan(1, old(0), old(1), new(2, transfer=result(1))))["uid-2"].transfer is None


def test_both_pods_of_node_with_hung_mount_are_replaced() -> None:
    job = CommandJob(workers=3)
    reports = [make_report(step=9, is_volume_hanging=index > 0) for index in range(3)]
    pods = [with_snapshot(make_pod(i, report, node="hung" if i else "good")) for i, report in enumerate(reports)]
    job.plan(10, *pods)
    job.plan(130, *pods)
    assert (job.status.replacement.pods, job.recovery.failure_class) == (("uid-1", "uid-2"), FailureClass.STORAGE)
    assert [a.avoid for a in job.plan(131, *pods).actions if isinstance(a, CreatePod)] == [("hung",)] * 2
    assert (job.status.recoveries, job.status.node_failures) == (1, ())


def test_dead_mounts_without_room_or_volume_do_not_fail_job() -> None:
    job = CommandJob(queue="team")
    error = failed("OSError: [Errno 107]", FailureClass.STORAGE, ago=5.0)
    for number in (1, 2, 3):
        assert not job.status.replacing
        report = make_report(number, AgentState.FAILED, failure=replace(error, step=9))
        pods = [with_snapshot(make_pod(index, report, node=f"node-{index}")) for index in range(2)]
        job.plan(20 * number, *pods)
        job.plan(20 * number + 15, *pods)
    assert job.status.replacing == ("uid-0", "uid-1")


def test_straggler_trains_until_successor_is_ready() -> None:
    request = replace(LEAVE, failure_class=FailureClass.STRAGGLER, is_working=True, rank=1)
    job = make_job(workers=2, status=running(members=(0, 1), instrumentation=REPLICATED_TASK, replacement=request))
    pods = [with_snapshot(active(index, step=5, node=f"node-{index}")) for index in range(2)]
    decision = run_plan(job, *pods)
    assert (decision.actions, decision.status.warnings) == ((CreatePod(2, 1, excluded=("node-1",)),), ())
    assert not run_plan(job, *pods, pending(2, excluded_nodes=("node-1",)), now=later(9000)).actions
    assert list_deleted(run_plan(job, *pods, make_pod(2, make_report(0, AgentState.IDLE), node="other"))) == ["uid-1"]
