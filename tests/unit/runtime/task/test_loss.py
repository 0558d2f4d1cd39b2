"""A padded batch gives the same gradient however it is split, without `Task.weight`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from disttrain_contract.strategy import Privacy, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.microbatch import split_batch
from disttrain_runtime.task import Task, call_model
from disttrain_runtime.task import loss as loss_module
from disttrain_runtime.task.data import load_example_batch
from disttrain_runtime.task.loss import TokenCount, compute_loss
from disttrain_runtime.trainer.loop import add_derived_weight
from support.tasks.recipes import make_plain_task

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")
LENGTHS = (6, 2, 7, 3, 5, 8, 2, 4)
"""The model is probed on samples 0, 2, 4 and 7. With padding on the left, none of them shows a shift by its count."""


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
    return sum(map(cross_entropy, logits, labels)) / len(labels)


def compute_gradients(task: Task, parts: int) -> list[Tensor]:
    task.model.zero_grad()
    for part in split_batch(load_example_batch(task, 8, CPU), parts):
        loss = compute_loss(task, call_model(task.model, part.inputs), part.targets, empty=part.empty, terms=part.terms)
        torch.autograd.backward(loss * part.loss_fraction)
    return [param.grad.clone() for param in task.model.parameters() if param.grad is not None]


def assert_split_is_exact(task: Task) -> None:
    expected = compute_gradients(task, 1)
    derived = add_derived_weight(task, StrategyConfig(), CPU)
    for parts in (3, 8):
        torch.testing.assert_close(compute_gradients(derived, parts), expected)


WEIGHTED = nn.CrossEntropyLoss(torch.arange(1.0, 5.0))
TASKS: dict[str, Callable[[], Task]] = {
    "ignored": lambda: make_token_task(average_tokens),
    "zero": lambda: make_token_task(lambda o, t: average_tokens(o, t, ignore_index=0), 0),
    "shifted": lambda: make_token_task(average_next_tokens),
    "left": lambda: make_token_task(average_next_tokens, left=True),
    "channels": lambda: make_token_task(lambda o, t: cross_entropy(o.transpose(1, 2), t)),
    "smoothed": lambda: make_token_task(lambda o, t: 2 * average_tokens(o, t, label_smoothing=0.1)),
    "classes": lambda: make_token_task(lambda o, t: average_tokens(o, t, weight=torch.arange(1.0, 11.0))),
    "masked": lambda: make_token_task(lambda o, t: (o.square().sum(-1) * (t != 11)).sum() / (t != 11).sum(), 11),
    "selected": lambda: make_token_task(lambda o, t: cross_entropy(o[t != 0], t[t != 0]), 0),
    "samples": lambda: make_token_task(average_samples),
    "function": lambda: make_plain_task(loss=lambda o, t: cross_entropy(o, t, weight=torch.arange(1.0, 5.0))),
    "criterion": lambda: make_plain_task(loss=lambda o, t: 2 * WEIGHTED(o, t)),
    "partial": lambda: make_plain_task(loss=partial(cross_entropy, weight=torch.arange(1.0, 5.0))),
}


@pytest.mark.parametrize("name", TASKS)
def test_split_batch_gives_gradient_of_whole_batch(name: str) -> None:
    assert_split_is_exact(TASKS[name]())


def test_task_without_padding_gets_no_weight() -> None:
    """A weight costs a collective in each step."""
    for task in (make_plain_task(), make_token_task(average_tokens, padding=1)):
        assert add_derived_weight(task, StrategyConfig(), CPU).weight is None


def test_probe_leaves_model_unchanged() -> None:
    task = make_token_task(average_tokens)
    model: Any = task.model
    model.register_buffer("passes", torch.zeros(()))

    def record(module: Any, inputs: Any, output: Tensor) -> None:
        module.passes += 1
        module.output = output

    model.register_forward_hook(record)
    assert add_derived_weight(task, StrategyConfig(), CPU).weight is not None
    assert model.passes == 0 and not hasattr(model, "output")


def test_meta_model_is_probed_without_values() -> None:
    task = make_token_task(average_next_tokens)
    task.model.to("meta")
    assert add_derived_weight(task, StrategyConfig(), CPU).weight == TokenCount((1,), -100, (1, None))
    assert all(param.is_meta for param in task.model.parameters()) and task.model.training


def test_means_over_different_terms_are_refused() -> None:
    task = make_token_task(lambda o, t: average_tokens(o, t) + cross_entropy(o[:, 0], t[:, 0]))
    with pytest.raises(TaskError, match="the loss divides by .* Set Task.weight"):
        compute_gradients(add_derived_weight(task, StrategyConfig(), CPU), 2)
    assert compute_gradients(replace(task, weight=lambda labels: labels != -100), 2)


def test_padding_that_was_not_foreseen_is_refused() -> None:
    with pytest.raises(TaskError, match="the loss divides by 18 where 32 was expected"):
        compute_gradients(make_token_task(average_tokens), 2)


def test_privacy_refuses_mean_over_padded_tokens() -> None:
    config = StrategyConfig(privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0, delta=1e-5))
    with pytest.raises(TaskError, match="strategy.privacy does not support a loss that averages over the tokens"):
        add_derived_weight(make_token_task(average_tokens), config, CPU)
    assert add_derived_weight(make_token_task(average_samples), config, CPU).weight is None


@pytest.mark.more
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("name", ["llama", "gpt2", "t5", "whisper", "lora", "vit"])
def test_hub_model_is_weighted_by_tokens(name: str, is_large: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large model is not run, so its weight follows from the convention of the library."""
    from support.tasks.hub_models import make_task

    if is_large:
        monkeypatch.setattr(loss_module, "_MAX_PROBED_PARAMETERS", 0)
        monkeypatch.setattr(loss_module, "_probe_loss", lambda *_: [])
    assert_split_is_exact(make_task(name))


@pytest.mark.more
def test_hub_model_in_pairs_is_weighted_by_tokens() -> None:
    from support.tasks.hub_models import make_samples, make_task

    pairs = [(sample, sample["labels"]) for sample in make_samples("llama")]
    assert_split_is_exact(make_task("llama", train_data=pairs, loss=lambda outputs, _: outputs.loss))


@pytest.mark.more
def test_masked_language_model_is_weighted_by_tokens() -> None:
    """Some samples have no label at all."""
    import transformers

    from support.tasks.hub_models import WORDS, make_samples, make_task

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=WORDS, hidden_dropout_prob=0, attention_probs_dropout_prob=0, **sizes)
    samples = [s | {"labels": s["labels"].masked_fill(s["labels"] % 6 != 0, -100)} for s in make_samples("llama")]
    assert_split_is_exact(make_task("llama", model=transformers.BertForMaskedLM(config), train_data=samples))
