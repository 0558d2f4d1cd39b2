"""Computes the loss of a `Task` for all plans, and checks the terms of its mean.

The gradient of a split batch equals the gradient of the whole batch only if each part is weighted by the number of
terms in its mean, such as the tokens that are not padding. These numbers are needed before the forward pass. They come
from `Task.weight` or from the convention of transformers, and otherwise all samples weigh the same. `MeanCheck` reads
the denominators from the autograd graph in every step, and refuses a loss that contradicts them.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_contract.strategy import WORKER, Privacy
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import OWN_LOOP_ADVICE, Task, get_model_loss, zero_loss
from disttrain_runtime.torch_compat.autograd import (
    get_input_metadata,
    get_saved_other,
    get_saved_reduction,
    get_saved_self_sym_numel,
    get_saved_target,
    get_saved_total_weight,
    get_saved_weight,
    is_summing_loss,
)
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_map, tree_map_only

IGNORE_INDEX = -100
"""The label that torch's losses skip by default."""
_WEIGHT_ADVICE = (
    "Set Task.weight to a function that returns the weight of each target, such as `lambda labels: labels != PAD`, "
    "where PAD is the label that your loss ignores. Use `labels[:, 1:] != PAD` if the loss shifts the labels, and "
    "`torch.ones(len(labels))` if all samples weigh the same. The function gets only the targets, so make a mask part "
    "of them"
)


@dataclass(frozen=True)
class TokenCount:
    """The `Task.weight` of a text generation model of transformers, which counts the labels that are not ignored.

    Unlike a task's own function, it is called with the inputs of the model.

    Attributes:
        key: The input that holds the labels.
        first: The first position that counts. A causal language model never predicts the first token.
    """

    key: str
    first: int = 0

    def __call__(self, inputs: Mapping[str, Tensor]) -> Tensor:
        """Return whether each token counts, with the shape (samples, tokens)."""
        return inputs[self.key][..., self.first :].cpu().long() != IGNORE_INDEX


def get_transformers_weight(model: nn.Module, inputs: Any) -> TokenCount | None:
    """Return the terms that a text generation model of transformers averages over, or None for any other model."""
    labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
    if not isinstance(labels, Tensor) or labels.dim() != 2 or labels.is_floating_point():
        return None
    base: Any = next((module for module in model.modules() if hasattr(type(module), "can_generate")), None)
    if base is None or not base.can_generate():
        return None
    if base.config.is_encoder_decoder:
        return TokenCount("labels")
    if "shift_labels" in inputs:
        return TokenCount("shift_labels")
    # Only the library's shared loss function is known to shift the labels. Prompt tuning puts tokens before them.
    is_shared = "loss_function" in inspect.unwrap(type(base).forward).__code__.co_names
    return TokenCount("labels", first=1) if is_shared and not hasattr(model, "prompt_encoder") else None


def compute_loss(task: Task, outputs: Any, targets: Any, *, empty: bool = False) -> Tensor:
    """Return the mean loss of a batch or a microbatch, given the result of `call_model`.

    Args:
        task: Provides the loss.
        outputs: The outputs of the model.
        targets: The targets of the same samples.
        empty: Whether the mean has no terms. The result is then a zero that depends on the outputs.

    Raises:
        TaskError: The loss is not a scalar that can be differentiated.
    """
    return zero_loss(outputs) if empty else _check_loss(task.loss(outputs, targets))


def _check_loss(loss: object) -> Tensor:
    """Return the value of the task's loss function after checking that it can be differentiated.

    Raises:
        TaskError: It is not a scalar tensor, or it does not require gradients although they are enabled.
    """
    if isinstance(loss, (tuple, list, Mapping)):
        raise TaskError(
            f"Task: loss must return a scalar tensor, but returned a {type(loss).__name__} of {len(loss)} values. "
            f"Return their sum if all parameters minimize it. {OWN_LOOP_ADVICE}"
        )
    if not isinstance(loss, Tensor):
        problem = type(loss).__name__
    elif loss.dim():
        problem = f"a tensor of shape {tuple(loss.shape)}"
    elif not loss.requires_grad and torch.is_grad_enabled():
        problem = "a tensor that does not require gradients"
    else:
        return loss
    raise TaskError(f"Task: loss must return a scalar tensor that depends on the parameters, but returned {problem}")


