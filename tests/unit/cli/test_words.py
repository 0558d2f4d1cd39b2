"""How numbers and times are said."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from tests.unit.sdk.conftest import job

from disttrain.cli.render import formatting
from disttrain.sdk.job import Job


@pytest.mark.parametrize(
    ("seconds", "said"),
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
def test_lengths_have_two_units_at_most(seconds: float, said: str) -> None:
    assert formatting.format_duration(seconds) == said


def test_ages_and_numbers() -> None:
    now = datetime(2030, 1, 1, tzinfo=UTC)
    assert formatting.format_age(now - timedelta(minutes=5), now) == "5m"
    assert formatting.format_age(None, now) == "-"
    assert [formatting.format_number(x) for x in (None, 0.123456, 1234567.0, 3.0)] == ["-", "0.1235", "1.235e+06", "3"]
    assert formatting.format_metrics({"accuracy": 0.97219, "f1": 1.0}) == "accuracy 0.9722, f1 1"
    assert [formatting.pluralize(n, "step") for n in (0, 1, 2)] == ["0 steps", "1 step", "2 steps"]


def test_goodput_counts_what_runs_now_and_leaves_out_what_was_suspended() -> None:
    """The status is written when something changes; a job that trains for days writes nothing."""
    ledger = {"current": "productive", "since": "2030-01-01T00:00:00Z", "startingSeconds": 30, "suspendedSeconds": 9999}
    seen = Job(job() | {"status": {"goodput": ledger}})
    assert formatting.format_goodput(seen, datetime(2030, 1, 1, 0, 9, 30, tzinfo=UTC)) == "95.0% of 10m productive"
    assert formatting.format_goodput(Job(job()), datetime(2030, 1, 1, tzinfo=UTC)) == ""
