"""Tests the `Checkpoint` warning and the count of steps that a stop loses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import Report
from disttrain_contract.messages import CheckpointProblem, Restore
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import Claim, ClaimSpec, Status
from support.snapshots import condition, make_checkpoint, make_job, make_pod, make_report, run_plan, running, warning

FULL = CheckpointProblem(step=9, reason="DiskFull", message="No space left on device")


def plan_with_report(status: Status, report: Report, *, suspend: bool = False) -> Plan:
    """Plan for a job with one worker and a claim."""
    job = make_job(workers=1, status=status, claim=ClaimSpec(name="data"), suspend=suspend)
    return run_plan(job, make_pod(0, report), claim=Claim(name="data"))


def test_only_newer_commit_clears_checkpoint_problem() -> None:
    full = plan_with_report(
        running(), make_report(step=9, checkpoint=make_checkpoint(5), checkpoint_problem=FULL)
    ).status
    quiet = plan_with_report(replace(full, incarnation=2), make_report(2, step=12, checkpoint=make_checkpoint(5)))
    assert warning(quiet, WarningType.CHECKPOINT).reason == "DiskFull" and quiet.events == ()
    saved = plan_with_report(quiet.status, make_report(2, step=12, checkpoint=make_checkpoint(5, incarnation=2)))
    assert not saved.status.warnings and [e.reason for e in saved.events] == ["Resolved"]
    assert plan_with_report(saved.status, make_report(2, step=13)).events == ()


def test_final_commit_before_suspend_clears_problem() -> None:
    full = plan_with_report(running(), make_report(step=9, checkpoint_problem=FULL)).status
    last = plan_with_report(full, make_report(step=11, checkpoint=make_checkpoint(11)), suspend=True)
    assert last.status.state == "Suspending" and not last.status.warnings


@pytest.mark.parametrize(("began", "source", "lost"), [(0, "none", 503), (500, "volume", 3)])
def test_steps_recovered_from_memory_are_lost_if_never_saved(began: int, source: str, lost: int) -> None:
    """The job has committed nothing, so only an earlier job's checkpoint counts as saved."""
    status = plan_with_report(running(), make_report(step=501, restore=Restore(step=began, source=source))).status
    survived = make_report(2, step=503, restore=Restore(step=501, source="memory"))
    status = plan_with_report(replace(status, incarnation=2), survived).status
    assert plan_with_report(status, survived).status.restore_reason == "FromMemory"
    suspended = run_plan(make_job(workers=1, status=status, claim=ClaimSpec(name="data"), suspend=True))
    assert suspended.status.lost_steps == lost
    assert f"suspended at step 503, {lost} steps lost: set" in condition(suspended, ConditionType.SUSPENDED).message


def test_fresh_start_clears_inherited_step() -> None:
    """The inherited checkpoint was damaged before a restart."""
    began = replace(running(), inherited_step=500)
    restarted = plan_with_report(began, make_report(step=30, restore=Restore(step=0, source="none")))
    assert restarted.status.inherited_step is None


@pytest.mark.parametrize(("call", "step"), [(1, 10), (2, 7)])
def test_step_does_not_trail_checkpoint_of_same_training(call: int, step: int) -> None:
    saved = replace(make_checkpoint(10), path="/checkpoints/mnist/checkpoints/call-0001/step-00000010")
    report = make_report(step=7, checkpoint=saved, restore=Restore(step=0, source="none", call=call))
    assert plan_with_report(running(), report).status.progress.step == step


def test_step_follows_last_save_of_stopped_ranks() -> None:
    status = replace(plan_with_report(running(), make_report(step=7)).status, incarnation=2)
    assert plan_with_report(status, make_report(step=7, checkpoint=make_checkpoint(10))).status.progress.step == 10
