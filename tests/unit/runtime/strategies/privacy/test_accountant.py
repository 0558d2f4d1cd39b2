"""Epsilon agrees with other libraries, and every release is counted exactly once."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("opacus")

import dp_accounting
from hypothesis import given
from hypothesis import strategies as st
from opacus.accountants import RDPAccountant

from disttrain_runtime.strategies.privacy.accountant import (
    Span,
    compute_epsilon,
    compute_reservation_end,
    find_release_limit,
    merge_spans,
)
from support.scenarios.privacy import make_span

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("steps", [1, 10, 1000])
@pytest.mark.parametrize(("noise", "rate"), [(0.6, 0.01), (1.0, 0.2), (4.0, 1.0)])
def test_epsilon_matches_opacus(noise: float, rate: float, steps: int) -> None:
    accountant = RDPAccountant()
    accountant.history = [(noise, rate, steps)]
    span = Span(run="a", world_size=1, noise_multiplier=noise, sample_rate=rate, end=steps)
    assert compute_epsilon([span], 1e-5) == pytest.approx(accountant.get_epsilon(delta=1e-5), rel=1e-12)


def test_epsilon_matches_dp_accounting() -> None:
    event = dp_accounting.PoissonSampledDpEvent(0.05, dp_accounting.GaussianDpEvent(1.0))
    opacus_orders = [1 + x / 10.0 for x in range(1, 100)] + list(range(12, 64))
    expected = dp_accounting.rdp.RdpAccountant(orders=opacus_orders).compose(event, 500).get_epsilon(1e-5)
    assert compute_epsilon([make_span(0, 500)], 1e-5) == pytest.approx(expected, rel=0.01)


def test_different_runs_compose_as_in_opacus() -> None:
    accountant = RDPAccountant()
    accountant.history = [(1.0, 0.05, 100), (2.0, 0.05, 50)]
    spans = [make_span(0, 100), replace(make_span(100, 150, run="b"), noise_multiplier=2.0)]
    assert compute_epsilon(spans, 1e-5) == pytest.approx(accountant.get_epsilon(delta=1e-5), rel=1e-12)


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


@given(st.integers(0, 10**6), st.integers(1, 10**6))
def test_reservation_covers_release_and_little_more(release: int, limit: int) -> None:
    end = compute_reservation_end(release, limit)
    assert release < end <= max(release + 1, limit)
    assert end - release - 1 <= release / 64
