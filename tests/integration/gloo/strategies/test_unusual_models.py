"""Models with masks, unused layers, and tied, frozen or scalar parameters."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from torch import nn
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch, to_device, training_batches
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.microbatch import slice_samples
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import run_each
from support.scenarios.unusual_models import (
    UnusedLayerModel,
    build_branching_task,
    build_class_weight_task,
    build_compiled_task,
    build_frozen_layer_task,
    build_tied_embedding_task,
    build_unused_layer_task,
    run_short_checks,
    train_task,
)

pytestmark = pytest.mark.torch


FSDP = StrategyConfig(parallelism=Parallelism(shard="full"))
ZERO_BUBBLE = Parallelism(stages=2, schedule="zeroBubble", microbatches=2, split=("1", "2", "3"))


def test_unusual_parameters_on_two_ranks() -> None:
    one, other = run_on_ranks(2, run_short_checks)
    assert one["missing gradients"] == other["missing gradients"] == [2.0, 2.0, 3.0, None]
    steps, mean, _ = one["scalar moments"]
    assert (steps, mean) == (1.0, pytest.approx(0.1 * 15)), "moments are averaged, but step counts are not"
    assert one["infinite mask"] == [float("-inf"), 4.0], "a weight of zero must not multiply infinity"
    assert one["huge weights"] == other["huge weights"] and one["huge weights"][0] < 1e-3
    assert one["frozen embedding"] == [1, 3]
    assert one["param groups"] == [(0.1, 2), (1.0, 2)], "the shards replace the parameters that the task selected"
    assert one["zero gradient"]
    assert one["batch norm"] == 2, "tensor-parallel ranks both see the two samples of a batch"


@pytest.mark.parametrize(
    ("build", "config"),
    [
        (build_frozen_layer_task, StrategyConfig(parallelism=ZERO_BUBBLE)),
        (build_branching_task, FSDP),
        (build_class_weight_task, StrategyConfig(accumulate=2)),
        (build_tied_embedding_task, FSDP),
        (build_unused_layer_task, FSDP),
    ],
)
def test_matches_plain_data_parallelism(build: Callable[[], Task], config: StrategyConfig) -> None:
    weights, _ = run_on_ranks(2, run_each, {"expected": StrategyConfig(), "actual": config}, train_task, build)
    actual, expected = ({k: torch.tensor(v) for k, v in weights[name].items()} for name in ("actual", "expected"))
    torch.testing.assert_close(actual, expected)


def test_loss_module_is_moved_to_device() -> None:
    loss = nn.CrossEntropyLoss(weight=torch.ones(6))
    make_strategy(StrategyConfig(), replace(build_unused_layer_task(), loss=loss), torch.device("meta"))
    assert loss.weight is not None and loss.weight.is_meta


@pytest.mark.parametrize(("pooled_before", "works"), [(False, True), (True, False)])
def test_batch_norm_needs_two_samples_only_after_global_pooling(*, pooled_before: bool, works: bool) -> None:
    """The last batch of an epoch has one sample."""
    layers = [
        nn.Conv2d(1, 4, 3),
        *([nn.AdaptiveAvgPool2d(1)] if pooled_before else []),
        nn.BatchNorm2d(4),
        nn.Flatten(),
        nn.LazyLinear(3),
    ]
    model = nn.Sequential(*layers)
    model(torch.ones(2, 1, 5, 5))
    data = TensorDataset(torch.randn(9, 1, 5, 5), torch.randint(3, (9,)))
    task = replace(build_unused_layer_task(), model=model, train_data=data)
    strategy = make_strategy(StrategyConfig(), task, torch.device("cpu"))
    order = SampleOrder(seed=0, samples=9, batch_size=4)
    with single_rank_group():
        strategy.warm_up(next(training_batches(task, order, [order.batch_slice(0, 0, 2)], torch.device("cpu"))))
        with nullcontext() if works else pytest.raises(TaskError, match="needs 2 samples per replica"):
            strategy.join(Group(0, 1, torch.device("cpu")))


class Encoding(UserDict[str, torch.Tensor]):
    """A mapping that is not a dict, like the output of a tokenizer."""

    def __getattr__(self, name: str) -> torch.Tensor:
        if name == "data":
            raise AttributeError(name)
        return self.data[name]


def test_tokenizer_output_is_moved_and_sliced() -> None:
    encoding = Encoding(ids=torch.ones(4, 2))
    assert to_device(encoding, torch.device("meta")).ids.is_meta
    assert slice_samples(encoding, 0, 2, 4).ids.shape == (2, 2) and encoding.ids.shape == (4, 2)


def test_compiled_model_is_saved_without_prefix() -> None:
    plain, compiled = (
        make_strategy(StrategyConfig(), replace(build_unused_layer_task(), model=m), torch.device("cpu"))
        for m in (UnusedLayerModel(), torch.compile(UnusedLayerModel()))
    )
    assert compiled.state_dict()["model"].keys() == plain.state_dict()["model"].keys()
    compiled.load_state_dict(plain.state_dict(), {})
    assert compiled.fingerprint() == plain.fingerprint()


def test_sharded_compiled_model_is_saved_without_prefix() -> None:
    weights, _ = run_on_ranks(2, train_task, FSDP, build_compiled_task)
    assert set(weights) == set(UnusedLayerModel().state_dict())


def test_packed_sequence_keeps_batch_sizes_on_cpu() -> None:
    packed = nn.utils.rnn.pack_sequence([torch.ones(2, 1), torch.ones(1, 1)])
    moved = to_device(packed, torch.device("meta"))
    assert moved.data.is_meta and not moved.batch_sizes.is_meta


class ConditionalModel(nn.Module):
    """Uses its second layer while `is_used` is true."""

    def __init__(self, is_used: bool) -> None:
        super().__init__()
        self.first, self.second, self.is_used = nn.Linear(6, 6), nn.Linear(6, 6), is_used

    @override
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.second(self.first(x)) if self.is_used else self.first(x)


def start_strategy(model: nn.Module, config: StrategyConfig) -> tuple[Any, Batch]:
    """Return a strategy that is ready to train, and a batch. Call this inside `single_rank_group()`."""
    task, cpu = replace(build_unused_layer_task(), model=model), torch.device("cpu")
    strategy, order = make_strategy(config, task, cpu), SampleOrder(seed=0, samples=8, batch_size=4)
    batch = next(training_batches(task, order, [order.batch_slice(0, 0, 1)], cpu))
    strategy.warm_up(batch)
    strategy.join(Group(0, 1, cpu))
    return strategy, batch


@pytest.mark.parametrize("is_used_in_warm_up", [False, True])
def test_residual_of_unused_layer_is_kept(is_used_in_warm_up: bool) -> None:
    """The optimizer skips that layer, whatever was sent for it."""
    residuals = []
    with single_rank_group():
        model = ConditionalModel(is_used_in_warm_up)
        strategy, batch = start_strategy(model, StrategyConfig(compression=Compression(method="topK")))
        for is_used in (True, False, False, True):
            model.is_used = is_used
            strategy.step(batch)
            residuals.append(strategy.rank_local_state()["residual"]["second.weight"].clone())
    used, *others = residuals
    assert used.any() and [torch.equal(used, other) for other in others] == [True, True, False]
