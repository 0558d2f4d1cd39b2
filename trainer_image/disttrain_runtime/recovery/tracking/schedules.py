"""Describes what a scheduler consists of besides its state, to notice one that training has replaced with another."""

from __future__ import annotations

import functools
import types
from typing import Any

from disttrain_runtime.recovery.tracking.classes import read_closure
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES
from disttrain_runtime.torch_compat.optimizers import list_inner_schedulers


def describe_schedule(scheduler: Any) -> object:
    """Return a value that is equal for two schedulers if the `state_dict` of one gives the other the same rates."""
    attributes = getattr(scheduler, "__dict__", {})
    if "scheduler" in attributes:  # The wrapper of Accelerate.
        return describe_schedule(attributes["scheduler"])
    functions = [*attributes.get("lr_lambdas", ()), *attributes.values()]
    inner = list(map(describe_schedule, list_inner_schedulers(scheduler)))
    return type(scheduler), [_describe_function(each) for each in functions if _is_function(each)], inner


def _is_function(value: object) -> bool:
    return isinstance(value, types.FunctionType | functools.partial)


def _describe_function(function: Any) -> object:
    if isinstance(function, functools.partial):
        values = [*function.args, *function.keywords.values()]
        return _describe_function(function.func), [value for value in values if type(value) in SCALAR_TYPES]
    values = [*(function.__defaults__ or ()), *read_closure(function).values()] if _is_function(function) else []
    return getattr(function, "__code__", None), [value for value in values if type(value) in SCALAR_TYPES]
