"""The planner for commands that call launchers."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, LaunchState
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Pod
from support.snapshots import condition, get_assignments, make_job, make_pod, make_report, run_plan, running, starting

JOB = make_job(workers=2, status=running(members=(0, 1)), runs_task=False)
SECOND = {"completed": 1, "is_active": True}


def pod(index: int, state: AgentState = AgentState.RUNNING, **launch: Any) -> Pod:
    return make_pod(index, make_report(1, state, launch=LaunchState(**launch)))


@pytest.mark.parametrize(("peer", "expected"), [(SECOND, 1), ({}, 0), ({**SECOND, "must_rerun": True}, 0)])
def test_group_restarts_in_launcher_only_if_all_pods_are_in_it(peer: dict[str, Any], expected: int) -> None:
    job = make_job(workers=2, status=starting(2, members=(0, 1)), runs_task=False)
    assignments = get_assignments(run_plan(job, pod(0, **SECOND), pod(1, **peer))).values()
    assert [a.membership and a.membership.completed_launches for a in assignments] == [expected] * 2


def test_launcher_is_released_after_all_pods() -> None:
    waiting = pod(0, completed=1, is_waiting=True)
    assert not get_assignments(run_plan(JOB, waiting, pod(1, is_active=True)))
    assignments = get_assignments(run_plan(JOB, waiting, pod(1, completed=1)))
    assert {uid: assignment.finished_launches for uid, assignment in assignments.items()} == {"uid-0": 1}


def test_absent_rank_fails_only_group_of_same_launcher() -> None:
    absent = pod(0, completed=1, is_waiting=True, has_absent_rank=True)
    assert condition(run_plan(JOB, absent, pod(1, is_joining=True)), ConditionType.FAILED).reason == "LaunchError"
    assert run_plan(JOB, absent, pod(1, is_joining=True, **SECOND)).status.completion_time is None
