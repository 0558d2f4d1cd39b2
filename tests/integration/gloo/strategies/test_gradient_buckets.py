"""DDP's bucket size and static graph options do not change any bit of the result."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios.jobs import assert_bitwise_equal, kill_and_recover, list_restores, run_job, start_paused
from support.scenarios.strategies import (
    JoinGroup,
    RankTrainer,
    build_deterministic_task,
    run_each,
    train_and_get_weights,
)

pytestmark = pytest.mark.torch

WIDE = {"width": 100_000, "batch_size": 8, "samples": 24, "steps": 6}
"""The gradients take 6 MB. By default, the first megabyte has its own bucket."""


def static(**fields: Any) -> StrategyConfig:
    return StrategyConfig(synchronization=Synchronization(static_graph=True), **fields)


def test_bucket_size_changes_only_bucket_count() -> None:
    """With two ranks, the sum does not depend on the order of additions."""
    large = StrategyConfig(synchronization=Synchronization(bucket_megabytes=16))
    configs = {"default": StrategyConfig(), "large": large, "static": static()}
    for results in run_on_ranks(2, run_each, configs, count_buckets):
        assert [count for count, _ in results.values()] == [2, 1, 2]
        assert results["large"][1] == results["static"][1] == results["default"][1]


def count_buckets(join_group: JoinGroup, config: StrategyConfig) -> tuple[int, int]:
    """Return the number of buckets and a hash of the weights after four steps."""
    run = RankTrainer(join_group, config, build_deterministic_task(**WIDE)).train(range(4))  # type: ignore[arg-type]
    count = len(run.strategy.plan.ddp.reducer._get_zeros_like_grad_buckets())  # type: ignore[attr-defined]
    return count, hash(run.done().weights.numpy().tobytes())


@pytest.mark.parametrize("fields", [{"accumulate": 2}, {"compression": Compression(method="bf16")}])
def test_static_graph_is_bitwise_equal(fields: dict[str, Any]) -> None:
    configs = {"plain": StrategyConfig(**fields), "static": static(**fields)}
    for results in run_on_ranks(3, run_each, configs, train_and_get_weights, {}, 12):
        assert results["static"] == results["plain"]


def test_static_graph_recovers_from_killed_rank(tmp_path: Path) -> None:
    """Each process records DDP's graph in its warm-up, which calls the loss twice."""
    config = RunConfig(
        entrypoint="support.tasks.basic:build",
        args=("--steps=24",),
        checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
    )
    ranks, gate = start_paused(tmp_path, replace(config, strategy=static()), 3, 15, rank=1, snapshot_steps=1)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks)[-1] == (14, "memory")
    run_job(tmp_path, "baseline", replace(config, strategy=static()), 3)
    assert_bitwise_equal(tmp_path, 24)
