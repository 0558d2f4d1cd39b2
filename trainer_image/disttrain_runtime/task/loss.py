"""Computes the loss of a `Task` for all plans, and finds out what that loss averages over.

The gradient of a split batch equals that of the whole batch only if each part is weighted by the number of terms in its
mean, such as the tokens that are not padding. These numbers are needed before the forward pass. `derive_weight`
therefore runs the task on a few samples at startup, reads the denominator of the mean from the autograd graph, and
looks for the entry of the batch that predicts it. `compute_loss` checks the prediction in every step.
"""

from __future__ import annotations

import ctypes
import inspect
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import OWN_LOOP_ADVICE, Task, call_model, zero_loss
from disttrain_runtime.torch_compat.autograd import (
    get_input_metadata,
    get_saved_ignore_index,
    get_saved_other,
    get_saved_reduction,
    get_saved_self_sym_numel,
    get_saved_target,
    get_saved_total_weight,
    get_saved_weight,
)

logger = logging.getLogger(__name__)

IGNORE_INDEX = -100
"""The label that torch's losses skip by default."""
_PROBE_SAMPLES, _SURVEY_SAMPLES = 4, 32
"""On how many samples `derive_weight` runs the model, and in how many it looks for padding."""
_MAX_PROBED_PARAMETERS = 100_000_000
"""A larger model is not run if the convention of transformers applies to it."""
_SHIFTED = (1, None)
_WHOLE = (0, None)
_TRUNCATED = (0, -1)

Pair = tuple[Any, Any]
"""The inputs and the targets of a batch."""


@dataclass(frozen=True)
class TokenCount:
    """A derived `Task.weight`, which counts the elements of one tensor of a batch that are not padding.

    Attributes:
        path: The keys and indices that lead from the pair (inputs, targets) to the tensor.
        padding: The value that does not count.
        window: The slice of the last dimension that counts. A causal language model never predicts the first token.
        class_weights: The weight of each label, of shape (classes,), if they differ.
    """

    path: tuple[Any, ...]
    padding: int
    window: tuple[int, int | None] = _WHOLE
    class_weights: Tensor | None = None

    def __call__(self, batch: Pair) -> Tensor:
        """Return the weight of each token, of shape (samples, ...)."""
        values = self.select(batch)
        counted = values != self.padding
        if self.class_weights is None:
            return counted
        return self.class_weights[values.long().clamp(0, len(self.class_weights) - 1)] * counted

    def select(self, batch: Pair) -> Tensor:
        """Return the part of the batch that is counted, on the CPU."""
        value: Any = batch
        for key in self.path:
            value = value[key]
        selected: Tensor = value[..., slice(*self.window)].cpu()
        return selected if selected.is_floating_point() else selected.long()


@dataclass(slots=True)
class _Mean:
    """A division in the graph of a loss.

    Attributes:
        count: The denominator.
        tolerance: Its relative rounding error.
        node: The node of the graph.
        has_labels: Whether it is the mean of a cross-entropy or negative log-likelihood loss.
        is_averaged: Whether it is part of a sum that is divided again, as in a loop over the samples.
    """

    count: float
    tolerance: float
    node: Any
    has_labels: bool
    is_averaged: bool

    @property
    def ignore_index(self) -> int:
        """The label that a mean with labels skips. torch reports it as an unsigned number."""
        return ctypes.c_int64(get_saved_ignore_index(self.node)).value

    def matches(self, terms: float) -> bool:
        return math.isclose(self.count, terms, rel_tol=self.tolerance)


def compute_loss(task: Task, outputs: Any, targets: Any, *, empty: bool = False, terms: float | None = None) -> Tensor:
    """Return the mean loss of a batch or a microbatch, given the result of `call_model`.

    Args:
        task: Provides the loss.
        outputs: The outputs of the model.
        targets: The targets of the same samples.
        empty: Whether the mean has no terms. The result is then a zero that depends on the outputs.
        terms: The sum of the samples' weights, if the result is combined with that of other samples.

    Raises:
        TaskError: The loss is not a scalar that can be differentiated, or it does not average over `terms` terms.
    """
    if empty:
        return zero_loss(outputs)
    loss = _check_loss(task.loss(outputs, targets))
    if terms is not None and (task.weight is None or isinstance(task.weight, TokenCount)):
        _check_terms(loss, None if task.weight is None else terms)
    return loss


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


