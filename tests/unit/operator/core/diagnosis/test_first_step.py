"""Tests the report of a group that has started but makes no step."""

from __future__ import annotations

import pytest

from disttrain_contract.messages import Restore, Training
from support.snapshots import CommandJob, active, crashed, later, make_pod, make_report


@pytest.mark.parametrize("restore", [None, Restore(step=20, source="volume")])
def test_restarted_group_without_step_is_stuck(restore: Restore | None) -> None:
    job = CommandJob()
    job.plan(10, active(0, step=25), active(1))
    job.plan(20, active(0, step=25), crashed(1))
    pods = (
        make_pod(0, make_report(2, restore=restore, is_idle=restore is not None)),
        make_pod(1, make_report(2, is_idle=True)),
    )
    assert job.plan(30, *pods).requeue_at == later(170)
    assert job.plan(170, *pods).status.state == "Stuck"
    assert (job.events[-1].reason, job.events[-1].warning) == ("NoSteps", True)
    assert job.plan(180, active(0, 2, step=26), active(1, 2)).status.state == "Running"


@pytest.mark.parametrize(
    ("runs_task", "is_idle", "seconds", "state"),
    [
        (True, True, 200, "Stuck"),
        (True, False, 200, "Running"),
        (True, False, 2000, "Stuck"),
        (False, True, 2000, "Running"),
    ],
)
def test_first_start(runs_task: bool, is_idle: bool, seconds: int, state: str) -> None:
    job = CommandJob(1, runs_task=runs_task)
    assert job.plan(seconds, make_pod(0, make_report(is_idle=is_idle))).status.state == state


def test_next_training_and_missing_report_are_not_stuck() -> None:
    job = CommandJob()
    job.plan(10, active(0, step=25), active(1))
    start = Restore(step=0, source="none", training=Training(script="train.py", key="2", index=1))
    for first in (make_pod(0), make_pod(0, make_report(restore=start))):
        assert job.plan(9000, first, active(1)).status.state == "Running"
