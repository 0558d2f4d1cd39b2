"""Reads the internals of the stages and schedules of `torch.distributed.pipelining`.

A schedule makes an extra forward pass to infer shapes in its first call, and whenever it changes between `step` and
`eval`. Its *mode* is the one for which it has done so: "step", "eval", or an empty string before the first call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.autograd import notify_backward_listeners

_PACKAGE = "torch.distributed.pipelining"

_INFER_SHAPES = Patch(
    "torch.distributed.pipelining.schedules:{PipelineScheduleSingle._initialize_stage, "
    "PipelineScheduleMulti._initialize_stages}",
    feature=Feature.RECOVERY,
    scope=Scope.BLOCK,
    is_optional=True,
)
_SPLIT_BACKWARD = Patch(
    "torch.distributed.pipelining.stage:stage_backward_input",
    feature=Feature.RECOVERY,
    scope=Scope.BLOCK,
    is_optional=True,
)


def is_stage(value: object) -> bool:
    """Return whether an object is a manual or a traced stage, without importing the package."""
    return issubclass(type(value), getattr(sys.modules.get(f"{_PACKAGE}.stage"), "_PipelineStageBase", ()))


def is_schedule(value: object) -> bool:
    """Return whether an object is a schedule, without importing the package."""
    return issubclass(type(value), getattr(sys.modules.get(f"{_PACKAGE}.schedules"), "_PipelineSchedule", ()))


def list_stages(schedule: Any) -> list[Any]:
    """Return this rank's stages."""
    return list(schedule._stages) if hasattr(schedule, "_stages") else [schedule._stage]


def get_loss_function(schedule: Any) -> object:
    """Return the `loss_fn` of a schedule, or None."""
    return schedule._loss_fn


def list_members(value: Any) -> dict[str, object]:
    """Return the script's objects in a stage or a schedule, by name."""
    if is_stage(value):
        return {"submod": value.submod}
    return {f"stage{stage.stage_index}": stage for stage in list_stages(value)} | {"loss_fn": get_loss_function(value)}


def _get_prefix(schedule: Any) -> str:
    return "_stages" if hasattr(schedule, "_stages") else "_stage"


def read_mode(schedule: Any) -> str:
    """Return the mode of a schedule."""
    prefix = _get_prefix(schedule)
    if getattr(schedule, f"{prefix}_backward_initialized", False):
        return "step"
    return "eval" if getattr(schedule, f"{prefix}_forward_initialized", False) else ""


def clear_mode(schedule: Any) -> None:
    """Make the next call of a schedule infer the shapes again."""
    for direction in ("forward", "backward"):
        setattr(schedule, f"{_get_prefix(schedule)}_{direction}_initialized", False)


def wrap_shape_inference(
    schedule: Any, wrap: Callable[[str], AbstractContextManager[None]]
) -> AbstractContextManager[None]:
    """Run the part of each call that may infer shapes inside `wrap(mode)`, where `mode` is the one that it needs."""

    def initialize(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
        with wrap("step" if schedule._has_backward else "eval"):
            return original(*args, **kwargs)

    return _INFER_SHAPES.apply(initialize, owner=schedule, name=f"_initialize{_get_prefix(schedule)}")


def report_split_backward() -> AbstractContextManager[None]:
    """Let the backward listeners see the losses of zero-bubble schedules, which do not call `backward`."""

    def compute_input_gradients(original: Handler, outputs: Any, *args: Any, **kwargs: Any) -> Any:
        notify_backward_listeners(outputs)
        return original(outputs, *args, **kwargs)

    return _SPLIT_BACKWARD.apply(compute_input_gradients) if f"{_PACKAGE}.stage" in sys.modules else nullcontext()
