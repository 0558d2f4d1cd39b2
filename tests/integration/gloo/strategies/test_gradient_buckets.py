"""How gradients go round: in larger buckets, with a graph that is taken as static. No bit of the result may depend on it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from tests.integration.gloo.recovery.test_regroup import STEPS, TASK, lose_rank_1, quiet, stopped_at

from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import checkpoint_digests
from support.scenarios.strategies import (
    JoinGroup,
    RankTrainer,
    build_deterministic_task,
    run_each,
    train_with_aborted_step,
    train_with_lagging_rank,
    trained,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

WIDE = {"width": 100_000, "batch_size": 8, "samples": 24, "steps": 6}
"""Gradients of 6 MB: by default the first megabyte goes by itself."""


def static(**more: Any) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(static_graph=True), **more)


def test_buckets_are_as_large_as_was_said_and_nothing_else_changes() -> None:
    """Two ranks: the order in which two values are added does not matter, whatever the bucket."""
    large = StrategyConfig(synchronization=Synchronization(bucket_megabytes=16))
    configs = {"default": StrategyConfig(), "large": large, "static": static()}
    for found in run_on_ranks(2, run_each, configs, buckets):
        assert [count for count, _ in found.values()] == [2, 1, 2]
        assert found["large"][1] == found["static"][1] == found["default"][1]


def buckets(join_group: JoinGroup, config: StrategyConfig) -> tuple[int, int]:
    """How many there are; the bits of the weights after four steps."""
    run = RankTrainer(join_group, config, build_deterministic_task(**WIDE)).train(range(4))  # type: ignore[arg-type]
    count = len(run.strategy.replica.reducer._get_zeros_like_grad_buckets())  # type: ignore[attr-defined]
    return count, hash(run.done().weights.numpy().tobytes())


@pytest.mark.more
@pytest.mark.parametrize("more", [{}, {"accumulate": 2}, {"compression": Compression(method="bf16")}])
def test_a_static_graph_changes_no_bit(more: dict[str, Any]) -> None:
    configs = {"plain": StrategyConfig(**more), "static": static(**more)}
    for found in run_on_ranks(3, run_each, configs, trained, {}, 12):
        assert found["static"] == found["plain"]


def test_a_step_that_is_broken_off_or_finished_by_others_only_is_no_harm_to_a_static_graph() -> None:
    for scenario in (train_with_aborted_step, train_with_lagging_rank):
        for found in run_on_ranks(3, run_each, {"static": static()}, scenario, 5, 9):
            expected, weights = found["static"]
            assert weights == expected


@pytest.mark.more
def test_with_a_static_graph_a_killed_rank_costs_no_step_and_no_bit(tmp_path: Path) -> None:
    """DDP moves to the new group with what it has learnt; the replacement learns it in its rehearsal, which passes the door twice."""
    config = replace(TASK, strategy=static())
    ranks, _ = stopped_at(tmp_path, at=15, config=config)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=14, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == quiet(tmp_path)
