"""The asynchronous ring applies each round exactly once, within the staleness bound."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import Progress
from support.scenarios.local_sgd import SLOW_RING, config, run, weights
from support.scenarios.sync_references import simulate_async_ring

pytestmark = pytest.mark.torch


def test_zero_staleness_averages_progress_in_every_step(tmp_path: Path) -> None:
    run(tmp_path, "job", config("asyncRing", accumulate=3, max_staleness=0, global_sync_every_steps=7), 4)
    torch.testing.assert_close(weights(tmp_path, "job"), simulate_async_ring(4, 1, 0, 7), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("every", "staleness"), [(1, 3), (2, 4)])
def test_overlapping_rounds_count_once(tmp_path: Path, every: int, staleness: int) -> None:
    """Every round is delayed for as long as is allowed, which makes the result deterministic."""
    job = config("asyncRing", every_steps=every, max_staleness=staleness, global_sync_every_steps=11)
    run(tmp_path, "job", replace(job, entrypoint=SLOW_RING))
    torch.testing.assert_close(
        weights(tmp_path, "job"), simulate_async_ring(3, every, staleness, 11), rtol=1e-4, atol=1e-5
    )


def test_staleness_is_measured_and_bounded(tmp_path: Path) -> None:
    reports = run(tmp_path, "job", config("asyncRing", max_staleness=2, global_sync_every_steps=5)).reports
    metrics = [p.metrics for p in reports.of(Progress) if "staleness" in p.metrics]
    assert metrics
    assert all(0 <= m["staleness"] <= m["maxStaleness"] <= 2 and 0 <= m["waits"] <= 1 for m in metrics)
