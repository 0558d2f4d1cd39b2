"""Masks, layers that a pass leaves out, parameters that are shared, frozen or a single number: all of it is in models that people have."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_apart import way
from tests.integration.gloo.strategies.test_tokens import method
from torch import nn
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_contract.strategy import Compression, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.microbatch import slice_samples
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch, to_device, training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.cases import more
from support.harness.gloo_group import run_on_ranks
from support.scenarios.unusual_models import (
    PARTS,
    SHARD,
    ZERO_BUBBLE,
    Pooled,
    branching,
    compiled,
    frozen_below,
    head_with_the_words_weights,
    of_two,
    pooled,
    replaced,
    trained,
    weighted,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


@pytest.mark.more
def test_two_ranks_with_odd_parameters() -> None:
    one, other = run_on_ranks(2, of_two)
    assert one["left out"] == other["left out"] == [2.0, 2.0, 3.0, None], "zeros are added where one pass left it out"
    steps, mean, _ = one["single number"]
    assert (steps, mean) == (1.0, pytest.approx(0.1 * 15)), "moments are averaged, steps are not"
    assert one["mask"] == [float("-inf"), 4.0], "who has no samples adds nothing, and not zero times infinity"
    assert one["tokens"] == other["tokens"] == pytest.approx(0.045, rel=1e-3), "and not what fp16 can hold of millions"
    assert "layers '0' and '4' share a parameter" in one["shared"]
    assert one["frozen"] == [1, 3]
    assert one["slow"] == [(0.1, 2), (1.0, 2)], "copies take the places of those that the task has chosen"
    assert one["woken"]
    assert one["normalised"] == 2, "each replica has two samples, though each rank has one"


@pytest.mark.more
@pytest.mark.parametrize(
    ("make", "way"),
    [
        (frozen_below, ZERO_BUBBLE),
        (branching, SHARD),
        (weighted, PARTS),
        *more((head_with_the_words_weights, SHARD), (pooled, SHARD)),
    ],
)
def test_they_train_the_same_model_cut_and_whole(make: Callable[[], Task], way: StrategyConfig) -> None:
    found, _ = run_on_ranks(2, trained, {"whole": StrategyConfig(), "cut": way}, make)
    for name, value in found["whole"].items():
        torch.testing.assert_close(
            torch.tensor(found["cut"][name]), torch.tensor(value), msg=lambda m, n=name: f"{n}: {m}"
        )


def test_what_wants_to_be_given_something_in_each_step_is_refused_at_the_start() -> None:
    for changes, word in [
        ({"optimizer": torch.optim.LBFGS}, "LBFGS.step wants 'closure'"),
        ({"schedule": torch.optim.lr_scheduler.ReduceLROnPlateau}, "ReduceLROnPlateau.step wants 'metrics'"),
    ]:
        with pytest.raises(TaskError, match=word):
            make_strategy(StrategyConfig(), replace(pooled(), **changes), torch.device("cpu"))  # type: ignore[arg-type]


def test_parameters_that_are_not_the_models_are_refused() -> None:
    own = nn.Parameter(torch.zeros(1))
    task = replace(pooled(), optimizer=lambda given: torch.optim.SGD([*given, own], lr=0.1))
    with pytest.raises(TaskError, match="holds 1 parameters that are not the model's"):
        make_strategy(StrategyConfig(), task, torch.device("cpu"))


def test_a_loss_with_weights_of_its_own_is_where_the_model_is() -> None:
    loss = nn.CrossEntropyLoss(weight=torch.ones(6))
    make_strategy(StrategyConfig(), replace(pooled(), loss=loss), torch.device("meta"))
    assert loss.weight is not None and loss.weight.is_meta


@pytest.mark.parametrize(("pooled_before", "works"), [(False, True), (True, False)])
def test_normalised_images_need_no_second_sample_unless_all_of_them_was_pooled(
    *, pooled_before: bool, works: bool
) -> None:
    """Nine samples in batches of four: the last one has one."""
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
    task = replace(pooled(), model=model, train_data=data)
    strategy = make_strategy(StrategyConfig(), task, torch.device("cpu"))
    order = SampleOrder(seed=0, samples=9, batch_size=4)
    with single_rank_group():
        strategy.warm_up(next(training_batches(task, order, [order.batch_slice(0, 0, 2)], torch.device("cpu"))))
        with nullcontext() if works else pytest.raises(TaskError, match="needs 2 samples per replica"):
            strategy.join(Group(0, 1, torch.device("cpu")))


class Encoding(UserDict[str, torch.Tensor]):
    """As a tokenizer's."""

    def __getattr__(self, name: str) -> torch.Tensor:
        if name == "data":
            raise AttributeError(name)
        return self.data[name]