@dataclass(frozen=True, slots=True)
class _Mean:
    """A division in the graph of a loss.

    Attributes:
        count: The denominator.
        tolerance: Its relative rounding error.
        labels: For a cross-entropy or negative log-likelihood loss, the number of its labels, ignored ones included.
        is_per_sample: Whether it is part of a sum that is divided by the number of samples, as in a loop over them.
    """

    count: float
    tolerance: float
    labels: int | None
    is_per_sample: bool

    @property
    def is_counting(self) -> bool:
        """Whether the denominator may count terms, unlike a scale such as the norm of a tensor."""
        return self.labels is not None or self.matches(round(self.count, 0))

    def matches(self, terms: float) -> bool:
        return math.isclose(self.count, terms, rel_tol=self.tolerance)


class MeanCheck:
    """Refuses a loss that does not average over the terms by which its samples are weighted.

    Args:
        task: The task to train.
        privacy: The job's `strategy.privacy`, which needs the same number of terms from every sample.
    """

    def __init__(self, task: Task, privacy: Privacy | None) -> None:
        self._task = task
        self._privacy = privacy
        self._may_be_sum = True
        self._first_batches: dict[int, tuple[int, Sequence[_Mean]]] = {}
        """By the number of means in the loss: the size of the first batch that had so many, and its means."""

    def validate(self, loss: Tensor, outputs: Any, targets: Any, samples: int, terms: float | None) -> None:
        """Check the loss of a training batch or microbatch.

        Args:
            loss: The result of `compute_loss`, with its graph.
            outputs: The outputs of the model.
            targets: The targets of the same samples.
            samples: The number of samples.
            terms: The sum of their weights, or None if they do not count.

        Raises:
            TaskError: The gradient or the reported losses would depend on how the samples are split into batches.
        """
        task = self._task
        if terms is None:
            return
        means = _find_means(loss, targets, samples)
        if task.weight is not None and not isinstance(task.weight, TokenCount):
            # A task's own weights are trusted, unless they count every token, as with the wrong padding label.
            if means and len(means) == 1 and means[0].labels == terms != samples:
                _check_terms(means, terms, samples)
        elif task.weight is not None:
            if not means and task.loss is not get_model_loss and loss is not getattr(outputs, "loss", None):
                raise self._make_error("it is unknown whether the loss averages over the model's labels")
            _check_terms(means or (), terms, samples)
        elif means is None:
            if not isinstance(targets, Tensor) or targets.dim() > 1 or _has_negative_labels(targets):
                raise self._make_error("the loss is computed in compiled code, which hides what it averages over")
        else:
            self._may_be_sum = self._may_be_sum and not check_not_summed(task, loss, outputs, targets, samples)
            # A private job cannot set weights, so its samples may ignore equally many labels.
            if self._privacy is None:
                _check_terms(means, None, samples)
            elif self._privacy.unit == WORKER:  # Whole updates are clipped, so a loss may also compare samples.
                means = [mean for mean in means if mean.labels is not None]
            self._check_terms_per_sample(means, samples)

    def _check_terms_per_sample(self, means: Sequence[_Mean], samples: int) -> None:
        """Check that each denominator is a constant, or a constant multiple of the number of samples.

        This finds a mean over a mask or a selection, of which the graph shows nothing but the denominator.
        """
        means = [mean for mean in means if not mean.is_per_sample]
        first_samples, first_means = self._first_batches.setdefault(len(means), (samples, means))
        for mean, first in zip(means, first_means, strict=True):
            is_expected = mean.matches(first.count * samples / first_samples) or mean.matches(first.count)
            if not is_expected and mean.is_counting and first.is_counting:
                raise self._make_error(
                    f"the loss divides by {mean.count:g} for {samples} samples, but by {first.count:g} for "
                    f"{first_samples}"
                )

    def _make_error(self, cause: str) -> TaskError:
        if self._privacy is not None:
            return TaskError(
                f"Task: {cause}. strategy.privacy does not support a loss that averages over the tokens of padded "
                "samples, or over class weights, because a sample's gradient would depend on the other samples in its "
                "batch. Use samples of equal length, or give Task.loss a function that returns the mean of the "
                "samples' own losses"
            )
        return TaskError(f"Task: {cause}, so the gradient could depend on how the batch is split. {_WEIGHT_ADVICE}")


