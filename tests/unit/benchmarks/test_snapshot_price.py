"""The estimate of what repeated steps cost."""

import math

import pytest

from benchmarks.snapshots.price import Costs

COSTS = Costs(step=1.0, snapshot=0.5, restart=3.0, old_restart=4.5)


def test_random_kill_repeats_half_an_interval():
    assert COSTS.estimate_new_step(COSTS.compute_interval()) == 3.0 + (50 - 1) / 2


def test_frequent_failures_shorten_interval():
    assert COSTS.compute_interval(400) == pytest.approx(20, rel=0.01)


# At 1.5 %, the interval is 50 s, and (M - 27) / 1.01 equals (M - 4) / 1.015.
@pytest.mark.parametrize(("old_slowdown", "seconds"), [(0.005, math.inf), (0.015, 4673), (1.3, 0)])
def test_break_even(old_slowdown, seconds):
    assert COSTS.find_break_even(old_slowdown) == pytest.approx(seconds, rel=0.01)
