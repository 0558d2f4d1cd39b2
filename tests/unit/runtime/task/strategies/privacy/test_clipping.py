"""Which models DP-SGD accepts, and the clipped gradients in a single process."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("opacus")

import torch
from torch import Tensor, nn

from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch, load_example_batch, training_batches
from disttrain_runtime.task.loop.loop import add_transformers_weight
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import StrategyHooks, make_strategy
from disttrain_runtime.task.strategies.privacy.dp_sgd import DPSGD
from disttrain_runtime.task.strategies.privacy.per_sample_clipping import PerSampleClipper
from disttrain_runtime.task.strategies.privacy.sequential_clipping import SequentialClipper
from disttrain_runtime.task.strategies.privacy.validation import check_samples_independent
from support.cases import slow
from support.scenarios.reference import sum_clipped_gradients
from support.tasks import basic

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")
PRIVACY = Privacy(noise_multiplier=1.1, max_grad_norm=0.5, delta=1e-3)
SIZES: dict[str, Any] = {"steps": 12, "samples": 60, "batch_size": 10}


class OptionalBranch(nn.Module):
    """Calls its second layer once per entry of `uses`, and adds the output only where the entry is true."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(12, 2), nn.Linear(12, 2)
        self.uses: tuple[bool, ...] = (False,)

    def forward(self, inputs: Tensor) -> Any:
        outputs = [self.second(inputs) for _ in self.uses]
        return self.first(inputs) + sum(output for output, used in zip(outputs, self.uses, strict=True) if used)


class FlattenedTokens(nn.Module):
    """Gives its layer one row per token, so that each token would be clipped separately."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 2)

    def forward(self, inputs: Tensor) -> Any:
        return self.head(inputs.reshape(-1, 4)).view(len(inputs), 3, 2).mean(1)


class ScalarParameter(nn.Linear):
    def __init__(self) -> None:
        super().__init__(12, 2)
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.scale * super().forward(inputs)


class LanguageModel(nn.Module):
    """If `is_tied`, uses the embedding's weight outside its layer in place of an output layer."""

    def __init__(self, *, is_tied: bool) -> None:
        super().__init__()
        self.words, self.body = nn.Embedding(16, 8, padding_idx=0), nn.Linear(8, 8)
        self.head = None if is_tied else nn.Linear(8, 16)

    def forward(self, inputs: Tensor) -> Any:
        hidden = self.body(self.words((4 * inputs.abs()).long().clamp(max=15))).mean(1)
        return hidden @ self.words.weight.T if self.head is None else self.head(hidden)


class CircularConvolution(nn.Module):
    """Opacus computes its per-sample gradients as if it padded with zeros."""

    def __init__(self) -> None:
        super().__init__()
        self.conv, self.head = nn.Conv1d(1, 4, 11, padding=5, padding_mode="circular"), nn.Linear(48, 16)

    def forward(self, inputs: Tensor) -> Any:
        return self.head(self.conv(inputs.unsqueeze(1)).flatten(1))


