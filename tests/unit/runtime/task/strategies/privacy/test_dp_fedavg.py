"""Clipping and noise of a worker's delta."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("opacus")

import torch

from disttrain_runtime.errors import NonFiniteError
from disttrain_runtime.task.strategies.privacy.dp_fedavg import compute_clip_factor
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key
from disttrain_runtime.task.strategies.privacy.noise import add_noise, add_noise_
from support.scenarios.privacy import SECRET, make_span

pytestmark = pytest.mark.torch


def test_noise_of_all_workers_adds_up_to_the_total() -> None:
    """With 100,000 values, a standard deviation is known to 0.5 % and a correlation to 0.01."""
    workers, std = 4, 2.5
    span = replace(make_span(world_size=workers), noise_multiplier=5.0, sample_rate=1.0, unit="worker")
    keys = [derive_noise_key(SECRET, span, 7, worker) for worker in range(workers)]
    noise = torch.stack([add_noise([torch.zeros(100_000)], std / workers**0.5, key)[0] for key in keys])
    assert float(noise.sum(0).std()) == pytest.approx(std, rel=0.01)
    assert float(noise.sum(0).mean()) == pytest.approx(0.0, abs=0.03)
    assert float((torch.corrcoef(noise) - torch.eye(workers)).abs().max()) < 0.015
    assert derive_noise_key(SECRET, span, 7, 0) == keys[0]
    assert derive_noise_key(SECRET, span, 8, 0) != keys[0]


def test_clipped_delta_stays_within_bound_after_rounding() -> None:
    delta = torch.cat([torch.full((100,), 3.0), torch.full((5,), -4.0)])
    clipped = delta.clone()
    add_noise_([clipped], 0.0, SECRET, compute_clip_factor(float(delta.double().norm()), 0.5))
    norm = float(clipped.double().norm())
    assert norm == pytest.approx(0.5, rel=3e-6)
    assert norm <= 0.5
    torch.testing.assert_close(clipped / clipped[0], delta / delta[0])


def test_small_delta_is_not_clipped() -> None:
    assert compute_clip_factor(0.02, 0.5) == 1.0


def test_non_finite_delta_is_an_error() -> None:
    with pytest.raises(NonFiniteError, match="NaN or infinite"):
        compute_clip_factor(float("nan"), 0.5)
