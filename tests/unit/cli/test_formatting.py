"""Tests for formatting durations, numbers and goodput."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from disttrain.cli.render import formatting
from disttrain.sdk.job import Job
from disttrain_operator.core.wording import format_count
from support.api_objects import job


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (-3, "0s"),
        (0, "0s"),
        (59.9, "59s"),
        (60, "1m"),
        (133, "2m13s"),
        (620, "10m"),
        (3600, "1h"),
        (11100, "3h5m"),
        (86400, "1d"),
        (187200, "2d4h"),
    ],
)
def test_format_duration(seconds: float, expected: str) -> None:
    assert formatting.format_duration(seconds) == expected


def test_format_age_and_numbers() -> None:
    now = datetime(2030, 1, 1, tzinfo=UTC)
    assert formatting.format_age(now - timedelta(minutes=5), now) == "5m"
    assert formatting.format_age(None, now) == "-"
    assert [formatting.format_number(x) for x in (None, 0.123456, 1234567.0, 3.0)] == ["-", "0.1235", "1.235e+06", "3"]
    assert formatting.format_metrics({"accuracy": 0.97219, "f1": 1.0}) == "accuracy 0.9722, f1 1"
    assert [format_count(n, "step") for n in (0, 1, 2)] == ["0 steps", "1 step", "2 steps"]


def test_goodput_includes_current_interval_and_excludes_suspension() -> None:
    """The status is written only on changes, so the current interval can be days long."""
    ledger = {"current": "productive", "since": "2030-01-01T00:00:00Z", "startingSeconds": 30, "suspendedSeconds": 9999}
    running = Job(job() | {"status": {"goodput": ledger, "progress": {"step": 1}}})
    assert formatting.format_goodput(running, datetime(2030, 1, 1, 0, 9, 30, tzinfo=UTC)) == "95.0% of 10m productive"


def test_goodput_is_absent_without_a_step() -> None:
    failed = Job(job() | {"status": {"goodput": {"productiveSeconds": 13}}})
    assert formatting.format_goodput(failed, datetime(2030, 1, 1, tzinfo=UTC)) == ""
