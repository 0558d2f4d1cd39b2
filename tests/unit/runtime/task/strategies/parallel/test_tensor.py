"""The selection of the layers that tensor parallelism shards."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.parallel.tensor_plan import find_stage_starts, resolve_tensor_plan
from support.tasks.parallel import build

pytestmark = pytest.mark.torch


def build_two_pairs() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 8), nn.Linear(8, 2))


def get_styles(model: nn.Module, patterns: dict[str, object] | None = None, **options: bool) -> dict[str, str]:
    return dict(resolve_tensor_plan(model, patterns, 2, **options).styles)


def test_default_plan_pairs_layers_across_activations() -> None:
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 2))
    assert get_styles(model) == {"0": "colwise", "3": "rowwise"}


def test_stage_never_starts_inside_pair() -> None:
    assert find_stage_starts(resolve_tensor_plan(build_two_pairs(), {}, 2), [str(n) for n in range(6)]) == [0, 3, 4]
    embedding = nn.Sequential(nn.Embedding(4, 8), nn.Linear(8, 8))
    assert find_stage_starts(resolve_tensor_plan(embedding, {"0": "row"}, 2), ["0", "1"]) == [0, 1], (
        "a row-sharded embedding returns all features"
    )


def test_too_few_split_points_is_rejected() -> None:
    config = StrategyConfig(parallelism=Parallelism(tensor=2, stages=2, schedule="zeroBubble"))
    with pytest.raises(TaskError, match="needs 4 virtual stages, but .* at most 3,"):
        make_strategy(config, replace(build(), model=build_two_pairs()), torch.device("cpu"))


@pytest.mark.parametrize("pattern", ["block*.up", "up"])
def test_plan_matches_layers_by_pattern(pattern: str) -> None:
    model = nn.ModuleDict({f"block{i}": nn.ModuleDict({"up": nn.Linear(4, 8)}) for i in range(2)})
    assert get_styles(model, {pattern: "column"}) == {"block0.up": "colwise", "block1.up": "colwise"}


def test_torch_style_objects_are_accepted() -> None:
    plan: dict[str, object] = {
        "0": ColwiseParallel(),
        "2": RowwiseParallel(),
        "4": ColwiseParallel(output_layouts=Replicate()),
        "5": RowwiseParallel(input_layouts=Replicate()),
    }
    styles = ["colwise", "rowwise", "colwise_gather_output", "rowwise_split_input"]
    assert list(get_styles(build_two_pairs(), plan).values()) == styles


@pytest.mark.parametrize(
    ("model", "plan", "message"),
    [
        (nn.Sequential(nn.Linear(4, 8)), {}, "no pair .* parallelism.shard: full"),
        (build_two_pairs(), {"down": "row"}, "'down' matches no nn.Linear"),
        (build_two_pairs(), {"0": "diagonal"}, "not a supported style. Use 'colwise'"),
        (build_two_pairs(), {"0": ColwiseParallel(input_layouts=Shard(1))}, "not a supported style"),
        (nn.Sequential(nn.Linear(4, 7), nn.Linear(7, 4)), {}, "'0', because its 7 features cannot be sharded evenly"),
    ],
)
def test_unfit_plan_is_rejected(model: nn.Module, plan: dict[str, object], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        get_styles(model, plan)


def test_tied_layers_are_sharded_together_or_not_at_all() -> None:
    model = nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 8), nn.Linear(8, 4), nn.Linear(4, 6))
    model[3].weight = model[0].weight
    pair: dict[str, object] = {"1": "colwise", "2": "rowwise"}
    both = pair | {"0": "embedding_rowwise", "3": "colwise_gather_output"}
    assert get_styles(model, both).keys() == both.keys()
    assert get_styles(model, both, can_shard_tied=False) == pair
    assert get_styles(model, pair | {"0": "embedding_rowwise"}) == pair
    with pytest.raises(TaskError, match="'0', because it shares a parameter with '3'"):
        get_styles(model, {"0": "colwise", "1": "rowwise"})
