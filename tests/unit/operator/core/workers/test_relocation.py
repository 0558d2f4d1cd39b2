"""Tests how workers leave a node after a hardware fault, or because of its conditions and taints."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, SnapshotReport
from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import ClaimSpec, NodeProblem, ObservedJob, Pod
from disttrain_operator.core.workers import relocation
from support.snapshots import (
    REPLICATED_TASK,
    CommandJob,
    active,
    crashed,
    created_indices,
    failed,
    get_assignments,
    idle,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    warning,
)

SINGLE_NODE_CLAIM = ClaimSpec(name="data", access_modes=("ReadWriteOnce",))
MEMBERS = [
    make_pod(i, make_report(step=5, instrumentation=REPLICATED_TASK), node=node)
    for i, node in enumerate(["good", "bad"])
]
IMPORTING = make_pod(2, make_report(0, AgentState.IDLE, is_importing=True))
EVICTED = make_pod(
    1,
    make_report(step=5, instrumentation=REPLICATED_TASK, holds_sigterm=True),
    deleting=True,
    disrupted="evicted",
    grace_seconds=30,
)


def report_fault(job: CommandJob, step: int) -> Plan:
    number = job.status.incarnation
    fault = replace(failed(kind=FailureClass.HARDWARE, rank=1, ago=1.0), step=step)
    return job.plan(
        1000 * number, active(0, number, step), crashed(1, number, fault, uid=f"faulty-{number}", node="bad")
    )


def test_hardware_fault_replaces_pod_without_charge() -> None:
    job = CommandJob(max_failures=0)
    report_fault(job, 5)
    request = job.status.replacement
    assert (request.pods, request.excluded_nodes, job.status.attempts) == (("faulty-1",), ("bad",), 0)


@pytest.mark.parametrize(("steps", "has_failed"), [((5, 5, 5, 0), True), ((5, 6, 7, 8, 9), False)])
def test_recurring_hardware_fault_is_charged(steps: tuple[int, ...], has_failed: bool) -> None:
    job = CommandJob(max_failures=0, runs_task=True)
    for step in steps:
        assert job.status.state != "Failed"
        report_fault(job, step)
    assert (job.status.state == "Failed") == has_failed


@pytest.mark.parametrize(("other", "blamed"), [(FailureClass.NETWORK, 0), (FailureClass.SIGNAL, 1)])
def test_device_error_is_blamed_unless_peer_died(other: FailureClass, blamed: int) -> None:
    job = CommandJob()
    job.plan(
        9,
        crashed(0, 1, failed(kind=FailureClass.DEVICE, ago=blamed)),
        crashed(1, 1, failed(kind=other, rank=1, ago=0.5)),
    )
    assert job.recovery.rank == blamed


def plan_move(*pods: Pod, **spec: Any) -> Plan:
    attached = REPLICATED_TASK if spec.get("runs_task", True) else None
    job = make_job(workers=2, status=running(members=(0, 1), instrumentation=attached), **spec)
    return run_plan(job, *pods, unhealthy_nodes={"bad": NodeProblem("the condition GPUMissing")})


@pytest.mark.parametrize(
    ("target", "deleted"),
    [
        (make_pod(2, node=None, excluded_nodes=("bad",)), []),
        (make_pod(2, node=None, excluded_nodes=("bad", "repaired")), ["mnist-2"]),
        (idle(2, node="bad"), ["mnist-2"]),
        (IMPORTING, []),
        (idle(2, node="good"), ["mnist-1"]),
    ],
)
def test_worker_leaves_only_for_ready_pod_on_healthy_node(target: Pod, deleted: list[str]) -> None:
    assert [a.name for a in plan_move(*MEMBERS, target).actions if isinstance(a, DeletePod)] == deleted


@pytest.mark.parametrize("step", [5, None])
def test_plain_script_with_checkpoint_volume_moves(step: int | None) -> None:
    spec = {"runs_task": False, "claim": ClaimSpec(name="data", access_modes=("ReadWriteMany",))}
    good, bad = (make_pod(i, make_report(step=step), node=node) for i, node in enumerate(["good", "bad"]))
    assert created_indices(plan_move(good, bad, **spec)) == [2]
    assert DeletePod(bad.name, bad.uid) in plan_move(good, bad, idle(2), **spec).actions
    status = plan_move(good, idle(2), **spec).status
    assert (status.members, status.attempts) == ((0, 2), 0)


def test_target_replaces_worker_that_is_already_gone() -> None:
    assert plan_move(MEMBERS[0], idle(2)).status.members == (0, 2)


@pytest.mark.parametrize("spec", [{"claim": SINGLE_NODE_CLAIM}, {"runs_task": False}])
def test_worker_stays_if_move_would_harm_job(spec: dict[str, Any]) -> None:
    decision = plan_move(*MEMBERS, **spec)
    assert not decision.actions
    assert "The worker stays" in warning(decision, WarningType.NODE).message


def plan_eviction(*pods: Pod, save: float = 1, spec: dict[str, Any] | None = None, **fields: Any) -> Plan:
    checkpoint = Checkpoint(step=4, digest="d", path="p", incarnation=1, time="", seconds=save)
    status = running(members=(0, 1), checkpoint=checkpoint, instrumentation=REPLICATED_TASK)
    job = make_job(workers=2, status=status, **spec or {})
    return run_plan(job, *pods, **{"steps_per_second": 1.0, **fields})


@pytest.mark.parametrize("target", [[], [make_pod(2, node=None)], [IMPORTING]])
def test_evicted_worker_trains_while_replacement_starts(target: list[Pod]) -> None:
    decision = plan_eviction(MEMBERS[0], EVICTED, *target)
    assert get_assignments(decision)["uid-1"].handover_seconds == 21
    assert created_indices(decision) == ([] if target else [2])


@pytest.mark.parametrize(
    ("pods", "fields"),
    [
        ([EVICTED, idle(2)], {}),
        ([EVICTED, make_pod(2, node=None, waiting=("Unschedulable", ""))], {}),
        ([EVICTED], {"pod_create_error": "exceeded quota"}),
        ([EVICTED], {"save": 12}),
        ([EVICTED], {"steps_per_second": 0.05}),
        ([EVICTED], {"spec": {"claim": SINGLE_NODE_CLAIM}}),
        ([EVICTED, IMPORTING], {"spec": {"suspend": True}}),
        ([replace(EVICTED, grace_seconds=5)], {}),
        ([replace(EVICTED, deleting_seconds=22)], {}),
        ([replace(EVICTED, disrupted=None)], {}),
    ],
)
def test_evicted_worker_stops(pods: list[Pod], fields: dict[str, Any]) -> None:
    assert get_assignments(plan_eviction(MEMBERS[0], *pods, **fields))["uid-1"].stop


def test_worker_without_snapshots_stops_if_its_save_is_not_measured() -> None:
    job = make_job(workers=2, status=running(members=(0, 1)), claim=ClaimSpec(name="data"))
    evicted = make_pod(1, make_report(step=5, holds_sigterm=True), deleting=True, disrupted="evicted", grace_seconds=30)
    decision = run_plan(job, make_pod(0, make_report(step=5)), evicted, steps_per_second=1.0)
    assert get_assignments(decision)["uid-1"].stop


def test_preemption_of_all_pods_stops_them() -> None:
    decision = plan_eviction(replace(EVICTED, index=0, uid="uid-0"), EVICTED)
    assert [bool(assignment.stop) for assignment in get_assignments(decision).values()] == [True, True]
    assert not created_indices(decision)


@pytest.mark.parametrize(("node", "members"), [("good", (0, 2)), (None, (0, 1))])
def test_late_replacement_is_kept_if_it_has_a_node(node: str | None, members: tuple[int, ...]) -> None:
    assert plan_eviction(MEMBERS[0], make_pod(2, node=node)).status.members == members


@pytest.mark.parametrize(
    ("interval", "is_long"),
    [
        ({}, False),
        ({"every_steps": 1}, True),
        ({"every_steps": 500}, False),
        ({"every_seconds": 20}, True),
        ({"every_seconds": 300}, False),
    ],
)
def test_long_handover_needs_frequent_snapshots(interval: dict[str, int], is_long: bool) -> None:
    newest = SnapshotReport(step=4, pause_seconds=0.01, bytes=1, **interval) if interval else None
    status = running(members=(0, 1), instrumentation=REPLICATED_TASK, snapshot=newest)
    observed = ObservedJob(job=make_job(workers=2, status=status, grace_seconds=120), steps_per_second=1.0)
    seconds = relocation.compute_handover_seconds(observed, status, replace(EVICTED, grace_seconds=120))
    assert seconds == (83 if is_long else 16)


@pytest.mark.parametrize(("transfer_seconds", "seconds"), [(2, 7), (10, 0)])
def test_handover_leaves_time_for_the_transfer(transfer_seconds: float, seconds: int) -> None:
    newest = SnapshotReport(step=4, pause_seconds=1, transfer_seconds=transfer_seconds, bytes=1, every_seconds=300)
    status = running(members=(0, 1), instrumentation=REPLICATED_TASK, snapshot=newest)
    observed = ObservedJob(job=make_job(workers=2, status=status), steps_per_second=1.0)
    assert relocation.compute_handover_seconds(observed, status, EVICTED) == seconds
