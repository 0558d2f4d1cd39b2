"""Layers that several ranks compute together train what one process trains, alone and inside a pipeline."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_pipeline import TASK, run, state
from torch import nn

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.parallel.dtensor import from_local_like
from disttrain_runtime.strategies.parallel.tensor import begins_of, plan_of
from support.cases import more
from support.tasks.parallel import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

PLANNED = replace(TASK, args=(*TASK.args, "--planned=true"))
LISTED = replace(PLANNED, args=(*PLANNED.args, "--foreach=true"))
RECOMPUTED = replace(PLANNED, strategy=replace(TASK.strategy, activation_checkpointing=True))


def shared(tensor: int = 2, config: RunConfig = PLANNED, **more: object) -> RunConfig:
    parallelism = Parallelism(tensor=tensor, **more)  # type: ignore[arg-type]
    return replace(config, strategy=replace(config.strategy, parallelism=parallelism))


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, torch.Tensor], dict[str, float]]:
    folder = tmp_path_factory.mktemp("alone")
    told = run(folder, "one", TASK, 1).reports
    return state(folder, "one"), dict(told.progress.metrics)


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("world", "config"),
    [
        (4, shared()),
        (2, shared(config=RECOMPUTED)),
        (2, shared(config=LISTED)),
        *more((2, shared()), (4, shared(shard="full")), (4, shared(stages=2, microbatches=4))),
    ],
)
def test_it_trains_what_one_process_trains(
    tmp_path: Path, alone: tuple[dict[str, torch.Tensor], dict[str, float]], world: int, config: RunConfig
) -> None:
    """Alone, with two replicas, sharded over two, and in two stages; with clipping and uneven last batches."""
    told = run(tmp_path, "job", config, world).reports
    weights, metrics = alone
    found = state(tmp_path, "job")
    assert found.keys() == weights.keys()
    for name, value in weights.items():
        torch.testing.assert_close(found[name], value, rtol=5e-4, atol=5e-5, msg=lambda m, n=name: f"{n}: {m}")
    assert told.progress.metrics["accuracy"] == metrics["accuracy"]
    assert told.progress.metrics["evalLoss"] == pytest.approx(metrics["evalLoss"], rel=1e-4)


@pytest.mark.more
@pytest.mark.parametrize("by", ["row", *more("column")])
def test_an_embedding_is_cut_by_words_or_by_features(tmp_path: Path, by: str) -> None:
    config = replace(
        TASK, entrypoint="support.tasks.parallel:build_words", args=(*TASK.args, f"--by={by}", "--sgd=0.5")
    )
    run(tmp_path, "one", config, 1)
    run(tmp_path, "job", shared(config=config), 2)
    found = state(tmp_path, "job")
    for name, value in state(tmp_path, "one").items():
        torch.testing.assert_close(found[name], value, rtol=5e-4, atol=5e-5, msg=lambda m, n=name: f"{n}: {m}")


def test_steps_are_counted_on_the_processor_also_for_a_parameter_elsewhere() -> None:
    """As torch does it: asked of a GPU the number would hold up every step."""
    parameter = nn.Parameter(torch.empty(2, device="meta"))
    assert from_local_like(torch.tensor(3.0), parameter).device.type == "cpu"
    assert from_local_like(torch.ones(2), parameter).device.type == "meta"


def test_pairs_of_layers_are_found_where_only_activations_are_between() -> None:
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 2))
    assert plan_of(model, {}) == {"0": "column", "3": "row"}


def test_a_stage_never_ends_between_two_layers_that_are_cut_as_a_pair() -> None:
    layers = [nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 8), nn.Linear(8, 2)]
    assert begins_of(nn.Sequential(*layers), {}, [str(n) for n in range(6)]) == [0, 3, 4]
    words = nn.Sequential(nn.Embedding(4, 8), nn.Linear(8, 8))
    assert begins_of(words, {"0": "row"}, ["0", "1"]) == [0, 1], "an embedding that is cut by words gives all features"


def test_pairs_leave_fewer_places_to_cut_than_there_are_layers() -> None:
    layers = [nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 8), nn.Linear(8, 2)]
    four_runs = Parallelism(tensor=2, stages=2, schedule="zeroBubble")
    with pytest.raises(TaskError, match="wants 4 runs of layers, but .* leave 3 places"):
        make_strategy(
            StrategyConfig(parallelism=four_runs),
            replace(build(), model=nn.Sequential(*layers)),
            torch.device("cpu"),
        )


def test_a_plan_names_layers_by_pattern() -> None:
    model = nn.ModuleDict({f"block{i}": nn.ModuleDict({"up": nn.Linear(4, 8)}) for i in range(2)})
    assert plan_of(model, {"block*.up": "column"}) == {"block0.up": "column", "block1.up": "column"}
    with pytest.raises(TaskError, match=r"no nn.Linear or nn.Embedding is called so"):
        plan_of(model, {"down": "row"})


def test_a_model_in_which_nothing_would_be_cut_is_an_error() -> None:
    with pytest.raises(TaskError, match="finds no pair"):
        plan_of(nn.Sequential(nn.Linear(4, 8)), {})
