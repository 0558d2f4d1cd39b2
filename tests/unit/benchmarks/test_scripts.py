"""The arithmetic of the benchmarks of unchanged scripts."""

from __future__ import annotations

import pytest

from benchmarks.scripts import recovery, throughput


@pytest.mark.parametrize(("seconds", "lost", "met"), [(0.5, 0, True), (0.5, 1, True), (1.5, 0, False)])
def test_recovery_target_compares_time_to_new_step(seconds: float, lost: int, met: bool) -> None:
    samples = [
        {"arm": "disttrain", "new_at": seconds, "recomputed": lost, "facts": {"method": "Memory"}},
        {"arm": "torchrun", "new_at": 10.0, "recomputed": 7},
    ]
    result = recovery.summarize(samples, "trainer")
    assert (result.value, result.met) == (seconds / 10, met)


def test_fsdp_kills_cover_the_save_interval() -> None:
    points = [point for turn in range(recovery.TURNS) for point in recovery.draw_fsdp_kills(turn)]
    assert sorted((point - 1) % 50 // 5 for point in points) == list(range(10))


def test_interval_of_pairs() -> None:
    # The logarithms are ±0.1, and the 97.5 % quantile of t with one degree of freedom is 12.706.
    ratio, low, high = throughput.estimate_ratio([1.105171, 0.904837], [1.0, 1.0])
    assert (ratio, low, high) == pytest.approx((1.0, 0.28066, 3.5630), rel=1e-3)
