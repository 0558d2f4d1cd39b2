"""Serialization of `StrategyConfig`, and the modules that it selects."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest

from disttrain_contract.env import RunConfig, run_from_json
from disttrain_contract.strategy import (
    Compression,
    Parallelism,
    Privacy,
    StrategyConfig,
    Synchronization,
    runtime_modules,
    strategy_from_json,
)

EVERYTHING = StrategyConfig(
    parallelism=Parallelism(tensor=2, stages=2, schedule="gpipe", microbatches=8, split=("layer.4",), shard="full"),
    synchronization=Synchronization(method="diLoCo", every_steps=50, outer_momentum=0.9),
    compression=Compression(method="topK", ratio=0.1, error_feedback=False),
    privacy=Privacy(noise_multiplier=1.1, max_grad_norm=1.0, delta=1e-5),
    precision="bf16",
    accumulate=4,
    max_grad_norm=1.0,
)


@pytest.mark.parametrize("strategy", [StrategyConfig(), EVERYTHING])
def test_json_round_trip(strategy: StrategyConfig) -> None:
    run = RunConfig(entrypoint="a:b", strategy=strategy)
    assert run_from_json(json.dumps(asdict(run))) == run


def test_missing_fields_take_defaults() -> None:
    assert strategy_from_json({}) == StrategyConfig() and StrategyConfig().is_replicated
    assert not EVERYTHING.is_replicated


def test_unknown_method_preloads_nothing() -> None:
    unknown = Synchronization(method="diloco")
    assert runtime_modules(StrategyConfig(synchronization=unknown)) == ()
    assert runtime_modules(StrategyConfig(synchronization=unknown, parallelism=Parallelism(tensor=2))) == ()


def test_runtime_modules_cover_plan_synchronizer_and_privacy() -> None:
    assert [module.removeprefix("disttrain_runtime.task.strategies.") for module in runtime_modules(EVERYTHING)] == [
        "parallel.pipeline.plan",
        "sync.diloco",
        "privacy.dp_sgd",
    ]


def test_unknown_field_is_rejected() -> None:
    with pytest.raises(TypeError, match="warp"):
        strategy_from_json({"warp": 9})
