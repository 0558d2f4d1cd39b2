"""Tests that the pods of a group have one build of the runtime."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import Instrumentation, RecoveryMode
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ClaimSpec, Pod, SnapshotUse, TorchrunFallback
from support.snapshots import CommandJob, condition, failed, get_assignments, later, make_pod, make_report

CLAIM = ClaimSpec(name="claim")
TRAINING: dict[str, Any] = {
    "state": AgentState.RUNNING,
    "step": 25,
    "instrumentation": Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY),
    "has_snapshot": True,
}
Build = tuple[str, str]
"""A digest and an image."""
OLD, NEW, REBUILT = ("a", "operator:1"), ("b", "operator:2"), ("b", "operator:1")


def pod(index: int, build: Build, created: int = 0, **report: Any) -> Pod:
    reported = make_report(runtime_digest=build[0], **{"state": AgentState.IDLE, **report})
    fields = {"uid": f"{index}@{created}", "runtime_image": build[1], "incarnation": 1 + (created > 20)}
    return make_pod(index, reported, created=later(created), **fields)


def starts_ranks(decision: Plan) -> bool:
    return any(assignment.membership for assignment in get_assignments(decision).values())


@pytest.mark.parametrize(("old", "new"), [(OLD, NEW), (OLD, REBUILT)])
def test_older_pod_saves_and_is_replaced(old: Build, new: Build) -> None:
    job = CommandJob(claim=CLAIM)
    older, replacement = pod(0, old, **TRAINING), pod(1, new, 21)
    job.plan(20, older)
    for seconds in (22, 23, 24):
        assert not starts_ranks(job.plan(seconds, older, replacement))
        assert (job.status.incarnation, job.status.replacing) == (2, ())
    assert not job.plan(25, pod(0, old, incarnation=2), replacement).actions
    assert (job.status.replacing, job.status.snapshot_use) == ((older.uid,), None)
    assert starts_ranks(job.plan(30, pod(0, new, 26), replacement))
    assert job.status.recoveries == 1


def test_replacements_end_if_nodes_have_different_images() -> None:
    job = CommandJob(claim=CLAIM)
    job.plan(20, pod(0, OLD))
    job.plan(30, pod(0, OLD), pod(1, REBUILT, 26))
    assert job.status.replacing == ("0@0",)
    decision = job.plan(40, pod(0, OLD, 31), pod(1, REBUILT, 26))
    assert (job.status.state, job.status.replacing, starts_ranks(decision)) == ("UnequalWorkers", (), False)
    assert "mnist-0 has a, mnist-1 has b" in condition(decision, ConditionType.WORKERS_READY).message


def test_same_build_under_another_name_joins() -> None:
    job = CommandJob()
    job.plan(20, pod(0, REBUILT, **TRAINING))
    assert starts_ranks(job.plan(30, pod(0, REBUILT, **TRAINING), pod(1, NEW, 21)))


def test_old_group_restarts_beside_new_standby() -> None:
    job = CommandJob(claim=CLAIM, standby=1)
    pods = pod(0, OLD, **TRAINING), pod(1, OLD, state=AgentState.FAILED, failure=failed(rank=1)), pod(2, NEW, 10)
    job.plan(20, *pods)
    assert starts_ranks(job.plan(30, *pods)) and job.status.snapshot_use is SnapshotUse.EXPECTED


def test_standby_of_the_same_build_is_preferred() -> None:
    job = CommandJob(claim=CLAIM, standby=2)
    job.plan(20, pod(0, OLD, **TRAINING), pod(2, NEW, 10), pod(3, OLD))
    assert (job.status.members, job.status.snapshot_use) == ((0, 3), SnapshotUse.EXPECTED)


def test_old_standby_is_replaced_with_the_members() -> None:
    job = CommandJob(claim=CLAIM, standby=1)
    job.plan(20, pod(0, OLD))
    job.plan(30, pod(0, OLD), pod(1, NEW, 26), pod(2, OLD))
    assert (job.status.replacing, job.status.standby_failures) == (("0@0", "2@0"), None)


VERSION_0_7 = 2
CRASHED: dict[str, Any] = {"state": AgentState.FAILED, "failure": failed(rank=1)}
GIVEN_UP = [
    ({"snapshot_use": SnapshotUse.REJECTED}, StateSource.CHECKPOINT),
    ({"torchrun_fallback": TorchrunFallback(incarnation=2, step=1, cause="bad")}, StateSource.UNPROTECTED),
]


def restart_pods_of_0_7(**status: Any) -> tuple[CommandJob, list[Pod]]:
    """Return a job without a volume whose ranks have ended after a crash, with these changes to its status."""
    job = CommandJob()
    job.plan(20, pod(0, OLD, version=VERSION_0_7, **TRAINING), pod(1, OLD, version=VERSION_0_7, **CRASHED))
    job.job = replace(job.job, status=replace(job.status, **status))
    return job, [pod(index, OLD, version=VERSION_0_7, incarnation=2, has_snapshot=True) for index in range(2)]


def test_pods_of_0_7_keep_their_snapshot_in_an_ordinary_restart() -> None:
    job, pods = restart_pods_of_0_7()
    assert starts_ranks(job.plan(30, *pods)) and job.status.replacing == ()


@pytest.mark.parametrize(("status", "source"), GIVEN_UP)
def test_pods_of_0_7_are_replaced_before_another_source(status: Any, source: StateSource) -> None:
    job, pods = restart_pods_of_0_7(**status)
    decision = job.plan(30, *pods)
    assert not decision.actions and job.status.replacing == ("0@0", "1@0")
    assert decision.events[0].reason == "VersionChanged"
    assignments = get_assignments(job.plan(40, pod(0, NEW, 31), pod(1, NEW, 31))).values()
    assert [each.membership.source for each in assignments] == [source] * 2 and job.status.recoveries == 1


def test_pods_of_0_7_that_were_created_for_an_earlier_restart_are_replaced() -> None:
    job, _ = restart_pods_of_0_7(snapshot_use=SnapshotUse.REJECTED, incarnation=3)
    job.plan(40, *(pod(index, OLD, 31, version=VERSION_0_7, incarnation=3) for index in range(2)))
    assert job.status.replacing == ("0@31", "1@31")


def test_pods_of_0_7_that_have_started_from_another_source_stay() -> None:
    job, _ = restart_pods_of_0_7(snapshot_use=SnapshotUse.REJECTED)
    job.plan(30, *(pod(index, OLD, version=VERSION_0_7, incarnation=2, **TRAINING) for index in range(2)))
    assert (job.status.state, job.status.replacing) == ("Running", ())


def test_replacements_end_if_new_pods_are_too_old_as_well() -> None:
    job, pods = restart_pods_of_0_7(snapshot_use=SnapshotUse.REJECTED)
    job.plan(30, *pods)
    decision = job.plan(40, *(pod(index, OLD, 31, version=VERSION_0_7) for index in range(2)))
    assert (job.status.state, job.status.replacing, starts_ranks(decision)) == ("UnequalWorkers", (), False)


def grow(build: Build, **spec: Any) -> tuple[CommandJob, Plan]:
    job = CommandJob(min_workers=1, **spec)
    job.job = replace(job.job, status=replace(job.status, members=(0,)))
    job.plan(10, pod(0, OLD, **TRAINING))
    return job, job.plan(100, pod(0, OLD, **TRAINING), pod(1, build, 50))


def test_group_saves_before_it_grows_by_another_build() -> None:
    job, _ = grow(NEW, claim=CLAIM)
    stop = get_assignments(job.plan(101, pod(0, OLD, **TRAINING), pod(1, NEW, 50)))["0@0"]
    assert (stop.planned, stop.membership) == (True, None)
    for seconds in (102, 103):
        job.plan(seconds, pod(0, OLD, incarnation=2), pod(1, NEW, 50))
    assert (job.status.members, job.status.replacing, job.status.recoveries) == ((0, 1), ("0@0",), 0)


@pytest.mark.parametrize(("build", "claim", "why"), [(NEW, None, "start over"), (REBUILT, CLAIM, "the same name")])
def test_blocked_growth_is_reported(build: Build, claim: ClaimSpec | None, why: str) -> None:
    job, decision = grow(build, claim=claim)
    assert job.status.incarnation == 1
    assert why in condition(decision, ConditionType.WORKERS_READY).message