def test_what_a_tokenizer_gives_is_moved_and_cut_although_it_is_no_dict() -> None:
    given = Encoding(ids=torch.ones(4, 2))
    assert to_device(given, torch.device("meta")).ids.is_meta
    assert slice_samples(given, 0, 2, 4).ids.shape == (2, 2) and given.ids.shape == (4, 2)


@pytest.mark.more
def test_ranks_of_a_replica_stay_alike_when_one_of_them_was_replaced(tmp_path: Path) -> None:
    """The new one has the moments of another replica."""
    found = run_on_ranks(4, replaced, way("tensor", "diLoCo"), tmp_path)
    for one, other in (found[:2], found[2:]):
        assert one == other
        assert one[1], "the mask is no number any more"


def test_with_more_epochs_the_schedule_is_that_of_a_run_that_always_had_them() -> None:
    """The checkpoint brings that of the shorter run, whose rate would rise again."""

    def strategy(steps: int) -> Any:
        task = replace(pooled(), schedule=partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps))
        return make_strategy(StrategyConfig(), task, torch.device("cpu"))

    def stepped(one: Any, steps: int) -> Any:
        for _ in range(steps):
            one.optimizer.step()
            one.schedule.step()
        return one

    short, long = stepped(strategy(4), 4), stepped(strategy(8), 4)
    for steps, same in ((8, long), (4, short)):
        again = strategy(steps)
        again.load_state_dict(short.state_dict())
        again.reapply_hyperparameters(4)
        assert [again.learning_rate, stepped(again, 2).learning_rate] == [
            same.learning_rate,
            stepped(deepcopy(same), 2).learning_rate,
        ]


def test_a_cycle_has_the_bounds_that_the_job_asks_for_now() -> None:
    def strategy(most: float) -> Any:
        cycle = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=most, total_steps=20)
        return make_strategy(StrategyConfig(), replace(pooled(), schedule=cycle), torch.device("cpu"))

    def stepped(one: Any, steps: int) -> Any:
        for _ in range(steps):
            one.optimizer.step()
            one.schedule.step()
        return one

    again = strategy(0.01)
    again.load_state_dict(stepped(strategy(0.1), 4).state_dict())
    again.reapply_hyperparameters(4)
    assert stepped(again, 2).learning_rate == pytest.approx(stepped(strategy(0.01), 6).learning_rate)


def test_a_cycle_that_is_shorter_than_training_is_refused() -> None:
    cycle = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=2)
    with pytest.raises(TaskError, match="ends after 2 steps, and training has"):
        make_strategy(StrategyConfig(), replace(pooled(), schedule=cycle), torch.device("cpu"))


def test_without_a_schedule_the_rate_is_the_one_that_the_job_asks_for_now() -> None:
    """Who was told to lower it, and goes on from a checkpoint, has done so for a reason."""

    def strategy(rate: float) -> Any:
        task = replace(pooled(), optimizer=partial(torch.optim.SGD, lr=rate), schedule=None)
        return make_strategy(StrategyConfig(), task, torch.device("cpu"))

    again = strategy(0.01)
    again.load_state_dict(strategy(0.1).state_dict())
    again.reapply_hyperparameters(4)
    assert again.learning_rate == 0.01


def test_parameter_servers_follow_the_present_arguments_too() -> None:
    with single_rank_group():
        old, new = (
            make_strategy(
                method("parameterServer"),
                replace(pooled(), optimizer=partial(torch.optim.SGD, lr=rate), schedule=None),
                torch.device("cpu"),
            )
            for rate in (0.1, 0.01)
        )
        for strategy in (old, new):
            strategy.join(Group(0, 1, torch.device("cpu")))
            strategy.broadcast_initial_state()
        new.load_state_dict(old.state_dict())
        new.reapply_hyperparameters(4)
        assert new.learning_rate == 0.01


