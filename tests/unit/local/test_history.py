"""Tests what a local run takes over from the stopped run in its directory."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from disttrain.cli.render.formatting import format_recoveries
from disttrain.local.directory import OutputDirectory
from disttrain.local.history import add_history
from disttrain.sdk.job import Job
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Restore
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Status, TimeBucket
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import CommandJob, active, condition, crashed, done, failed, make_pod, make_report

SPEC = {"command": ["python", "train.py"], "args": ["--token", "hunter2hunter2"], "checkpoint": {"volume": {}}}


def train_through_a_failure() -> CommandJob:
    job = CommandJob(workers=1)
    job.plan(0, active(0, step=1))
    job.plan(100, active(0, step=30))
    job.plan(100, crashed(0, failure=failed("killed", FailureClass.SIGNAL, code=137)))
    for seconds, step in ((110, 31), (150, 50)):
        job.plan(seconds, make_pod(0, make_report(2, step=step, restore=Restore(step=28, source="script"))))
    return job


def resume(path: Path, earlier: Status, **spec: Any) -> dict[str, Any]:
    with closing(OutputDirectory(path)) as directory:
        directory.write_state({"spec": SPEC, "status": to_wire(earlier)}, [], [])
    return add_history({"spec": SPEC | spec}, path)


@pytest.mark.parametrize("was_killed", [False, True])
def test_resumed_run_keeps_the_failures_and_the_time(tmp_path: Path, was_killed: bool) -> None:
    first = train_through_a_failure()
    if not was_killed:
        first.job = replace(first.job, spec=replace(first.job.spec, suspend=True))
        first.plan(150)
    resumed = resume(tmp_path, first.status)
    assert format_recoveries(Job(resumed)) == "1 (last: Signal on rank 0, 10.0 s, at least 2 steps lost)"

    second = CommandJob(workers=1)
    second.job = replace(second.job, status=from_wire(resumed["status"]))
    second.plan(1000)
    second.plan(1001, active(0))
    second.plan(1010, active(0, step=51))
    outcome = condition(second.plan(1030, done(0)), ConditionType.SUCCEEDED)
    assert outcome.message.endswith("after 1 recovery") and second.status.charges == ()
    seconds = [second.count_seconds(bucket, 1030) for bucket in (TimeBucket.PRODUCTIVE, TimeBucket.SUSPENDED)]
    assert seconds == [100 + 40 + 20, 850]


@pytest.mark.parametrize(
    ("spec", "is_kept"),
    [
        ({"command": ["python", "other.py"]}, False),
        ({"command": ["python", "other.py"], "checkpoint": {"resume": "Always"}}, True),
        ({"checkpoint": {"resume": "Never"}}, False),
        ({"checkpoint": None}, False),
    ],
)
def test_only_a_run_that_continues_has_the_history(tmp_path: Path, spec: dict[str, Any], is_kept: bool) -> None:
    assert ("status" in resume(tmp_path, train_through_a_failure().status, **spec)) == is_kept


def test_finished_or_damaged_run_leaves_no_history(tmp_path: Path) -> None:
    first = train_through_a_failure()
    first.plan(160, done(0, 2))
    assert "status" not in resume(tmp_path, first.status)
    for text in ("{", "[]", '{"spec": 3, "status": 4}'):
        (tmp_path / ".disttrain/job.json").write_text(text)
        assert "status" not in add_history({"spec": SPEC}, tmp_path)