def _check_terms(loss: Tensor, terms: float | None) -> None:
    """Check that the loss averages over `terms` terms, or over all its labels if that is None."""
    means = list(_find_means(loss))
    if labeled := [mean for mean in means if mean.has_labels]:
        for mean in labeled:
            expected = get_saved_target(mean.node).numel() if terms is None else terms
            if not mean.matches(expected) and not (mean.is_averaged and terms is None):
                raise _make_terms_error(mean.count, expected)
    elif terms is not None and means and not any(mean.matches(terms) for mean in means):
        raise _make_terms_error(means[0].count, terms)


def _make_terms_error(count: float, expected: float) -> TaskError:
    return TaskError(
        f"Task: the loss divides by {count:g} where {expected:g} was expected, because of ignored labels, class "
        "weights or several means over different terms. The gradient would then depend on how the batch is split. Set "
        "Task.weight to a function that returns the weight of each target, such as `lambda labels: labels != -100`, or "
        "let the loss be the mean of the samples' own losses"
    )


def _find_means(loss: Tensor) -> Iterator[_Mean]:
    """Yield the divisions among the scalar operations at the end of the graph. A compiled graph shows none."""
    pending: list[tuple[Any, bool, bool]] = [(loss.grad_fn, False, False)] if loss.grad_fn is not None else []
    visited = set()
    while pending:
        node, is_divided, is_averaged = pending.pop()
        name = node.name()
        if name.startswith("NllLoss"):
            if get_saved_reduction(node) == 1:  # The mean.
                yield _make_mean(get_saved_total_weight(node), node, has_labels=True, is_averaged=is_averaged)
            continue
        if name == "MeanBackward0":
            yield _Mean(get_saved_self_sym_numel(node), 0.0, node, has_labels=False, is_averaged=is_averaged)
        elif name == "DivBackward0" and not getattr(divisor := get_saved_other(node), "requires_grad", False):
            yield _make_mean(divisor, node, has_labels=False, is_averaged=is_averaged)
        flags = is_divided or name.startswith("Div"), is_averaged or (is_divided and name.startswith("Add"))
        for source, index in node.next_functions:
            if source is not None and source not in visited and not get_input_metadata(source)[index].shape:
                visited.add(source)
                pending.append((source, *flags))


def _make_mean(count: Tensor | float, node: Any, *, has_labels: bool, is_averaged: bool) -> _Mean:
    is_half = isinstance(count, Tensor) and count.dtype in (torch.float16, torch.bfloat16)
    return _Mean(float(count), 3e-2 if is_half else 1e-4, node, has_labels, is_averaged)


def derive_weight(task: Task, load: Callable[[int], Pair], device: torch.device) -> TokenCount | None:
    """Return what the task's loss averages over, or None if that is the samples or cannot be determined.

    It needs no other rank, and must be called before the model is partitioned.

    Args:
        task: A task without `weight`.
        load: Returns a batch of at most this many samples on `device`. It must be the same on all ranks.
        device: Where to run the model. It must be the CPU if the model has meta tensors or will be partitioned.
    """
    batch = load(_PROBE_SAMPLES)
    is_configured = isinstance(task.loss, partial) or getattr(task.loss, "ignore_index", IGNORE_INDEX) != IGNORE_INDEX
    is_probed = is_configured or _may_use_class_weights(task.loss)
    if not is_probed and not any(_may_mark_padding(tensor) for _, tensor in _find_tensors(batch)):
        return None
    convention = _get_transformers_convention(task.model, batch[0])
    if convention is not None and sum(p.numel() for p in task.model.parameters()) > _MAX_PROBED_PARAMETERS:
        return convention
    try:
        means = _probe_loss(task, batch, device)
    except Exception as error:  # The first step reports a real error, and `compute_loss` a missing weight.
        if convention is None:
            logger.warning(
                "A trial pass in evaluation mode raised %s. If the loss averages over padded tokens, set Task.weight.",
                type(error).__name__,
            )
        return convention
    labeled = [mean for mean in means if mean.has_labels]
    is_padding_usual = convention is not None or task.collate is not None
    for mean in sorted(labeled, key=lambda mean: -get_saved_target(mean.node).numel()) or means:
        if (count := _match_count(mean, batch)) is None:
            continue
        # Weights cost a collective in each step, so they are used only if there is a sign that they may differ.
        has_tokens = count.select(batch).dim() > 1
        if mean.has_labels:
            is_custom = count.padding != IGNORE_INDEX
            is_uneven = count.class_weights is not None or not mean.matches(get_saved_target(mean.node).numel())
            if is_uneven or (is_custom and (has_tokens or is_configured)) or (has_tokens and is_padding_usual):
                return count
        # A plain mean may have as many terms as a mask without padding has ones, and a single label may be an index
        # that only this batch would ignore.
        is_certain = mean.node.name() != "MeanBackward0" and (has_tokens or count.padding < 0)
        if _has_unequal_weights(count, batch) or (is_certain and _has_unequal_weights(count, load(_SURVEY_SAMPLES))):
            return count
    return None