def test_what_the_optimizer_does_not_train_has_no_gradient_that_could_count() -> None:
    """It would grow for ever, and clip away that of the rest."""
    task = replace(pooled(), optimizer=lambda parameters: torch.optim.SGD(list(parameters)[-1:], lr=0.1), schedule=None)
    strategy: Any = make_strategy(StrategyConfig(), task, torch.device("cpu"))
    assert [p.requires_grad for p in strategy.model.parameters()][-2:] == [False, True]


@pytest.mark.more
def test_a_compiled_model_is_saved_under_its_own_names() -> None:
    plain, compiled = (
        make_strategy(StrategyConfig(), replace(pooled(), model=m), torch.device("cpu"))
        for m in (Pooled(), torch.compile(Pooled()))
    )
    assert compiled.state_dict()["model"].keys() == plain.state_dict()["model"].keys()
    compiled.load_state_dict(plain.state_dict())
    assert compiled.fingerprint() == plain.fingerprint()


@pytest.mark.more
def test_a_compiled_model_that_is_cut_is_saved_under_its_own_names() -> None:
    found, _ = run_on_ranks(2, trained, {"cut": SHARD}, compiled)
    assert set(found["cut"]) == set(Pooled().state_dict())


def test_a_packed_sequence_is_moved_as_torch_wants_it() -> None:
    packed = nn.utils.rnn.pack_sequence([torch.ones(2, 1), torch.ones(1, 1)])
    moved = to_device(packed, torch.device("meta"))
    assert moved.data.is_meta and not moved.batch_sizes.is_meta


class Sometimes(nn.Module):
    """What is said of each pass: whether it uses the second layer."""

    def __init__(self, *uses: bool) -> None:
        super().__init__()
        self.first, self.second, self._uses = nn.Linear(6, 6), nn.Linear(6, 6), iter(uses)

    @override
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.second(self.first(x)) if next(self._uses) else self.first(x)


def rehearsed(model: nn.Module, config: StrategyConfig) -> tuple[Any, Batch]:
    """One rank's strategy, and what it may train on. There must be a group."""
    task, cpu = replace(pooled(), model=model), torch.device("cpu")
    strategy, order = make_strategy(config, task, cpu), SampleOrder(seed=0, samples=8, batch_size=4)
    batch = next(training_batches(task, order, [order.batch_slice(0, 0, 1)], cpu))
    strategy.warm_up(batch)
    strategy.join(Group(0, 1, cpu))
    return strategy, batch


@pytest.mark.parametrize(
    ("uses", "what"), [([False], r"'second.weight' \(2 parameters\)"), ([True, False], "a parameter")]
)
def test_who_leaves_out_a_layer_that_the_others_wait_for_is_told_so(uses: list[bool], what: str) -> None:
    """A batch in parts is exchanged with the last one; the gradients of the first are there, but nobody would have sent them."""
    with single_rank_group():
        strategy, batch = rehearsed(Sometimes(True, *uses), StrategyConfig(accumulate=len(uses)))
        with pytest.raises(TaskError, match=f"has not used {what}, which earlier ones did"):
            strategy.step(batch)


@pytest.mark.more
def test_what_is_left_to_send_of_a_layer_waits_until_a_pass_uses_it() -> None:
    """The optimizer passes over it, whatever was sent."""
    found = []
    with single_rank_group():
        strategy, batch = rehearsed(
            Sometimes(False, True, False, False, True), StrategyConfig(compression=Compression(method="sign"))
        )
        for _ in range(4):
            strategy.step(batch)
            found.append(strategy.rank_local_state()["residual"]["second.weight"].clone())
    used, *others = found
    assert used.any() and [torch.equal(used, other) for other in others] == [True, True, False]


def test_a_warm_up_is_not_gone_through_again_step_by_step_after_a_restore() -> None:
    """At step 10^9 that would take an hour. The schedule behind the warm-up stands still in the first steps, and not in the checkpoint."""

    def schedule(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
        warm = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=2)
        then = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=100)
        return torch.optim.lr_scheduler.SequentialLR(optimizer, [warm, then], milestones=[2])

    task = replace(pooled(), schedule=schedule)
    strategy = make_strategy(StrategyConfig(), task, torch.device("cpu"))
    made = strategy.schedule  # type: ignore[attr-defined]
    for _ in range(5):
        made.step()
    strategy.reapply_hyperparameters(10**9)
    assert made.last_epoch == 5
