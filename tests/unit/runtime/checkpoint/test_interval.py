"""Tests the choice of the checkpoint interval."""

import pytest

from disttrain_runtime.checkpoint.interval import FailureHistory, choose_interval


@pytest.mark.parametrize(
    ("save", "failures", "hours", "interval"),
    [
        (12, 0, 0, 1440),
        (7, 1, 3, 550),
        (8, 8, 4, 238),
        (8, 0, 1000, 1800),
        (100, 0, 1000, 20000),
        (0.001, 0, 0, 60),
        (300, 50, 1, 3000),
    ],
)
def test_interval(save: float, failures: int, hours: float, interval: float) -> None:
    history = FailureHistory(job_uid="a", save_seconds=save, failures=failures, trained_seconds=hours * 3600)
    assert choose_interval(history) == pytest.approx(interval, abs=0.5)
