"""A padded batch gives the same gradient however it is split, or its loss is refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, ctc_loss, mse_loss

from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task, Weight, call_model
from disttrain_runtime.task.data import load_example_batch
from disttrain_runtime.task.loop.loop import add_transformers_weight
from disttrain_runtime.task.loss import MeanCheck, check_evaluation_loss, compute_loss
from disttrain_runtime.task.strategies import make_strategy
from disttrain_runtime.task.strategies.microbatch import split_batch
from support.tasks.recipes import make_plain_task

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")
PLAIN = StrategyConfig()
PRIVATE = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0, delta=1e-5))
LENGTHS = (6, 2, 7, 3, 5, 8, 2, 4)


def make_token_task(loss: Callable[[Tensor, Tensor], Tensor], padding: int = -100, *, left: bool = False) -> Task:
    """Make a task whose labels are padded to different degrees."""
    torch.manual_seed(0)
    tokens = torch.randint(1, 10, (len(LENGTHS), 8))
    mask = torch.arange(8) < torch.tensor(LENGTHS)[:, None]
    labels = tokens.masked_fill(~(mask.flip(1) if left else mask), padding)
    model = nn.Sequential(nn.Embedding(10, 8), nn.Linear(8, 10))
    return make_plain_task(model=model, train_data=list(zip(tokens, labels, strict=True)), loss=loss)


def average_tokens(logits: Tensor, labels: Tensor, **options: Any) -> Tensor:
    return cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


def average_next_tokens(logits: Tensor, labels: Tensor) -> Tensor:
    return average_tokens(logits[:, :-1], labels[:, 1:])


def average_samples(logits: Tensor, labels: Tensor) -> Any:
    return sum(map(cross_entropy, logits, labels, strict=True)) / len(labels)


def compute_gradients(task: Task, parts: int, config: StrategyConfig = PLAIN) -> list[Tensor]:
    """Return the gradients of one batch, after a warm-up on two samples as in the training loop."""
    task = add_transformers_weight(task, config)
    check = MeanCheck(task, config.privacy)
    for samples, count in ((2, 1), (8, parts)):
        task.model.zero_grad()
        for part in split_batch(load_example_batch(task, samples, CPU), count):
            outputs = call_model(task.model, part.inputs)
            loss = compute_loss(task, outputs, part.targets, empty=part.empty)
            check.validate(loss, outputs, part.targets, part.samples, part.terms)
            torch.autograd.backward(loss * part.loss_fraction)
    return [param.grad.clone() for param in task.model.parameters() if param.grad is not None]


def assert_split_is_exact(task: Task) -> None:
    expected = compute_gradients(task, 1)
    for parts in (3, 8):
        torch.testing.assert_close(compute_gradients(task, parts), expected)


def assert_needs_weight(task: Task, weight: Weight) -> None:
    for parts in (1, 3, 8):
        with pytest.raises(TaskError, match="Set Task.weight"):
            compute_gradients(task, parts)
    assert_split_is_exact(replace(task, weight=weight))


def average_mask(logits: Tensor, labels: Tensor) -> Tensor:
    return (logits.square().sum(-1) * (labels != 11)).sum() / (labels != 11).sum()


CLASSES, WORDS = torch.arange(1.0, 5.0), torch.arange(1.0, 11.0)
CRITERION = nn.CrossEntropyLoss(CLASSES)
WEIGHTED_TASKS: dict[str, tuple[Callable[[], Task], Weight]] = {
    "ignored": (lambda: make_token_task(average_tokens), lambda t: t != -100),
    "zero": (lambda: make_token_task(partial(average_tokens, ignore_index=0), 0), lambda t: t != 0),
    "shifted": (lambda: make_token_task(average_next_tokens), lambda t: t[:, 1:] != -100),
    "left": (lambda: make_token_task(average_next_tokens, left=True), lambda t: t[:, 1:] != -100),
    "channels": (lambda: make_token_task(lambda o, t: cross_entropy(o.transpose(1, 2), t)), lambda t: t != -100),
    "smoothed": (
        lambda: make_token_task(lambda o, t: 2 * average_tokens(o, t, label_smoothing=0.1)),
        lambda t: t != -100,
    ),
    "two heads": (
        lambda: make_token_task(lambda o, t: (average_tokens(o, t) + average_tokens(-o, t)) / 2),
        lambda t: t != -100,
    ),
    "classes": (
        lambda: make_token_task(partial(average_tokens, weight=WORDS)),
        lambda t: WORDS[t.clamp(min=0)] * (t != -100),
    ),
    "masked": (lambda: make_token_task(average_mask, 11), lambda t: t != 11),
    "selected": (lambda: make_token_task(lambda o, t: cross_entropy(o[t != 0], t[t != 0]), 0), lambda t: t != 0),
    "selected mean": (lambda: make_token_task(lambda o, t: o[t != 0].square().mean(), 0), lambda t: t != 0),
    "criterion": (lambda: make_plain_task(loss=lambda o, t: 2 * CRITERION(o, t)), lambda t: CLASSES[t]),
    "partial": (lambda: make_plain_task(loss=partial(cross_entropy, weight=CLASSES)), lambda t: CLASSES[t]),
}


@pytest.mark.parametrize("name", WEIGHTED_TASKS)
def test_mean_over_unequal_samples_needs_weight(name: str) -> None:
    make_task, weight = WEIGHTED_TASKS[name]
    assert_needs_weight(make_task(), weight)


UNWEIGHTED_TASKS: dict[str, Callable[[], Task]] = {
    "plain": make_plain_task,
    "unpadded": lambda: make_token_task(average_tokens, padding=1),
    "samples": lambda: make_token_task(average_samples),
    "constant divisor": lambda: make_token_task(lambda o, t: o.square().mean() / 5),
}


@pytest.mark.parametrize("name", UNWEIGHTED_TASKS)
def test_mean_over_samples_needs_no_weight(name: str) -> None:
    task = UNWEIGHTED_TASKS[name]()
    assert add_transformers_weight(task, PLAIN).weight is None, "a weight costs a collective in each step"
    assert_split_is_exact(task)


def test_weight_with_wrong_padding_label_is_refused() -> None:
    task = WEIGHTED_TASKS["zero"][0]()
    with pytest.raises(
        TaskError, match="the loss divides by 10 where 16 was expected.*the label that your loss ignores"
    ):
        compute_gradients(replace(task, weight=lambda labels: labels != -100), 1)
    assert compute_gradients(replace(task, weight=lambda labels: torch.ones(len(labels))), 1)


def test_changing_scale_is_accepted() -> None:
    assert compute_gradients(make_token_task(lambda o, t: o.square().mean() / o.detach().std()), 3)


def test_two_heads_on_two_samples_are_refused() -> None:
    task = WEIGHTED_TASKS["two heads"][0]()
    with pytest.raises(TaskError, match="the loss divides by 10 where 16 was expected"):
        compute_gradients(task, 4)


def make_named_targets_task(loss: Callable[[Tensor, dict[str, Tensor]], Tensor]) -> Task:
    task = make_token_task(average_tokens)
    return replace(task, train_data=[(x, {"first": y, "second": y}) for x, y in task.train_data], loss=loss)


def test_two_named_heads_on_two_samples_are_refused() -> None:
    task = make_named_targets_task(lambda o, t: (average_tokens(o, t["first"]) + average_tokens(-o, t["second"])) / 2)
    with pytest.raises(TaskError, match="the loss divides by 10 where 16 was expected"):
        compute_gradients(task, 4)


def test_weight_for_each_key_is_refused() -> None:
    task = make_named_targets_task(lambda o, t: average_samples(o, t["first"]))
    with pytest.raises(TaskError, match="weight returned 2 numbers for 8 samples. The targets are a dict"):
        compute_gradients(replace(task, weight=lambda targets: torch.ones(len(targets))), 1)
    assert_split_is_exact(replace(task, weight=lambda targets: torch.ones(len(targets["first"]))))


def test_padded_evaluation_needs_weight() -> None:
    task = make_token_task(average_tokens)
    batch = load_example_batch(task, 8, CPU)
    with torch.no_grad():
        outputs = call_model(task.model, batch.inputs)
        with pytest.raises(TaskError, match="the loss divides by 37 where 64 was expected"):
            check_evaluation_loss(task, outputs, batch.targets)
        check_evaluation_loss(replace(task, loss=average_samples), outputs, batch.targets)
        check_evaluation_loss(replace(task, weight=lambda labels: labels != -100), outputs, batch.targets)


def test_means_over_different_terms_are_refused() -> None:
    task = make_token_task(lambda o, t: average_tokens(o, t) + cross_entropy(o[:, 0], t[:, 0]))
    with pytest.raises(TaskError, match="the loss divides by .* Set Task.weight"):
        compute_gradients(task, 2)
    assert compute_gradients(replace(task, weight=lambda labels: labels != -100), 2)


@pytest.mark.slow
def test_compiled_loss_needs_weight_unless_targets_are_classes() -> None:
    compile_loss = partial(torch.compile, backend="aot_eager", dynamic=True)
    task = make_token_task(compile_loss(average_tokens))
    with pytest.raises(TaskError, match="compiled code.*Set Task.weight"):
        compute_gradients(task, 1)
    with pytest.raises(TaskError, match="compiled code.*Set Task.weight"):
        compute_gradients(replace(task, loss=lambda o, t: task.loss(o, t) / 2 + o.mean()), 1)
    assert compute_gradients(replace(task, weight=lambda labels: labels != -100), 1)
    assert compute_gradients(make_plain_task(loss=compile_loss(lambda o, t: cross_entropy(o, t))), 1)


@pytest.mark.parametrize("name", WEIGHTED_TASKS)
def test_privacy_refuses_mean_over_unequal_samples(name: str) -> None:
    with pytest.raises(TaskError, match="strategy.privacy does not support a loss that averages over the tokens"):
        compute_gradients(WEIGHTED_TASKS[name][0](), 3, PRIVATE)


def test_worker_privacy_accepts_mean_over_pairs() -> None:
    config = StrategyConfig(privacy=replace(PRIVATE.privacy, unit="worker"))
    assert compute_gradients(make_plain_task(loss=lambda o, _: (o @ o.T).mean()), 1, config)
    with pytest.raises(TaskError, match="the loss divides by 37 for 8 samples, but by 10 for 2"):
        compute_gradients(make_token_task(average_tokens), 1, config)


def test_privacy_accepts_samples_of_equal_weight() -> None:
    assert compute_gradients(make_token_task(average_samples), 3, PRIVATE)
    task = make_token_task(average_tokens, padding=1)
    for _, labels in task.train_data:
        labels[:2] = -100
    assert compute_gradients(task, 3, PRIVATE)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["llama", "gpt2", "t5", "whisper", "lora", "vit"])
def test_hub_model_is_weighted_by_tokens(name: str) -> None:
    from support.tasks.hub_models import make_task

    assert_split_is_exact(make_task(name))


@pytest.mark.slow
def test_hub_model_in_pairs_is_weighted_by_tokens() -> None:
    from support.tasks.hub_models import make_samples, make_task

    pairs = [(sample, sample["labels"]) for sample in make_samples("llama")]
    assert_split_is_exact(make_task("llama", train_data=pairs, loss=lambda outputs, _: outputs.loss))


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda outputs, labels: average_samples(outputs.logits[:, :-1], labels[:, 1:]),
        lambda outputs, _: mse_loss(outputs.logits, torch.zeros_like(outputs.logits)),
    ],
    ids=["samples", "fused"],
)
def test_hub_model_with_other_mean_needs_weight(loss: Callable[[Any, Tensor], Tensor]) -> None:
    from support.tasks.hub_models import make_task

    assert_needs_weight(make_task("llama", loss=loss), lambda labels: torch.ones(len(labels)))


@pytest.mark.slow
def test_masked_language_model_needs_weight() -> None:
    """Some samples have no label at all."""
    import transformers

    from support.tasks import hub_models

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    no_dropout = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
    model = transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=hub_models.WORDS, **no_dropout, **sizes))
    texts = hub_models.make_samples("llama")
    samples = [text | {"labels": text["labels"].masked_fill(text["labels"] % 6 != 0, -100)} for text in texts]
    assert_needs_weight(hub_models.make_task("llama", model=model, train_data=samples), hub_models.is_label)


def compute_ctc(logits: Tensor, labels: Tensor, **options: Any) -> Tensor:
    count = len(labels)
    return ctc_loss(logits.log_softmax(2).transpose(0, 1), labels[:, :2], [8] * count, [2] * count, **options)


SUMS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "cross-entropy": partial(average_tokens, reduction="sum"),
    "ctc": partial(compute_ctc, reduction="sum"),
    "ctc without infinity": partial(compute_ctc, reduction="sum", zero_infinity=True),
    "by hand": lambda o, _: 0.5 * o.square().sum(),
    "beside a mean": lambda o, _: o.mean() + mse_loss(o, torch.zeros_like(o), reduction="sum"),
}


@pytest.mark.parametrize("name", SUMS)
def test_sum_is_refused(name: str) -> None:
    with pytest.raises(TaskError, match="the loss is a sum over the samples"):
        compute_gradients(make_token_task(SUMS[name]), 2)


@pytest.mark.parametrize(
    "loss",
    [
        compute_ctc,
        lambda o, t: o.square().sum() / len(t),
        lambda o, _: (2 * o.square().mean(0)).sum(),
        lambda o, t: average_tokens(o, t, reduction="sum") * (1 / len(t)),
    ],
)
def test_divided_sum_is_accepted(loss: Callable[[Tensor, Tensor], Tensor]) -> None:
    assert_split_is_exact(make_token_task(loss))


def test_nan_is_not_taken_for_a_sum() -> None:
    task = make_token_task(lambda o, t: (o * torch.nan).sum() * (1 / len(t)))
    assert compute_gradients(task, 2)[-1].isnan().all()


def test_weighted_means_of_a_model_are_accepted() -> None:
    rows = torch.ones(2, 4, requires_grad=True)
    loss = (torch.tensor([0.3, 0.7]) * torch.stack([rows.mean(), rows.square().mean()])).sum()
    MeanCheck(make_plain_task(loss=lambda own, _: own), None).validate(loss, loss, torch.zeros(2), 2, 2)


@pytest.mark.parametrize(
    ("loss", "depends"),
    [
        (cross_entropy, False),
        (lambda o, t: cross_entropy(o, t.clamp_(min=0)), False),
        (lambda o, t: cross_entropy(o + torch.randn_like(o), t), False),
        (lambda o, _: cross_entropy(o @ o.T, torch.arange(len(o))), True),
        (lambda o, _: o.square().sum() / 8, True),
        (lambda o, _: o.square().max(), True),
    ],
    ids=["mean", "in place", "random", "contrastive", "fixed size", "maximum"],
)
def test_split_dependence_is_noted(loss: Callable[[Tensor, Tensor], Tensor], depends: bool) -> None:
    torch.manual_seed(0)
    task = make_plain_task(loss=loss)
    strategy = make_strategy(PLAIN, task, CPU)
    with single_rank_group():
        strategy.warm_up(load_example_batch(task, 2, CPU))
    assert bool(strategy.plan.batch_dependence) == depends