class LayerScale(nn.Module):
    """Has a parameter of its own, so Opacus has no formula for it and runs it again for each sample."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.scale = nn.Linear(12, 12), nn.Parameter(torch.ones(12))

    def forward(self, inputs: Tensor) -> Any:
        return self.scale * self.layer(inputs).tanh()


def collate_twice(samples: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    inputs, targets = torch.utils.data.default_collate(samples)
    return inputs.repeat(2, 1), targets.repeat(2)


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def build_task(**fields: Any) -> Task:
    return replace(basic.build(**SIZES, noise=0, dropout=0, norm=False), **fields)


def make_clipper(model: nn.Module, **fields: Any) -> PerSampleClipper:
    strategy = make_strategy(StrategyConfig(privacy=PRIVACY, **fields), build_task(model=model), CPU)
    with single_rank_group():
        strategy.join(Group(0, 1, CPU))
    assert isinstance(strategy.privacy, DPSGD)
    return strategy.privacy.clipper


def load_batch(step: int = 0, **task_fields: Any) -> Batch:
    order = SampleOrder(seed=0, samples=SIZES["samples"], batch_size=SIZES["batch_size"])
    return next(training_batches(build_task(**task_fields), order, [order.batch_slice(step, 0, 1)], CPU))


def test_unused_layer_does_not_affect_next_pass() -> None:
    model = OptionalBranch()
    clipper = make_clipper(model)

    def compute_sums(step: int, *uses: bool) -> list[Tensor]:
        model.uses = uses
        return clipper.sum_clipped_gradients(load_batch(step))[1]

    expected = compute_sums(1, True)
    assert [bool(total.any()) for total in expected] == [True] * 4
    assert [bool(total.any()) for total in compute_sums(0, False)] == [True, True, False, False]
    assert all(map(torch.equal, compute_sums(1, True), expected, strict=True))
    with pytest.raises(TaskError, match="only their sum is known for 'second.weight'"):
        compute_sums(1, True, False)


@pytest.mark.parametrize("model_class", [ScalarParameter, CircularConvolution])
def test_warm_up_accepts_model(model_class: type[nn.Module]) -> None:
    make_clipper(model_class()).warm_up(load_batch())


def test_layer_must_see_one_row_per_sample() -> None:
    cases = [
        (make_clipper(FlattenedTokens()), load_batch(), "'head.weight' saw 30"),
        (make_clipper(nn.Linear(12, 2)), load_batch(collate=collate_twice), "'weight' saw 20"),
    ]
    for clipper, batch, message in cases:
        for run in (clipper.sum_clipped_gradients, clipper.warm_up):
            with pytest.raises(TaskError, match=f"{message} rows for a batch of 10"):
                run(batch)


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_warm_up_rejects_weight_used_outside_its_layer(precision: str) -> None:
    """Opacus would see only part of that weight's gradient."""
    untied = LanguageModel(is_tied=False)
    make_clipper(untied, precision=precision).warm_up(load_batch())
    assert all(p.grad is None and vars(p)["grad_sample"] is None for p in untied.parameters())
    with pytest.raises(TaskError, match="only their sum is known for 'words.weight'"):
        make_clipper(LanguageModel(is_tied=True), precision=precision).warm_up(load_batch())


