"""The planner during an orderly stop of a command job."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.model import Job, Pod
from support.snapshots import (
    active,
    crashed,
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
    with_snapshot,
)

PEER_CLOSED = failed("Connection closed by peer", FailureClass.NETWORK, ago=9.0)
EVICTED = dead(1, 143, report=make_report(1, AgentState.STOPPED, terminating=True), deleting=True)


def make_script_job(workers: int = 2, **spec: Any) -> Job:
    return make_job(workers=workers, status=running(members=tuple(range(workers))), runs_task=False, **spec)


def make_terminating_pod(index: int, **fields: Any) -> Pod:
    return make_pod(index, make_report(1, terminating=True), **fields)


def restart(job: Job, *pods: Pod, **observed: Any) -> Job:
    status = run_plan(job, *pods, **observed).status
    assert status.incarnation == job.status.incarnation + 1
    return replace(job, status=status)


def list_started(decision: Plan) -> list[str]:
    return sorted(uid for uid, assignment in get_assignments(decision).items() if assignment.membership is not None)


@pytest.mark.parametrize("deleting", [True, False], ids=["api-eviction", "kubelet-eviction"])
@pytest.mark.parametrize("peer", [active(0), crashed(0, failure=PEER_CLOSED)], ids=["running", "one-rank-failed"])
def test_terminating_pod_stops_other_pods(peer: Pod, deleting: bool) -> None:
    decision = run_plan(make_script_job(), peer, make_terminating_pod(1, deleting=deleting))
    assert {uid: (a.incarnation, a.stop_ranks) for uid, a in get_assignments(decision).items()} == {"uid-0": (1, True)}
    assert (decision.status.incarnation, decision.status.attempts) == (1, 0)


def test_ranks_take_their_last_snapshot_together() -> None:
    job, peer = make_job(workers=2, standby=1, status=running()), with_snapshot(active(0))
    assert get_assignments(run_plan(job, peer, make_terminating_pod(1, deleting=True), idle(2, 1)))["uid-0"].stop_ranks
    job = restart(job, peer, EVICTED, idle(2, 1))
    assert list_started(run_plan(job, peer, idle(2, 1))) == []
    assert list_started(run_plan(job, with_snapshot(idle(0, 1)), idle(2, 1))) == ["uid-0", "uid-2"]


def test_evicted_standby_stops_nobody() -> None:
    standby = make_pod(2, make_report(1, terminating=True), deleting=True)
    assert not get_assignments(run_plan(make_script_job(standby=1), active(0), active(1), standby))


@pytest.mark.parametrize("saver", [active(0), crashed(0, failure=PEER_CLOSED)], ids=["running", "one-rank-failed"])
@pytest.mark.parametrize("standby", [0, 1])
def test_next_incarnation_waits_for_save(saver: Pod, standby: int) -> None:
    job = restart(make_script_job(standby=standby), saver, EVICTED, *[idle(2, 1)][:standby])
    successor = idle(1 + standby, uid="new")
    waiting = run_plan(job, saver, successor)
    assert get_assignments(waiting)["uid-0"].planned and list_started(waiting) == []
    assert waiting.reason == "waiting for the ranks in mnist-0 to save and exit"
    assert list_started(run_plan(job, idle(0, 2), successor)) == ["new", "uid-0"]
    assert job.status.attempts == 0


def test_second_eviction_keeps_waiting_for_save() -> None:
    job = restart(make_script_job(3), active(0), EVICTED, active(2))
    second = dead(2, 143, report=make_report(2, AgentState.STOPPED), deleting=True)
    job = restart(job, active(0), second)
    waiting = run_plan(job, active(0), idle(1, uid="new-1"), idle(2, uid="new-2"), now=later(10))
    assert get_assignments(waiting)["uid-0"].planned and list_started(waiting) == []


def test_scale_down_waits_for_removed_pod() -> None:
    job = make_script_job(min_workers=1)
    job = restart(replace(job, spec=replace(job.spec, workers=1)), active(0), active(1))
    assert list_started(run_plan(job, idle(0, 2), make_terminating_pod(1, deleting=True))) == []
    assert list_started(run_plan(job, idle(0, 2), EVICTED)) == ["uid-0"]


@pytest.mark.parametrize("task", [False, True])
def test_resume_waits_for_old_pod(task: bool) -> None:
    """The member in pod 1 is a former standby, so the resumed group does not need its name."""
    job = make_job(workers=1, standby=1, status=running(members=(1,)), runs_task=task, suspend=True)
    old = make_terminating_pod(1, deleting=True)
    job = replace(job, status=run_plan(job, old).status, spec=replace(job.spec, suspend=False))
    job = restart(job, old)
    not_reconnected = make_pod(1, deleting=True, running_seconds=1.0)
    assert list_started(run_plan(job, idle(0), old)) == list_started(run_plan(job, idle(0), not_reconnected)) == []
    assert list_started(run_plan(job, idle(0), EVICTED)) == ["uid-0"]


@pytest.mark.parametrize(
    "lost",
    [[crashed(1)], [dead(1, 137)], [active(1, lost="node is gone")], []],
    ids=["rank-crash", "pod-crash", "node-loss", "forced-deletion"],
)
def test_failure_does_not_wait(lost: list[Pod]) -> None:
    job = restart(make_script_job(), active(0), *lost)
    decision = run_plan(job, active(0), idle(1, uid="new"))
    assert list_started(decision) == ["new", "uid-0"] and not get_assignments(decision)["uid-0"].planned
