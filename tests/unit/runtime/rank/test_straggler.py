"""Tests the detection of stragglers, from the times of single steps to the result."""

from __future__ import annotations

import random
from collections import deque

import pytest

pytest.importorskip("torch")

from disttrain_contract.step_times import MIN_STEPS, select_shown
from disttrain_runtime.rank.step_timer import MeasuredStep, summarize_steps
from disttrain_runtime.rank.straggler import StragglerDetector

pytestmark = pytest.mark.torch


def simulate(compute, *, data=lambda rank, step: (0.0, 1), ranks=3, steps=300, stages=1, start_seconds=0.0):
    """Return the straggler after each step, and whether the ranks are balanced in the end."""
    detector, now, found = StragglerDetector(-start_seconds), 0.0, []
    windows = [deque(maxlen=MIN_STEPS) for _ in range(ranks)]
    for step in range(steps):
        parts = [(compute(rank, step), *data(rank, step)) for rank in range(ranks)]
        seconds = max(computing + loading for computing, loading, _ in parts)
        for window, (computing, loading, loads) in zip(windows, parts, strict=True):
            window.append(MeasuredStep(loading, computing, seconds - computing - loading, loads))
        now += seconds
        detector.update([summarize_steps(w, rank, rank % stages) for rank, w in enumerate(windows)], step, now)
        found.append(detector.straggler)
    return found, detector.is_balanced


@pytest.mark.parametrize(("ranks", "slow"), [(2, {1}), (3, {0}), (3, {1, 2}), (16, set(range(8, 16)))])
def test_slow_ranks_are_reported_and_then_persistent(ranks, slow):
    rng = random.Random(0)
    found, is_balanced = simulate(lambda rank, _: (0.6 if rank in slow else 0.2) + rng.random() / 100, ranks=ranks)
    assert found[20] is None and not is_balanced
    assert found[40].rank in slow and not found[40].is_data_slow and found[40].factor == pytest.approx(3, abs=0.15)
    assert not found[100].is_persistent and found[120].is_persistent


def test_bursts_of_slow_data():
    found, _ = simulate(lambda *_: 0.2, data=lambda rank, step: (2.0 * (rank == 1 and step % 4 == 0), 1))
    assert found[-1].rank == 1 and found[-1].is_data_slow


def test_slow_start_delays_the_move():
    found, _ = simulate(lambda rank, _: 0.6 if rank == 1 else 0.2, start_seconds=80)
    assert not found[200].is_persistent and found[-1].is_persistent


def test_report_is_withdrawn_only_well_below_the_threshold():
    found, is_balanced = simulate(lambda rank, step: (3.0, 1.4, 1.0)[step // 100] if rank == 1 else 1.0)
    assert found[199].factor == 1.4 and found[-1] is None and is_balanced


def test_stages_are_compared_with_their_like():
    assert not any(simulate(lambda rank, _: (1, 3, 1, 3)[rank], ranks=4, stages=2)[0])
    assert not any(simulate(lambda rank, _: (1, 3, 2, 3)[rank], ranks=4, stages=2)[0]), "nobody waits for rank 2"
    assert simulate(lambda rank, _: (1, 3, 1, 6)[rank], ranks=4, stages=2)[0][-1].rank == 3


def test_very_short_steps_are_not_reported():
    assert not any(simulate(lambda rank, _: 0.012 if rank else 0.002, steps=2000)[0])


def test_evaluation_on_rank_zero_is_not_reported():
    def evaluates(rank, step):
        return rank == 0 and step % 5 == 0

    assert not any(simulate(lambda *at: 30 if evaluates(*at) else 0.2)[0])
    assert not any(simulate(lambda *_: 0.2, data=lambda *at: (30, 50) if evaluates(*at) else (0, 1))[0])


@pytest.mark.parametrize("ranks", [2, 8])
def test_varying_batch_lengths_are_not_reported(ranks):
    rng = random.Random(0)
    for draw in (lambda *_: rng.lognormvariate(0, 0.7), lambda *_: rng.choice([1, 4])):
        assert not any(simulate(draw, ranks=ranks, steps=500)[0])


def test_large_job_shows_median_and_slowest():
    shown = select_shown([summarize_steps([MeasuredStep(0, rank, 0, 1)], rank) for rank in range(1001)])
    assert [times.rank for times in shown] == [None, *range(993, 1001)] and shown[0].compute_seconds == 500
