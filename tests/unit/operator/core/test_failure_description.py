"""Tests that the steps, the cause and the words with which the status describes a failure are true."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, RecoveryMode, Restore
from disttrain_operator.core.model import Pod
from support.snapshots import (
    CommandJob,
    crashed,
    dead,
    failed,
    idle,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
)

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)


def training(index: int, incarnation: int = 1, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, **fields))


def lose_pod(attached: Instrumentation, restore: Restore, reached: int) -> CommandJob:
    """Return a job that has recovered from the loss of a pod, after it had last reported step 25."""
    job = CommandJob()
    job.plan(10, training(0, step=25, instrumentation=attached), training(1))
    job.plan(11, training(1))
    first = training(0, 2, step=restore.step + 1, restore=restore, instrumentation=attached)
    job.plan(15, first, training(1, 2, previous_step=reached))
    return job


@pytest.mark.parametrize(
    ("restored", "reached", "expected"),
    [(28, 28, (28, 0, False)), (24, 30, (30, 6, False)), (28, 0, (28, 0, True)), (24, 0, (25, 1, True))],
)
def test_step_of_lost_pod(restored: int, reached: int, expected: tuple[int, int, bool]) -> None:
    last = lose_pod(LOOP, Restore(step=restored, source="memory"), reached).recovery
    assert (last.step, last.lost_steps, last.step_is_lower_bound) == expected


@pytest.mark.parametrize(("reached", "text"), [(30, "loses 30 steps"), (0, "loses at least 25 steps")])
def test_loss_of_script_that_starts_over(reached: int, text: str) -> None:
    job = lose_pod(SCRIPT, Restore(step=0, source="none"), reached)
    assert any(text in event.message for event in job.events)


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_stored_snapshot_is_no_fallback(is_snapshot: bool) -> None:
    job = lose_pod(LOOP, Restore(step=24, source="volume", is_stored_snapshot=is_snapshot), 0)
    assert (job.recovery.fallback is None) == is_snapshot


@pytest.mark.parametrize(("state", "expected"), [(AgentState.FINISHED, "CodeError"), (AgentState.RUNNING, "Network")])
def test_early_exit_is_no_network_failure(state: AgentState, expected: str) -> None:
    job, closed = CommandJob(), replace(failed("Connection closed by peer", FailureClass.NETWORK), seconds_ago=2)
    job.plan(10, crashed(0, failure=closed), make_pod(1, make_report(1, state)))
    assert job.recovery.failure_class == expected
    assert ("mnist-1 exited with code 0" in job.recovery.cause) == (state is AgentState.FINISHED)


def test_restart_names_pod_once_and_counts_only_failures() -> None:
    decision = run_plan(make_job(status=running(5)), training(0, 5), training(2, 5))
    assert decision.reason == "pod mnist-1 was deleted; automatic restart 1 begins"


def test_replacement_is_no_resize_and_no_standby() -> None:
    blocked = dead(1, deleting=True, has_finalizers=True, lost="pod mnist-1 was deleted")
    decision = run_plan(make_job(status=starting(2, replacing=("uid-1",))), idle(0, 2), blocked, idle(2, 2))
    assert decision.reason == "pod mnist-3 takes the place of mnist-1"
    assert decision.status.state != "Resizing" and "Resized" not in [event.reason for event in decision.events]


def test_early_exit_blames_no_pod() -> None:
    closed = replace(failed("Connection closed by peer", FailureClass.NETWORK), seconds_ago=2, ended_rank=1)
    status = running(1)
    for incarnation in (1, 2):
        decision = run_plan(make_job(workers=1, status=status), crashed(0, incarnation, failure=closed))
        status = replace(decision.status, restart_after=None)
    assert (status.recoveries, status.replacing, status.node_failures) == (2, (), ())
