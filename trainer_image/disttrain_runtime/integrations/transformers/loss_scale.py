"""Keeps the scale of a loss that a subclass of the Trainer computes itself, when the number of ranks changes.

If the model takes `num_items_in_batch`, the Trainer does not divide by the gradient accumulation. The gradient is then
the sum over all batches of an update, divided by the number of ranks. `Trainer.compute_loss` multiplies by that number,
but the code of a subclass usually does not, so its part of the gradient would double with half the ranks.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType
from typing import Any

from transformers import Trainer

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_COMPUTE_LOSS = Patch("transformers:Trainer.compute_loss", feature=Feature.TRAINER, scope=Scope.BLOCK)
_SIZE_NAMES = re.compile(r"world_?size|^world$|num_processes|accumulation", re.IGNORECASE)


def has_unscaled_loss(trainer: Any) -> bool:
    """Return whether a subclass computes the loss without looking at the number of ranks or at the accumulation.

    The comparison of the first updates after a resize refuses a loss for which this answer is wrong.
    """
    classes = [each for each in type(trainer).__mro__ if each is not Trainer and issubclass(each, Trainer)]
    methods = (vars(each).get(name) for each in classes for name in ("compute_loss", "training_step"))
    codes = [getattr(inspect.unwrap(method), "__code__", None) for method in methods if callable(method)]
    has_own_loss = any("compute_loss" in vars(each) for each in classes)
    return has_own_loss and not any(_mentions_size(code) for code in codes if code is not None)


def _mentions_size(code: CodeType) -> bool:
    if any(map(_SIZE_NAMES.search, (*code.co_names, *code.co_freevars))):
        return True
    return any(_mentions_size(each) for each in code.co_consts if isinstance(each, CodeType))


@contextmanager
def keep_loss_scale(trainer: Any, ratio: float) -> Iterator[None]:
    """Give each batch the weight that it had with `ratio` times as many ranks, inside the block."""
    is_active = False

    def compute_own(original: Handler, *args: Any, **kwargs: Any) -> Any:
        nonlocal is_active
        is_active = trainer.model.training and not _divides_by_accumulation(trainer, kwargs.get("num_items_in_batch"))
        try:
            result = original(*args, **kwargs)
            return _scale(result, 1 / ratio) if is_active else result
        finally:
            is_active = False

    def compute_inherited(original: Handler, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        num_items = kwargs.get("num_items_in_batch", args[4] if len(args) > 4 else None)
        has_multiplied = num_items is not None and (trainer.model_accepts_loss_kwargs or trainer.compute_loss_func)
        return _scale(result, ratio) if is_active and has_multiplied else result

    with _COMPUTE_LOSS.apply(compute_inherited), _COMPUTE_LOSS.apply(compute_own, owner=trainer):
        yield


def _divides_by_accumulation(trainer: Any, num_items: Any) -> bool:
    """Repeat the decision of `Trainer.training_step`."""
    if (is_scaled := getattr(trainer, "loss_is_scaled_for_ga", None)) is not None:
        return not is_scaled
    return trainer.compute_loss_func is None and not (trainer.model_accepts_loss_kwargs and num_items is not None)


def _scale(result: Any, factor: float) -> Any:
    if isinstance(result, tuple):
        return result[0] * factor, *result[1:]
    return result * factor
