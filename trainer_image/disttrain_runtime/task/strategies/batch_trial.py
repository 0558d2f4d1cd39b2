"""Finds out by trial whether a task's gradient depends on which samples share a batch.

It does with a contrastive loss, batch normalization or the balancing loss of a mixture of experts. The trial compares
the gradient of a few samples with the mean gradient of batches that each repeat one of them. All these batches have the
same shape, so the kernels compute the same bits for a sample in each, and rounding cannot change a decision such as
the choice of an expert. The trial needs neither other ranks nor memory for the whole model.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from disttrain_contract.compat import IntEnum
from disttrain_runtime.task import Task, call_model
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.loss import compute_loss
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.task.strategies.microbatch import select_samples
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.task.strategies.trials import (
    SMALL_GRADIENT,
    capture_objects,
    disable_dropout,
    is_different,
    is_large,
    make_sketch,
    use_trial_weights,
)
from disttrain_runtime.torch_compat.pytree import tree_leaves

logger = logging.getLogger(__name__)

_Gradients = dict[str, Tensor]


class BatchDependence(IntEnum):
    """How the gradient of a sample depends on the rest of its batch. Among ranks, the largest value counts."""

    NONE = 0
    UNKNOWN = 1
    """The trial could not run, or its samples had no gradient."""
    PARTIAL = 2
    TOTAL = 3
    """A single sample has a loss of zero, as with a contrastive loss."""


def count_trial_samples(model: nn.Module) -> int:
    """Return the most samples that the trial uses. Some losses, such as a triplet loss, need more than two."""
    return 2 if is_large(model) else 4


def find_batch_dependence(task: Task, batch: Batch, precision: Precision) -> BatchDependence:
    """Try the task's unpartitioned model and its loss on the first samples of a batch. Neither is changed."""
    if batch.samples < 2:
        return BatchDependence.NONE
    # Full precision shows smaller differences, but some models run only under autocast.
    for uses_autocast in (False, True) if precision.dtype is not None else (False,):
        try:
            with use_trial_weights(task.model, precision.device), torch.enable_grad():
                return _Trial(task, batch, precision if uses_autocast else None).run()
        except Exception as error:  # If training has the same error, its first step reports it with a traceback.
            logger.debug("the trial of split batches has failed", exc_info=error)
        finally:
            task.model.zero_grad(set_to_none=True)  # The loss may have kept the real parameters, for a penalty.
    return BatchDependence.UNKNOWN


class _Pass(NamedTuple):
    """The mean loss of a batch, and the sketches of the gradients of its summed loss."""

    loss: float
    gradients: _Gradients


class _Trial:
    """The passes over a model that has its trial weights."""

    def __init__(self, task: Task, batch: Batch, precision: Precision | None) -> None:
        self._task = task
        self._batch = batch
        self._autocast = nullcontext if precision is None else precision.autocast
        self._is_half = precision is not None
        self._gradients: _Gradients = {}
        model = task.model
        disable_dropout(model)
        if is_large(model):  # The activations of all layers may fit on no rank either.
            apply_activation_checkpointing([block for block in find_blocks(model) if "forward" not in vars(block)])
        for name, param in model.named_parameters():
            if param.requires_grad and type(param) is nn.Parameter and param.is_floating_point():
                param.register_post_accumulate_grad_hook(partial(self._take_gradient, name))  # type: ignore[no-untyped-call]
        for module in model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                module.register_forward_hook(self._note_precision)
        self._restore = capture_objects(model, task.loss)

    def run(self) -> BatchDependence:
        count = min(self._batch.samples, count_trial_samples(self._task.model))
        rotations = [[(row + shift) % count for row in range(count)] for shift in range(count)]
        mixed = self._run_pass(rotations[0])
        repeated = [self._run_pass([row] * count) for row in range(count)]
        expected = _average(repeated)
        if not any(sketch.any() for sketch in (*mixed.gradients.values(), *expected.values())):
            return BatchDependence.UNKNOWN
        is_dependent = self._is_different(mixed.gradients, expected)
        if is_dependent:
            # Each position in a batch draws other random numbers, so each sample must have had every position.
            is_dependent = self._is_different(_average([mixed, *map(self._run_pass, rotations[1:])]), expected)
        with suppress(Exception):  # The model may need several samples, as batch normalization does.
            if not is_dependent:
                is_dependent = self._depends_on_size(repeated[0].loss, count)
            elif not any(self._run_pass([row], has_backward=False).loss for row in range(count)):
                return BatchDependence.TOTAL
        return BatchDependence.PARTIAL if is_dependent else BatchDependence.NONE

    def _depends_on_size(self, repeated_loss: float, count: int) -> bool:
        """Return whether repeating a sample changes its loss, as it does for a sum over a fixed batch size."""
        single = self._run_pass([0], has_backward=False).loss
        if not is_different(torch.tensor(single), torch.tensor(repeated_loss), 1e-3, is_half=self._is_half):
            return False
        return self._run_pass([0], has_backward=False, seed=1).loss == single  # A random loss proves nothing.

    def _is_different(self, actual: _Gradients, expected: _Gradients) -> bool:
        floor = SMALL_GRADIENT * max(float(sketch.norm()) for sketch in (*actual.values(), *expected.values()))
        for name, sketch in (actual | expected).items():
            zeros = torch.zeros_like(sketch)
            if is_different(actual.get(name, zeros), expected.get(name, zeros), floor, is_half=self._is_half):
                return True
        return False

    def _run_pass(self, rows: Sequence[int], *, has_backward: bool = True, seed: int = 0) -> _Pass:
        batch = self._batch
        terms = float(len(rows))
        if batch.weights is not None:
            terms = float(select_samples(batch.weights, rows, batch.samples).sum())
        if not terms:
            return _Pass(0.0, {})
        inputs, targets = (select_samples(value, rows, batch.samples) for value in (batch.inputs, batch.targets))
        self._gradients = {}
        reseed(seed, RngStream.MODEL, 0, 0)
        try:
            with self._autocast():
                loss = compute_loss(self._task, call_model(self._task.model, inputs), targets)
            if has_backward:
                torch.autograd.backward(loss)
        finally:
            self._restore()
        result = _Pass(loss.item(), {name: sketch.cpu() * terms for name, sketch in self._gradients.items()})
        if not (math.isfinite(result.loss) and all(each.isfinite().all() for each in result.gradients.values())):
            raise FloatingPointError("the loss or a gradient is not finite")
        return result

    def _take_gradient(self, name: str, param: Tensor) -> None:
        """Free each gradient at once, because all of them together are as large as the model."""
        if param.grad is not None:
            self._gradients[name] = make_sketch(param.grad) + self._gradients.get(name, 0.0)
            param.grad = None

    def _note_precision(self, module: nn.Module, inputs: Any, outputs: Any) -> None:
        """Notice 16-bit arithmetic, which a model may also choose by itself."""
        tensors = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor) and leaf.requires_grad]
        self._is_half = self._is_half or any(tensor.element_size() < 4 for tensor in tensors)


def _average(passes: Sequence[_Pass]) -> _Gradients:
    """Return the mean of the gradients. A parameter that a pass has not used counts as zero."""
    means: _Gradients = {}
    for each in passes:
        for name, sketch in each.gradients.items():
            means[name] = sketch / len(passes) + means.get(name, 0.0)
    return means
