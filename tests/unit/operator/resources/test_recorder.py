"""Tests the deduplication and the rate limit of events."""

from __future__ import annotations

from datetime import timedelta

import pytest

from disttrain_operator.core.actions import Event
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.resources.recorder import Recorder, deduplicate
from disttrain_operator.timing.rate_limit import BURST, REFILL_SECONDS
from support.fakes.kube import FakeKube
from support.raw_objects import NOW, make_parsed_job

JOB = make_parsed_job()


async def test_transition_repeated_after_crash_is_one_event() -> None:
    kube = FakeKube()
    for _ in range(2):
        await Recorder(kube, "operator-0").record_transition(JOB, [Event("CodeError", "boom", True)], "17", NOW)
    assert len(kube.events) == 1 and kube.events[0]["type"] == "Warning"


async def test_same_message_in_another_transition_is_a_new_event() -> None:
    kube = FakeKube()
    for version in ("17", "18"):
        await Recorder(kube, "operator-0").record_transition(JOB, [Event("Resumed", "resumed")], version, NOW)
    assert len(kube.events) == 2


def test_duplicate_events_are_merged() -> None:
    events = [Event("Failed", "boom"), Event("Failed", "boom", True), Event("Failed", "other")]
    assert deduplicate(events) == [Event("Failed", "boom", True), Event("Failed", "other")]


async def test_warning_is_recorded_once() -> None:
    kube = FakeKube()
    recorder = Recorder(kube, "operator-0")
    for _ in range(5):
        await recorder.record_warning(JOB, "ActionRefused", "exceeded quota", NOW)
    assert len(kube.writes) == 1


async def test_rejected_event_is_only_logged(caplog: pytest.LogCaptureFixture) -> None:
    kube = FakeKube()

    def fault(*_: object) -> None:
        raise Rejected("namespace is terminating", code=403)

    kube.fault = fault
    await Recorder(kube, "operator-0").record_transition(JOB, [Event("Running", "runs")], "17", NOW)
    assert "namespace is terminating" in caplog.text


async def test_events_are_rate_limited() -> None:
    kube = FakeKube()
    recorder = Recorder(kube, "operator-0")
    for version in range(2 * BURST):
        await recorder.record_transition(JOB, [Event("Copied", "again")], str(version), NOW)
    assert len(kube.events) == BURST
    await recorder.record_transition(JOB, [Event("Copied", "later")], "x", NOW + timedelta(seconds=REFILL_SECONDS))
    assert len(kube.events) == BURST + 1
