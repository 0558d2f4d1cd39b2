"""Gossip matches its formula and reports the distance between replicas."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import Progress
from support.scenarios.local_sgd import STEPS, config, run, weights
from support.scenarios.sync_references import simulate_gossip

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("world", "accumulate"), [(3, 1), (4, 3)])
def test_matches_formula(tmp_path: Path, world: int, accumulate: int) -> None:
    """The last batch of an epoch has two samples, so a third rank's step has weight 0. Four ranks form two pairs."""
    reports = run(tmp_path, "job", config("gossip", accumulate=accumulate, global_sync_every_steps=6), world).reports
    torch.testing.assert_close(weights(tmp_path, "job"), simulate_gossip(world, 6), rtol=1e-4, atol=2e-5)
    distance = reports.progress.metrics["replicaDistance"]
    assert distance >= 0
    assert reports.training_metrics[STEPS]["replicaDistance"] == distance


def test_replica_distance_grows_with_exchange_interval(tmp_path: Path) -> None:
    def distance(every: int) -> float:
        reports = run(
            tmp_path, f"every-{every}", config("gossip", every_steps=every, global_sync_every_steps=STEPS)
        ).reports
        return reports.of(Progress)[-1].metrics["replicaDistance"]

    assert 0 < distance(1) < distance(20)