def check_equal_weights(count: TokenCount, load: Callable[[int], Pair]) -> None:
    """Raise `TaskError` if the samples have different weights, which differential privacy cannot allow."""
    if _has_unequal_weights(count, load(_SURVEY_SAMPLES)):
        raise TaskError(
            "Task: strategy.privacy does not support a loss that averages over the tokens of padded samples, or over "
            "class weights, because a sample's gradient would depend on the other samples in its batch. Use samples of "
            "equal length, or give Task.loss a function that returns the mean of the samples' own losses"
        )


def _has_unequal_weights(count: TokenCount, batch: Pair) -> bool:
    weights = count(batch)
    return len(set(weights.reshape(len(weights), -1).sum(1).tolist())) > 1


def _may_use_class_weights(loss: object) -> bool:
    """Return whether the loss is a function that passes `weight=`, or refers to a loss that may have class weights."""
    if not inspect.isfunction(loss) or loss.__module__ == functional.__name__:
        return False
    variables = inspect.getclosurevars(loss)
    values = (*variables.nonlocals.values(), *variables.globals.values())
    keywords = (constant for constant in loss.__code__.co_consts if isinstance(constant, tuple))
    return any("weight" in names for names in keywords) or any(
        isinstance(value, (nn.CrossEntropyLoss, nn.NLLLoss)) and value.weight is not None for value in values
    )


def _may_mark_padding(tensor: Tensor) -> bool:
    if tensor.dim() < 2:
        return _is_integral(tensor) and bool((tensor < 0).any())
    return _is_integral(tensor) or bool(((tensor == 0) | (tensor == 1)).all())


def _is_integral(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex())


def _find_tensors(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Tensor]]:
    """Yield the dense tensors of a batch with their paths, those that are most likely to be labels first."""
    if isinstance(value, Tensor):
        if value.dim() and value.numel() and value.layout is torch.strided and not value.is_nested:
            yield path, value
    elif isinstance(value, Mapping):
        for key in sorted(reversed(list(value)), key=lambda key: "label" not in str(key)):
            yield from _find_tensors(value[key], (*path, key))
    elif isinstance(value, (tuple, list)):
        for index in reversed(range(len(value))):
            yield from _find_tensors(value[index], (*path, index))


def _get_transformers_convention(model: nn.Module, inputs: Any) -> TokenCount | None:
    """Return what a text generation model of transformers averages over, or None for any other model."""
    labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
    base: Any = next((module for module in model.modules() if hasattr(type(module), "can_generate")), None)
    if not isinstance(labels, Tensor) or labels.dim() != 2 or base is None or not base.can_generate():
        return None
    if base.config.is_encoder_decoder:
        return TokenCount((0, "labels"), IGNORE_INDEX)
    if "shift_labels" in inputs:
        return TokenCount((0, "shift_labels"), IGNORE_INDEX)
    # Only the library's shared loss function is known to shift the labels. Prompt tuning puts tokens before them.
    is_shared = "loss_function" in inspect.unwrap(type(base).forward).__code__.co_names
    return (
        TokenCount((0, "labels"), IGNORE_INDEX, _SHIFTED)
        if is_shared and not hasattr(model, "prompt_encoder")
        else None
    )


