"""The estimate of what repeated steps cost."""

import pytest

from benchmarks.snapshots.price import compute_interval, estimate_new_step


def test_random_kill_repeats_half_an_interval():
    assert estimate_new_step(3.0, 1.0, compute_interval(0.5)) == 3.0 + (50 - 1) / 2


def test_frequent_failures_shorten_interval():
    assert compute_interval(0.5, 400) == pytest.approx(20, rel=0.01)