def check_not_summed(task: Task, loss: Tensor, outputs: Any, targets: Any, samples: int) -> bool:
    """Refuse a loss that adds up its samples, because each rank's part would count as the mean of the whole batch.

    A plain sum beside a mean may be a penalty on the weights, so it counts only if the loss has nothing else.

    Returns:
        Whether this batch is conclusive, so that no further batch needs the check.

    Raises:
        TaskError: The graph of the loss ends in such a sum.
    """
    reductions = _list_undivided_reductions(loss)
    is_plain_sum = bool(reductions) and all(_is_sum_over_samples(node, samples) for node in reductions)
    if not (is_plain_sum or any(map(is_summing_loss, reductions))):
        return samples > 1
    if not 0 < abs(loss.item()) < math.inf:
        return False
    if not _is_unchanged_by_repeats(task, loss, outputs, targets):
        raise TaskError(
            "Task: the loss is a sum over the samples, so it would depend on the number of ranks. Return their mean: "
            'use reduction="mean", or ctc_loss_reduction="mean" in a speech model of transformers, or divide the sum '
            "by len(targets) as the last operation"
        )
    return True


@torch.no_grad()
def _is_unchanged_by_repeats(task: Task, loss: Tensor, outputs: Any, targets: Any) -> bool:
    """Return whether the loss is known to be the same if each sample is there twice, which shows that it is a mean."""
    with suppress(Exception):  # A scalar cannot be repeated, so this fails for a loss that the model has computed.
        doubled = tree_map_only(Tensor, lambda rows: torch.cat([rows, rows]), (outputs, targets))
        is_repeated = bool(_list_tensors(outputs))
        return is_repeated and math.isclose(
            task.loss(*doubled), loss, rel_tol=max(1e-4, 4 * torch.finfo(loss.dtype).eps)
        )
    return False


def has_class_weights(loss: Tensor) -> bool:
    """Return whether a loss divides by the weights of its classes, so that they cancel for a single sample."""
    nodes = _list_undivided_reductions(loss)
    return any(node.name().startswith("NllLoss") and get_saved_weight(node) is not None for node in nodes)


def _list_undivided_reductions(loss: Tensor) -> list[Any]:
    """Return the nodes at which the scalar operations at the end of a graph begin, or have their last division."""
    nodes: list[Any] = [loss.grad_fn] if loss.grad_fn is not None else []
    seen, reductions = set(nodes), []
    for node in nodes:
        sources = {each for each, index in node.next_functions if each and not get_input_metadata(each)[index].shape}
        if node.name().startswith("Div") or not sources:
            reductions.append(node)
        else:
            nodes += sources - seen
            seen |= sources
    return reductions


def _is_sum_over_samples(node: Any, samples: int) -> bool:
    if node.name() != "SumBackward0":
        return False
    source, index = node.next_functions[0]
    has_rows = get_input_metadata(source)[index].shape[0] % samples == 0
    factors = [each for each, _ in source.next_functions if each] if source.name().startswith("Mul") else []
    is_weighted_terms = any(each.name().startswith("Stack") for each in factors)
    return bool(has_rows) and not is_weighted_terms and not source.name().startswith(("Div", "Mean", "Stack"))


