"""The pairing of replicas in gossip."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import numpy as np

from disttrain_runtime.task.strategies.sync.gossip import choose_targets
from support.scenarios.sync_references import gossip_matrix

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("world", range(2, 10))
def test_every_replica_sends_and_receives_once(world: int) -> None:
    for step in range(50):
        targets = choose_targets(step, world)
        assert sorted(targets) == list(range(world))
        assert all(target != rank for rank, target in enumerate(targets))


@pytest.mark.parametrize("world", [2, 3, 4, 5, 8])
def test_mixing_preserves_sum_and_converges_to_mean(world: int) -> None:
    """The weights of push-sum are mixed in the same way, so they stay 1 even with an odd number of replicas."""
    values = np.random.default_rng(world).normal(size=world)
    product = np.eye(world)
    for step in range(60):
        product = gossip_matrix(step, world) @ product
        assert product.sum(axis=0) == pytest.approx(1)
        assert product @ np.ones(world) == pytest.approx(1)
    assert product @ values == pytest.approx(values.mean(), abs=1e-6)


def test_pairs_change_between_steps() -> None:
    peers = [{choose_targets(step, 8)[0] for step in range(first, first + 60)} for first in (0, 60)]
    assert peers == [set(range(1, 8))] * 2
