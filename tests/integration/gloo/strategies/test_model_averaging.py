"""Model averaging takes the weighted mean of the replicas' parameters, moments and buffers."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import Failure
from support.scenarios.local_sgd import config, run, weights
from support.scenarios.sync_references import simulate_model_averaging

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("world", "every", "synchronous", "accumulate"), [(2, 5, 7, 1), (4, 4, 0, 3)])
def test_matches_formula(tmp_path: Path, world: int, every: int, synchronous: int, accumulate: int) -> None:
    """The batches do not divide evenly between the ranks, so the weights differ."""
    options = config("modelAveraging", accumulate=accumulate, every_steps=every, synchronous_steps=synchronous)
    run(tmp_path, "job", options, world)
    torch.testing.assert_close(
        weights(tmp_path, "job"), simulate_model_averaging(world, every, synchronous), rtol=1e-4, atol=1e-5
    )


def test_batch_statistics_are_averaged(tmp_path: Path) -> None:
    """The group and a single rank that resumes from its checkpoint get the same evaluation loss."""
    norm = config("modelAveraging", "--norm=true", "--samples=48", every_steps=4)
    first = run(tmp_path, "job", norm).reports.progress
    resumed = run(tmp_path, "job", norm, world=1, incarnation=2)
    assert not resumed.reports.of(Failure)
    assert resumed.reports.progress.metrics["evalLoss"] == pytest.approx(first.metrics["evalLoss"], rel=1e-5)
