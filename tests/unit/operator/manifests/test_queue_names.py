"""Tests the warning about a queue that is named in the wrong place."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import GangPolicy, GangScheduler
from disttrain_operator.manifests.queue_names import describe_ignored_queue
from disttrain_operator.parsing.observe import parse_job
from support.raw_objects import make_raw_job
from support.snapshots import later, make_job, run_plan, warning

KUEUE, VOLCANO, KAI = "kueue.x-k8s.io/queue-name", "scheduling.volcano.sh/queue-name", "kai.scheduler/queue"
JOB_LABELS, JOB_ANNOTATIONS = "metadata.labels", "metadata.annotations"
POD_LABELS, POD_ANNOTATIONS = "spec.template.metadata.labels", "spec.template.metadata.annotations"


def describe(scheduler: str, key: str, place: str, **spec: Any) -> str | None:
    job = section = make_raw_job(**spec)
    for name in place.split("."):
        section = section.setdefault(name, {})
    section[key] = "research"
    return describe_ignored_queue(parse_job(job), GangPolicy(scheduler=GangScheduler(scheduler)))


@pytest.mark.parametrize(
    ("scheduler", "key", "right_places", "expected"),
    [
        ("kubernetes", KUEUE, [JOB_LABELS], "no Kueue queue. Set spec.queueName"),
        ("volcano", VOLCANO, [POD_ANNOTATIONS], f"Volcano queue default. Set {VOLCANO} in {POD_ANNOTATIONS}"),
        ("kai", KAI, [JOB_LABELS, POD_LABELS], f"KAI queue default-queue. Set {KAI} in {POD_LABELS}"),
        ("kai", VOLCANO, [], f"Set {KAI}"),
        ("volcano", "volcano.sh/queue-name", [], f"Set {VOLCANO}"),
    ],
)
def test_wrong_places_are_reported(scheduler: str, key: str, right_places: list[str], expected: str) -> None:
    for place in (JOB_LABELS, JOB_ANNOTATIONS, POD_LABELS, POD_ANNOTATIONS):
        message = describe(scheduler, key, place)
        if place in right_places:
            assert message is None
        else:
            assert message and message.startswith(f"{key} in {place} names the queue research") and expected in message


def test_queue_in_use_is_not_reported() -> None:
    assert describe("none", KUEUE, JOB_ANNOTATIONS, queueName="research") is None


def test_job_with_own_scheduling_is_not_reported() -> None:
    assert describe("volcano", KAI, POD_LABELS, template={"spec": {"schedulerName": "kai-scheduler"}}) is None


def test_warning_lasts_until_fixed_or_finished() -> None:
    job = make_job(active_deadline=timedelta(seconds=60))
    first = run_plan(job, ignored_queue="wrong place")
    assert warning(first, WarningType.QUEUE).message == "wrong place"
    assert "QueueIgnored" in [event.reason for event in first.events]
    job = replace(job, status=first.status)
    assert not run_plan(job).status.warnings
    ended = run_plan(job, ignored_queue="wrong place", now=later(100)).status
    assert ended.state == "Failed" and not ended.warnings


def test_job_of_other_controller_gets_no_warning() -> None:
    assert not run_plan(make_job(managed_by="example.com/other"), ignored_queue="wrong place").status.warnings
