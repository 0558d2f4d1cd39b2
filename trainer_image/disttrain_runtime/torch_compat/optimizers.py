"""The internals of optimizers and schedulers."""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, lr_scheduler
from torch.optim.optimizer import (
    _global_optimizer_post_hooks,
    _global_optimizer_pre_hooks,
)

from disttrain_runtime.system.patching import Feature, Patch, Scope

HAS_STEPPED = "_opt_called"
"""The attribute of an optimizer without which a scheduler warns that it steps first."""
_BOOKKEEPING = (
    HAS_STEPPED,
    "_zero_grad_profile_name",
    "_warned_capturable_if_run_uncaptured",
    "grad_scale",
    "found_inf",
    "differentiable",
)
STEP_HOOK_TABLES = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")
FOREACH_PREFIX, FUSED_PREFIX = "_foreach_", "_fused_"
"""Operations with these names treat each position of their lists of tensors separately."""
INIT_OPTIMIZER_STATE = "_init_optim_state"
"""The function of `torch.distributed.checkpoint` that steps an optimizer only to create its state."""
ORTHOGONALIZE = Patch("torch.optim._muon:_zeropower_via_newtonschulz", feature=Feature.STRATEGIES, scope=Scope.BLOCK)
"""The function with which Muon orthogonalizes an update."""
STEP_COUNTERS = re.compile(r"\b(last_epoch|_step_count|_last_lr|T_cur|T_i)\b")
"""Scheduler fields that depend on the step, even if the first step leaves them unchanged, as in `SequentialLR`."""
_stepped: dict[int, weakref.ref[Optimizer]] = {}


def record_step(optimizer: Optimizer) -> None:
    """Remember that an optimizer has stepped, which torch itself does only for one with a scheduler."""
    _stepped[id(optimizer)] = weakref.ref(optimizer)


def pop_stepped_optimizers() -> list[Optimizer]:
    """Return the optimizers that have stepped since the last call and still exist."""
    return [optimizer for key in list(_stepped) if (optimizer := _stepped.pop(key)()) is not None]


def enable_step_hooks(optimizer: Optimizer) -> None:
    """Make the class of an optimizer that was created without its constructor run the step hooks."""
    optimizer._patch_step_function()


def has_step_wrapper(optimizer: Optimizer) -> bool:
    """Return whether a scheduler has wrapped the class's `step`, which only serves to warn about the order of calls."""
    step = vars(optimizer).get("step")
    is_wrapper = getattr(getattr(step, "__code__", None), "co_filename", None) == lr_scheduler.__file__
    return is_wrapper and getattr(step, "__wrapped__", None) is type(optimizer).step


def list_hook_tables(optimizer: Optimizer) -> list[str]:
    """Return the names of the attributes that hold the optimizer's hooks."""
    return [key for key in vars(optimizer) if key.startswith("_optimizer_") and key.endswith("_hooks")]


def list_global_hooks() -> list[Any]:
    """Return the hooks that run around the step of every optimizer."""
    return [*_global_optimizer_pre_hooks.values(), *_global_optimizer_post_hooks.values()]


@contextmanager
def suspend_step_hooks(optimizers: Iterable[Optimizer]) -> Iterator[None]:
    """Suspend the global step hooks, and those of these optimizers and of any inside them."""
    owners = list(optimizers)
    for owner in owners:
        owners += [value for value in vars(owner).values() if isinstance(value, Optimizer) and value not in owners]
    tables: list[Any] = [_global_optimizer_pre_hooks, _global_optimizer_post_hooks]
    tables += [vars(owner).get(name, {}) for owner in owners for name in STEP_HOOK_TABLES]
    saved = [(table, dict(table)) for table in tables]
    try:
        for table in tables:
            table.clear()
        yield
    finally:
        for table, hooks in saved:
            table.update(hooks)


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has a hook before or after its step."""
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def has_state_dict_hooks(optimizer: Optimizer) -> bool:
    """Return whether a hook takes part in `state_dict` or `load_state_dict`."""
    return any(vars(optimizer)[key] for key in list_hook_tables(optimizer) if "state_dict" in key)


def list_base_attributes(optimizer: Optimizer) -> list[str]:
    """Return the attributes that an optimizer's state dict covers, or that only serve the present process."""
    return ["state", "param_groups", "defaults", "step", *_BOOKKEEPING, *list_hook_tables(optimizer)]


def is_bookkeeping(name: object) -> bool:
    """Return whether an optimizer has an attribute or a default only for the present process or step."""
    is_hook_table = isinstance(name, str) and name.startswith("_optimizer_") and name.endswith("_hooks")
    return is_hook_table or name in _BOOKKEEPING


def get_scheduled_rate(scheduler: Any) -> Any:
    """Return the rate that a scheduler has last set for the first group, or None. `get_last_lr` may raise an error."""
    return getattr(scheduler, "_last_lr", [None])[0]


def scale_scheduled_rates(scheduler: Any, group: dict[str, Any], scale: Callable[[float], float]) -> None:
    """Pass the rates that a scheduler and its parts hold for one parameter group through `scale`."""
    scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate wraps it.
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
    index = next((index for index, each in enumerate(groups) if each is group), None)
    for name in ("base_lrs", "max_lrs", "_last_lr"):
        rates = vars(scheduler).get(name)
        if index is not None and isinstance(rates, list) and index < len(rates):
            if isinstance(rates[index], Tensor) and rates[index] is group["lr"]:  # It was scaled in place.
                continue
            vars(scheduler)[name] = [*rates[:index], scale(rates[index]), *rates[index + 1 :]]
    for inner in list_inner_schedulers(scheduler):
        scale_scheduled_rates(inner, group, scale)


def list_inner_schedulers(scheduler: Any) -> list[Any]:
    """Return the parts of a `SequentialLR` or a `ChainedScheduler`."""
    return list(getattr(scheduler, "_schedulers", ()))
