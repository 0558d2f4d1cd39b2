"""Asynchronous and local methods reach the accuracy of synchronous training on the digits data set.

Every update is delayed as long as the method allows, so the staleness is known and the result is deterministic.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean

import pytest

pytest.importorskip("torch")

from disttrain_contract.strategy import StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import measure_accuracies, run_each

pytestmark = pytest.mark.torch

WORLD = 3
SEEDS = tuple(range(5))
EPOCHS = 4
"""An epoch has 25 steps."""


def config(method: str, **fields: int) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(method=method, **fields))  # type: ignore[arg-type]


METHODS = {
    "asyncRing": config("asyncRing", max_staleness=4),
    "parameterServer": config("parameterServer", max_staleness=4),
    "gossip": config("gossip"),
    "roundRobin": config("roundRobin", every_steps=4),
    "modelAveraging": config("modelAveraging", every_steps=8),
    "diLoCo": config("diLoCo", every_steps=10),
}


def get_expected_staleness(method: str, steps: int) -> dict[str, float]:
    """Return the staleness metrics that result from the maximum delay."""
    if method == "asyncRing":
        # Of the 50 rounds between sync points, the last four are awaited after 3, 2, 1 and 0 steps.
        return {"staleness": (46 * 4 + 3 + 2 + 1) / 50, "maxStaleness": 4}
    if method == "parameterServer":
        # After each sync point, which comes every 16 steps, the staleness grows by one per step up to 4.
        return {"stalenessMean": fmean(min(step % 16, 4) for step in range(steps)), "stalenessMax": 4}
    return {}


def train_synchronously(epochs: int) -> list[float]:
    """Return the test accuracy of a single process for each seed."""
    (scores, _), *_ = run_on_ranks(1, measure_accuracies, StrategyConfig(), SEEDS, epochs)
    return list(scores)


def train_methods(methods: Sequence[str], seeds: Sequence[int], epochs: int) -> dict[str, float]:
    """Return the mean test accuracy of each method, and check its staleness metrics."""
    results = run_on_ranks(
        WORLD, run_each, {name: METHODS[name] for name in methods}, measure_accuracies, seeds, epochs, True
    )[0]
    for name, (_, metrics) in results.items():
        for key, value in get_expected_staleness(name, 25 * epochs).items():
            assert metrics[key] == pytest.approx(value), (name, key)
    return {name: fmean(scores) for name, (scores, _) in results.items()}


def test_one_seed_is_within_synchronous_spread() -> None:
    reference, scores = train_synchronously(EPOCHS), train_methods(list(METHODS), SEEDS[:1], EPOCHS)
    assert min(scores.values()) >= min(reference), (scores, reference)