def test_activation_checkpointing_keeps_clipped_gradients() -> None:
    sums = []
    for checkpointing in (False, True):
        torch.manual_seed(0)
        clipper = make_clipper(nn.Sequential(LayerScale(), nn.Linear(12, 2)), activation_checkpointing=checkpointing)
        sums.append(clipper.sum_clipped_gradients(load_batch())[1])
    torch.testing.assert_close(sums[0], sums[1])


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        (nn.BatchNorm1d(12, affine=False, track_running_stats=False), "batch normalization"),
        (nn.Embedding(4, 4, scale_grad_by_freq=True), "scale_grad_by_freq"),
        (nn.EmbeddingBag(4, 4, max_norm=1.0), "max_norm"),
    ],
)
def test_layers_that_mix_samples_are_rejected(layer: nn.Module, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        check_samples_independent(nn.Sequential(layer, nn.Linear(12, 2)))


def test_frozen_batch_norm_is_accepted() -> None:
    check_samples_independent(nn.Sequential(nn.BatchNorm1d(12, affine=False), nn.Linear(12, 2)))


def sum_after_warm_up(task: Task, **fields: Any) -> tuple[type, list[Tensor]]:
    """Return the class of the clipper that a job would use, and its sums for the whole data."""
    config = StrategyConfig(privacy=PRIVACY, **fields)
    task = add_transformers_weight(task, config)
    strategy = make_strategy(config, task, CPU, StrategyHooks(enter=partial(lambda *_: None, threading.Lock())))
    with single_rank_group():
        strategy.warm_up(load_example_batch(task, 2, CPU))
    clipper = strategy.privacy.clipper
    return type(clipper), clipper.sum_clipped_gradients(load_example_batch(task, len(task.train_data), CPU))[1]


@pytest.mark.parametrize(
    ("make_model", "kind"),
    [
        (lambda: LayerScale().eval(), PerSampleClipper),
        (FlattenedTokens, SequentialClipper),
        (partial(LanguageModel, is_tied=True), SequentialClipper),
    ],
    ids=["root parameter", "flattened", "tied"],
)
def test_sums_match_the_formula(make_model: Any, kind: type) -> None:
    task = build_task(model=make_model())
    expected = sum_clipped_gradients(task, range(len(task.train_data)), PRIVACY.max_grad_norm)
    found, sums = sum_after_warm_up(task)
    assert found is kind
    torch.testing.assert_close(sums, expected)


class Words(nn.Module):
    def __init__(self, *, is_tied: bool) -> None:
        super().__init__()
        self.table, self.head = nn.Embedding(2, 8, padding_idx=0), nn.Linear(8, 2)
        if is_tied:
            self.head.weight = self.table.weight

    def forward(self, inputs: Tensor) -> Any:
        return self.head(self.table((inputs > 0).long()).sum(1))


@pytest.mark.parametrize("is_tied", [False, True])
def test_padding_row_is_trained_only_if_it_is_tied(is_tied: bool) -> None:
    task = build_task(model=Words(is_tied=is_tied))
    expected = sum_clipped_gradients(task, range(len(task.train_data)), PRIVACY.max_grad_norm)
    strategy = make_strategy(StrategyConfig(privacy=PRIVACY), task, CPU)
    with single_rank_group():
        strategy.warm_up(load_example_batch(task, 2, CPU))
        strategy.join(Group(0, 1, CPU))
        privacy = strategy.privacy
        _, sums = privacy.clipper.sum_clipped_gradients(load_example_batch(task, len(task.train_data), CPU))
        torch.testing.assert_close(sums, expected)
        privacy.budget = SimpleNamespace(derive_noise_key=lambda *_: b"key")
        privacy.forward_backward(load_batch())
    assert isinstance(privacy.clipper, PerSampleClipper)
    assert task.model.table.weight.grad.any(dim=1).tolist() == [is_tied, True]


@pytest.mark.parametrize("name", ["lora", *slow("llama", "gpt2", "t5", "whisper", "vit")])
def test_hub_model_matches_the_formula(name: str) -> None:
    from support.tasks.hub_models import make_samples, make_task

    task = make_task(name, train_data=make_samples(name, 8))
    expected = sum_clipped_gradients(task, range(8), PRIVACY.max_grad_norm)
    task.model.eval()
    torch.testing.assert_close(sum_after_warm_up(task, accumulate=3)[1], expected)


def test_padded_lora_matches_opacus() -> None:
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    from support.tasks.hub_models import IGNORED, make_model, make_samples, make_task

    samples = make_samples("lora", 8)
    samples[3]["labels"].fill_(IGNORED)
    model, batch = GradSampleModule(make_model("lora")), torch.utils.data.default_collate(samples)
    labels = batch.pop("labels")[:, 1:]
    losses = nn.functional.cross_entropy(model(**batch).logits[:, :-1].transpose(1, 2), labels, reduction="none")
    (losses.sum(1) / (labels != IGNORED).sum(1).clamp(min=1)).mean().backward()
    sgd = torch.optim.SGD(model.parameters())
    opacus = DPOptimizer(sgd, noise_multiplier=0, max_grad_norm=PRIVACY.max_grad_norm, expected_batch_size=8)
    opacus.clip_and_accumulate()
    norms = torch.cat([param.grad_sample.flatten(1) for param in opacus.params], 1).norm(dim=1)
    assert ((norms > 0) & (norms < PRIVACY.max_grad_norm)).any(), "clipping would hide a wrong scale"
    kind, sums = sum_after_warm_up(make_task("lora", train_data=samples))
    assert kind is PerSampleClipper
    torch.testing.assert_close(sums, [param.summed_grad for param in opacus.params])


@pytest.mark.parametrize(
    "loss",
    [
        partial(nn.functional.cross_entropy, weight=torch.tensor([1.0, 9.0])),
        lambda outputs, _: nn.functional.cross_entropy(outputs @ outputs.T, torch.arange(len(outputs))),
    ],
    ids=["class weights", "contrastive"],
)
def test_loss_that_needs_a_batch_is_refused(loss: Any) -> None:
    with pytest.raises(TaskError, match="the mean of the samples' own losses"):
        sum_after_warm_up(build_task(model=FlattenedTokens(), loss=loss))


class CenteredByFirstBatch(FlattenedTokens):
    def forward(self, inputs: Tensor) -> Any:
        if not hasattr(self, "center"):
            self.register_buffer("center", inputs.mean(0))
        return super().forward(inputs - self.center)


def test_buffer_from_first_batch_is_refused() -> None:
    with pytest.raises(TaskError, match="the buffer 'center' changes in training"):
        sum_after_warm_up(build_task(model=CenteredByFirstBatch()))
