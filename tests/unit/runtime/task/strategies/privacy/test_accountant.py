"""Epsilon agrees with other libraries, and every release is counted exactly once."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from unittest.mock import patch

import pytest

pytest.importorskip("opacus")

from hypothesis import given
from hypothesis import strategies as st
from opacus.accountants import IAccountant, PRVAccountant, RDPAccountant
from opacus.accountants.analysis import prv

from disttrain_runtime.task.strategies.privacy import accountant, bounds
from disttrain_runtime.task.strategies.privacy.accountant import (
    Span,
    compute_epsilon,
    compute_reservation_end,
    compute_running_epsilon,
    find_release_limit,
    merge_spans,
)
from disttrain_runtime.task.strategies.privacy.bounds import Release
from support.cases import slow
from support.scenarios.privacy import make_span

pytestmark = pytest.mark.torch


def make_releases(noise: float, rate: float, count: int) -> Span:
    return Span(run="a", world_size=1, noise_multiplier=noise, sample_rate=rate, end=count)


def ask_opacus(theirs: IAccountant, noise: float, rate: float, count: int, delta: float = 1e-5) -> float:
    theirs.history = [(noise, rate, count)]
    return float(theirs.get_epsilon(delta=delta))


@pytest.mark.parametrize("steps", [1, 10, 1000])
@pytest.mark.parametrize(("noise", "rate"), [(0.6, 0.01), (1.0, 0.2), (4.0, 1.0)])
def test_rdp_bound_matches_opacus(noise: float, rate: float, steps: int) -> None:
    expected = ask_opacus(RDPAccountant(), noise, rate, steps)
    assert bounds.compute_rdp_epsilon({Release(noise, rate): steps}, 1e-5) == pytest.approx(expected, rel=1e-12)


def test_rdp_bound_matches_dp_accounting() -> None:
    dp_accounting = pytest.importorskip("dp_accounting")
    event = dp_accounting.PoissonSampledDpEvent(0.05, dp_accounting.GaussianDpEvent(1.0))
    opacus_orders = [1 + x / 10.0 for x in range(1, 100)] + list(range(12, 64))
    expected = dp_accounting.rdp.RdpAccountant(orders=opacus_orders).compose(event, 500).get_epsilon(1e-5)
    assert bounds.compute_rdp_epsilon({Release(1.0, 0.05): 500}, 1e-5) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("noise", "rate", "steps"), [(0.6, 0.01, 1), (1.0, 0.01, 500), (4.0, 1.0, 20)])
def test_epsilon_matches_opacus(noise: float, rate: float, steps: int) -> None:
    expected = ask_opacus(PRVAccountant(), noise, rate, steps)
    assert compute_epsilon([make_releases(noise, rate, steps)], 1e-5) == pytest.approx(expected, rel=1e-12)


GRID = [
    *product([0.6, 1.0, 4.0, 30.0], [1e-4, 0.01], [1, 30, 3000]),
    *product([1.0, 4.0, 30.0], [0.3, 1.0], [1, 30]),
    (0.8, 0.001, 100_000),
]


@pytest.mark.parametrize(("noise", "rate", "steps"), [(1.0, 0.01, 100), (4.0, 1.0, 20), *slow(*GRID)])
def test_epsilon_is_just_above_dp_accounting(noise: float, rate: float, steps: int) -> None:
    """The result of dp-accounting is an upper bound too, and covers both adding and removing a sample."""
    interval = 1e-3 if steps <= 100 else 1e-4
    distributions = pytest.importorskip("dp_accounting.pld.privacy_loss_distribution")
    single = distributions.from_gaussian_mechanism(noise, sampling_prob=rate, value_discretization_interval=interval)
    composed = single.self_compose(steps)
    for delta in (1e-2, 1e-5, 1e-7):
        expected = composed.get_epsilon_for_delta(delta)
        assert expected <= compute_epsilon([make_releases(noise, rate, steps)], delta) <= 1.015 * expected + 0.011


@pytest.mark.parametrize(
    ("noise", "rate", "steps", "delta"),
    [(1e-3, 1.0, 10, 1e-5), (1.0, 0.01, 1000, 1e-12), (1.0, 0.01, 10**6, 1e-7), (30.0, 0.01, 10**9, 1e-3)],
    ids=["tiny noise", "tiny delta", "rounding adds up", "coarse grid"],
)
def test_rdp_bound_replaces_an_unsafe_grid(noise: float, rate: float, steps: int, delta: float) -> None:
    expected = ask_opacus(RDPAccountant(), noise, rate, steps, delta)
    with patch.object(prv, "discretize", side_effect=AssertionError):
        assert compute_epsilon([make_releases(noise, rate, steps)], delta) == pytest.approx(expected, rel=1e-12)


def test_grid_is_limited_and_may_fail() -> None:
    with patch.object(prv, "discretize", side_effect=RuntimeError) as discretize:
        epsilon = compute_epsilon([make_releases(1.0, 0.001, 10**6)], 1e-5)
    assert discretize.call_args.args[1].size <= bounds.MAX_GRID_POINTS + 4
    assert epsilon == pytest.approx(ask_opacus(RDPAccountant(), 1.0, 0.001, 10**6), rel=1e-12)


def test_runs_with_equal_noise_count_as_one() -> None:
    spans = [make_span(0, 7), make_span(5, 10, run="b")]
    assert compute_epsilon(spans, 1e-5) == compute_epsilon([make_span(0, 12)], 1e-5)


def test_running_epsilon_rounds_up_to_the_limit() -> None:
    past = [make_span(0, 30, run="earlier")]
    for end, rounded in [(2, 32), (3, 36), (6, 36), (7, 39), (9, 39)]:
        running = compute_running_epsilon(past, make_span(0, end), 9, 1e-5)
        assert running == compute_epsilon([make_span(0, rounded)], 1e-5)


def test_running_epsilon_needs_few_grids() -> None:
    with patch.object(accountant, "compute_prv_epsilon", return_value=1.0) as compute:
        for end in range(1, 1025):
            compute_running_epsilon([], make_span(0, end), 1024, 1e-5)
    assert len({sum(call.args[0].values()) for call in compute.call_args_list}) == 16 + 6 * 8


@pytest.mark.slow
def test_running_epsilon_rises_and_is_never_too_low() -> None:
    running = [compute_running_epsilon([], make_span(0, end), 300, 1e-5) for end in range(301)]
    assert running == sorted(running)
    for end in range(0, 301, 13):
        assert 0 <= running[end] - compute_epsilon([make_span(0, end)], 1e-5) <= 0.06 * running[end]


def test_different_noise_composes_with_rdp() -> None:
    theirs = RDPAccountant()
    theirs.history = [(1.0, 0.05, 100), (2.0, 0.05, 50)]
    spans = [make_span(0, 100), replace(make_span(100, 150, run="b"), noise_multiplier=2.0)]
    assert compute_epsilon(spans, 1e-5) == pytest.approx(theirs.get_epsilon(delta=1e-5), rel=1e-12)


@given(
    st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30), st.sampled_from("ab"), st.integers(1, 2)), max_size=12)
)
def test_merging_keeps_each_release_once(fields: list[tuple[int, int, str, int]]) -> None:
    spans = [make_span(*values) for values in fields]
    merged = merge_spans(spans)
    expected = {(s.run, s.world_size, step) for s in spans for step in range(s.first, s.end)}
    assert sorted((s.run, s.world_size, step) for s in merged for step in range(s.first, s.end)) == sorted(expected)
    assert merge_spans(reversed(merged)) == merged


def test_epsilon_is_zero_without_releases() -> None:
    assert compute_epsilon([], 1e-5) == compute_epsilon([make_span(3, 3)], 1e-5) == 0.0


def test_epsilon_is_never_negative() -> None:
    assert compute_epsilon([replace(make_span(0, 1), sample_rate=1.0, noise_multiplier=30.0)], 0.05) == 0.0


def test_release_limit_is_the_last_within_target() -> None:
    target = 3.0
    limit = find_release_limit([], make_span(), 10_000, 1e-5, target)
    assert compute_epsilon([make_span(0, limit)], 1e-5) <= target < compute_epsilon([make_span(0, limit + 1)], 1e-5)
    earlier_run = [make_span(0, limit, run="earlier")]
    assert find_release_limit(earlier_run, make_span(), 10_000, 1e-5, target) == 0


@pytest.mark.parametrize(("noise", "target", "expected"), [(1.0, 100.0, 20), (1e-3, 3.0, 5)])
def test_release_limit_stays_within_the_span(noise: float, target: float, expected: int) -> None:
    assert find_release_limit([], replace(make_span(5, 5), noise_multiplier=noise), 20, 1e-5, target) == expected


@given(st.integers(0, 10**6), st.integers(1, 10**6))
def test_reservation_covers_release_and_little_more(release: int, limit: int) -> None:
    end = compute_reservation_end(release, limit)
    assert release < end <= max(release + 1, limit)
    assert end - release - 1 <= release / 64