def _probe_loss(task: Task, batch: Pair, device: torch.device) -> list[_Mean]:
    """Run the model in evaluation mode and return the divisions in its loss. Meta tensors count as zeros."""
    model = task.model
    zeros = {
        name: torch.zeros((), dtype=tensor.dtype).expand(tensor.shape).requires_grad_(tensor.requires_grad)
        for name, tensor in chain(model.named_parameters(), model.named_buffers())
        if tensor.is_meta
    }
    for module in (model, task.loss) if device.type != "cpu" else ():
        if isinstance(module, nn.Module):
            module.to(device)

    def forward(*args: Any, **kwargs: Any) -> Any:
        return torch.func.functional_call(model, zeros, args, kwargs) if zeros else model(*args, **kwargs)

    def drop_activation(tensor: Tensor) -> Tensor:  # No backward pass follows.
        return tensor.new_empty(0) if tensor.is_floating_point() and tensor.dim() > 1 else tensor.detach()

    attributes = [(module, dict(vars(module))) for module in model.modules()]
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers() if not buffer.is_meta]
    try:
        for module, _ in attributes:
            module.training = False  # `eval()` may do more, such as merging an adapter into the weights.
        with (
            torch.compiler.set_stance("force_eager"),
            torch.autograd.graph.saved_tensors_hooks(drop_activation, lambda t: t),
        ):
            return list(_find_means(task.loss(call_model(forward, batch[0]), batch[1])))
    finally:
        for module, values in attributes:  # The pass may have stored activations, or counted itself.
            vars(module).clear()
            vars(module).update(values)
        for buffer, saved in buffers:
            if buffer.shape == saved.shape and not torch.equal(buffer, saved):  # An expanded one cannot be written.
                buffer.data.copy_(saved)


def _match_count(mean: _Mean, batch: Pair) -> TokenCount | None:
    """Return the most plausible count that gives the denominator of this mean."""
    matches = [count for count in _list_counts(mean, batch) if mean.matches(float(count(batch).double().sum()))]
    if not mean.has_labels:
        return next((count for count in matches if mean.count != len(count.select(batch))), None)
    # If every sample begins with padding, only the positions tell whether the labels were shifted.
    counted = (get_saved_target(mean.node) != mean.ignore_index).flatten().cpu()
    aligned = (count for count in matches if any(torch.equal(mask, counted) for mask in _list_masks(count, batch)))
    return next(chain(aligned, matches), None)


def _list_counts(mean: _Mean, batch: Pair) -> Iterator[TokenCount]:
    for path, tensor in _find_tensors(batch):
        windows = (_SHIFTED, _WHOLE, _TRUNCATED) if tensor.dim() > 1 and tensor.shape[-1] > 1 else (_WHOLE,)
        if mean.has_labels and _is_integral(tensor):
            weights = get_saved_weight(mean.node)
            weights = None if weights is None else weights.detach().cpu().double()
            yield from (TokenCount(path, mean.ignore_index, window, weights) for window in windows)
        if tensor.dim() > 1 and _may_mark_padding(tensor):
            last_values = tensor[..., -1].flatten()[:_PROBE_SAMPLES].long().tolist()
            for padding in _list_padding_values(tensor, last_values):
                yield from (TokenCount(path, padding, window) for window in windows)


def _list_padding_values(tensor: Tensor, last_values: Sequence[int]) -> list[int]:
    """Return the values that may stand for padding in a mask or in a tensor of tokens."""
    if bool(((tensor == 0) | (tensor == 1)).all()):
        return [0, 1]
    return [
        *(value for value in dict.fromkeys([IGNORE_INDEX, 0, *last_values]) if (tensor == value).any()),
        IGNORE_INDEX,
    ]


def _list_masks(count: TokenCount, batch: Pair) -> Iterator[Tensor]:
    """Yield the flattened masks that a loss may have made of the counted tokens."""
    mask = count.select(batch) != count.padding
    yield mask.flatten()
    if count.window == _SHIFTED:
        yield functional.pad(mask, (0, 1)).flatten()  # Transformers keeps the length when it shifts.
