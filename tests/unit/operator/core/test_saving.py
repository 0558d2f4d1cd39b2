"""What the job says of its checkpoints: whether they can be written, and what a stop has cost."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.messages import CheckpointProblem, Report, Restore
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Claim, ClaimSpec, Status
from support.snapshots import a_checkpoint, a_report, condition, make_job, make_pod, run_plan, running

FULL = CheckpointProblem(step=9, reason="DiskFull", message="No space left on device")


def one_pass(status: Status, report: Report, *, suspend: bool = False) -> Plan:
    """Of a job with one worker and a volume."""
    job = make_job(workers=1, status=status, claim=ClaimSpec(name="data"), suspend=suspend)
    return run_plan(job, make_pod(0, report), claim=Claim(name="data"))


def test_after_a_recovery_only_a_newer_checkpoint_says_that_the_disk_has_room_again() -> None:
    full = one_pass(running(), a_report(step=9, checkpoint=a_checkpoint(5), checkpoint_problem=FULL)).status
    quiet = one_pass(replace(full, incarnation=2), a_report(2, step=12, checkpoint=a_checkpoint(5)))
    assert condition(quiet, ConditionType.CHECKPOINTED).reason == "DiskFull" and quiet.events == ()
    saved = one_pass(quiet.status, a_report(2, step=12, checkpoint=a_checkpoint(5, incarnation=2)))
    assert condition(saved, ConditionType.CHECKPOINTED).status == "True" and [e.reason for e in saved.events] == [
        "Committed"
    ]
    assert one_pass(saved.status, a_report(2, step=13)).events == ()


def test_the_checkpoint_that_ends_the_problem_may_be_the_last_word_before_a_pause() -> None:
    full = one_pass(running(), a_report(step=9, checkpoint_problem=FULL)).status
    last = one_pass(full, a_report(step=11, checkpoint=a_checkpoint(11)), suspend=True)
    assert last.status.state == "Suspending" and condition(last, ConditionType.CHECKPOINTED).reason == "Committed"


@pytest.mark.parametrize(("began", "source", "lost"), [(0, "none", 503), (500, "volume", 3)])
def test_what_was_never_saved_is_lost_though_a_living_rank_had_held_it(began: int, source: str, lost: int) -> None:
    """It has committed nothing itself. What it had found on the volume, an earlier job's, is still there."""
    status = one_pass(running(), a_report(step=501, restore=Restore(step=began, source=source))).status
    survived = a_report(2, step=503, restore=Restore(step=501, source="survivor"))
    status = one_pass(replace(status, incarnation=2), survived).status
    assert condition(one_pass(status, survived), ConditionType.RESTORE_VERIFIED).reason == "FromSurvivor"
    over = run_plan(make_job(workers=1, status=status, claim=ClaimSpec(name="data"), suspend=True))
    assert over.status.lost_steps == lost
    assert f"suspended at step 503, {lost} steps lost: set" in condition(over, ConditionType.SUSPENDED).message


def test_an_earlier_jobs_checkpoint_that_is_damaged_by_now_saves_nothing() -> None:
    """The job began with it, and had to begin at 0 when it was restarted."""
    began = replace(running(), inherited_step=500)
    restarted = one_pass(began, a_report(step=30, restore=Restore(step=0, source="none")))
    assert restarted.status.inherited_step is None