def check_evaluation_loss(task: Task, outputs: Any, targets: Any) -> None:
    """Refuse an unweighted mean over padded labels, which the training data of the task may not have.

    Raises:
        TaskError: The loss of the evaluation would depend on how its samples are split into batches.
    """
    if task.weight is not None:
        return
    labels = [leaf for leaf in _list_tensors(targets) if leaf.dim() and not leaf.is_floating_point()]
    ignored = [(leaf.long() == IGNORE_INDEX).unsqueeze(-1).flatten(1).sum(1) for leaf in labels]
    if samples := next((len(counts) for counts in ignored if bool((counts != counts[:1]).any())), 0):
        with torch.enable_grad():  # Evaluation builds no graph, so the loss is computed again.
            loss = task.loss(tree_map(_require_grad, outputs), targets)
        _check_terms(_find_means(loss, targets, samples) or (), None, samples)


def _require_grad(value: Any) -> Any:
    return value.detach().requires_grad_().clone() if isinstance(value, Tensor) and value.is_floating_point() else value


def _list_tensors(value: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def _check_terms(means: Sequence[_Mean], terms: float | None, samples: int) -> None:
    """Check that the loss averages over `terms` terms, or over all its labels if that is None."""
    for mean in means:
        if mean.labels is None or (mean.is_per_sample and terms is None):
            continue
        if not mean.matches(expected := mean.labels if terms is None else terms):
            raise _make_terms_error(mean.count, expected)
        if mean.is_per_sample and samples == 1 and mean.count != 1:  # The mean over the samples divides last.
            raise _make_terms_error(samples, expected)
    if terms is not None and means and not any(mean.matches(terms) for mean in means):
        raise _make_terms_error(means[0].count, terms)


def _make_terms_error(count: float, expected: float) -> TaskError:
    return TaskError(
        f"Task: the loss divides by {count:g} where {expected:g} was expected, because of ignored labels, class "
        "weights or several means over different terms. The gradient would then depend on how the batch is split. "
        f"{_WEIGHT_ADVICE}"
    )


def _has_negative_labels(targets: Tensor) -> bool:
    return not targets.is_floating_point() and bool((targets < 0).any())


def _find_means(loss: Tensor, targets: Any, samples: int) -> list[_Mean] | None:
    """Return the divisions among the scalar operations at the end of the graph, preferring any with labels.

    The result is None if compiled code may hide a division, and none with labels is to be seen.
    """
    means = []
    is_compiled = False
    pending: list[tuple[Any, bool, bool]] = [(loss.grad_fn, False, False)] if loss.grad_fn is not None else []
    visited = set()
    while pending:
        node, is_divided, is_per_sample = pending.pop()
        name = node.name()
        if name.startswith("NllLoss"):
            if get_saved_reduction(node) == 1:  # The mean.
                labels = get_saved_target(node).numel()
                # The average of two losses over a batch of two samples looks like a loop over the samples.
                leaves = _list_tensors(targets)
                is_batched = isinstance(targets, Tensor) or {leaf.shape[:1] for leaf in leaves} == {(samples,)}
                has_many_samples = is_batched and labels * samples > max(leaf.numel() for leaf in leaves)
                means.append(_make_mean(get_saved_total_weight(node), labels, is_per_sample and not has_many_samples))
            continue
        is_compiled = is_compiled or name.startswith("CompiledFunction")
        if name == "MeanBackward0":
            means.append(_Mean(float(get_saved_self_sym_numel(node)), 0.0, None, is_per_sample))
        elif name == "DivBackward0" and not getattr(divisor := get_saved_other(node), "requires_grad", False):
            means.append(_make_mean(divisor, None, is_per_sample))
            is_divided = is_divided or means[-1].count == samples
        flags = is_divided, is_per_sample or (is_divided and name.startswith("Add"))
        for source, index in node.next_functions:
            if source is not None and source not in visited and not get_input_metadata(source)[index].shape:
                visited.add(source)
                pending.append((source, *flags))
    return [mean for mean in means if mean.labels is not None] or (None if is_compiled else means)


def _make_mean(count: Tensor | float, labels: int | None, is_per_sample: bool) -> _Mean:
    is_half = isinstance(count, Tensor) and count.dtype in (torch.float16, torch.bfloat16)
    return _Mean(float(count), 3e-2 if is_half else 1e-4, labels, is_per_sample)
