"""Tests the choice of the checkpoint interval."""

import pytest

from disttrain_runtime.checkpoint.interval import FailureHistory, choose_interval


@pytest.mark.parametrize(
    ("save", "failures", "hours", "interval"),
    [(8, 0, 0, 480), (8, 7, 4, 240), (8, 0, 12, 960), (8, 0, 1000, 1800), (0.001, 0, 0, 10), (300, 50, 1, 3000)],
)
def test_interval(save: float, failures: int, hours: float, interval: float) -> None:
    history = FailureHistory(job_uid="a", save_seconds=save, failures=failures, trained_seconds=hours * 3600)
    assert choose_interval(history) == pytest.approx(interval)
