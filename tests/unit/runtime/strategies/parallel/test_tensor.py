"""The selection of the layers that tensor parallelism shards."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.parallel.tensor import find_stage_starts, resolve_tensor_plan
from support.tasks.parallel import build

pytestmark = pytest.mark.torch


def build_two_pairs() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 8), nn.Linear(8, 2))


def test_default_plan_pairs_layers_across_activations() -> None:
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 2))
    assert resolve_tensor_plan(model, {}) == {"0": "column", "3": "row"}


def test_stage_never_starts_inside_pair() -> None:
    assert find_stage_starts(build_two_pairs(), {}, [str(n) for n in range(6)]) == [0, 3, 4]
    embedding = nn.Sequential(nn.Embedding(4, 8), nn.Linear(8, 8))
    assert find_stage_starts(embedding, {"0": "row"}, ["0", "1"]) == [0, 1], (
        "a row-sharded embedding returns all features"
    )


def test_too_few_split_points_is_rejected() -> None:
    config = StrategyConfig(parallelism=Parallelism(tensor=2, stages=2, schedule="zeroBubble"))
    with pytest.raises(TaskError, match="needs 4 virtual stages, but .* at most 3,"):
        make_strategy(config, replace(build(), model=build_two_pairs()), torch.device("cpu"))


def test_plan_matches_layers_by_pattern() -> None:
    model = nn.ModuleDict({f"block{i}": nn.ModuleDict({"up": nn.Linear(4, 8)}) for i in range(2)})
    assert resolve_tensor_plan(model, {"block*.up": "column"}) == {"block0.up": "column", "block1.up": "column"}
    with pytest.raises(TaskError, match=r"'down'.*no nn.Linear or nn.Embedding"):
        resolve_tensor_plan(model, {"down": "row"})


def test_model_without_pairs_is_rejected() -> None:
    with pytest.raises(TaskError, match="no pair"):
        resolve_tensor_plan(nn.Sequential(nn.Linear(4, 8)), {})
