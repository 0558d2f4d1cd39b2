"""The arithmetic of the benchmarks of unchanged scripts."""

from __future__ import annotations

import pytest

from benchmarks.scripts import systems


def test_interval_of_pairs() -> None:
    # The logarithms are ±0.1, and the 97.5 % quantile of t with one degree of freedom is 12.706.
    ratio, low, high = systems.estimate_ratio([1.105171, 0.904837], [1.0, 1.0])
    assert (ratio, low, high) == pytest.approx((1.0, 0.28066, 3.5630), rel=1e-3)
