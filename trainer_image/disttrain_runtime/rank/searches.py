"""Finds out whether a library for hyperparameter searches drives the script, and may choose its settings."""

from __future__ import annotations

import os
import sys
import traceback
from types import FrameType, FunctionType, ModuleType

from disttrain_runtime.system.user_code import is_user_frame

_LIBRARIES = (
    "optuna", "ray.tune", "hyperopt", "ax", "nni", "skopt", "nevergrad", "smac", "bayes_opt", "flaml", "orion",
    "syne_tune", "vizier",
)  # fmt: skip


def is_in_search() -> bool:
    """Return whether such a library is among the callers, or in the global variables of the script's callers.

    That it has been imported shows nothing, because libraries of models import it for their own tuners.
    """
    prefixes = tuple(f"{name}." for name in _LIBRARIES if name in sys.modules)
    frame: FrameType | None = sys._getframe(1) if prefixes else None
    while frame is not None:
        variables = list(frame.f_globals.values()) if is_user_frame(frame) else []
        if any(f"{name}.".startswith(prefixes) for name in (frame.f_globals.get("__name__"), *map(_locate, variables))):
            return True
        frame = frame.f_back
    return "WANDB_SWEEP_ID" in os.environ


def is_in_trial() -> bool:
    """Return whether such a library is among the callers. A script that only uses one may also train without it."""
    prefixes = tuple(f"{name}." for name in _LIBRARIES)
    # The user's own package may have such a name.
    callers = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)) if not is_user_frame(frame))
    return any(f"{frame.f_globals.get('__name__')}.".startswith(prefixes) for frame in callers)


def _locate(value: object) -> object:
    """Return the name of the module from which a value comes."""
    if issubclass(type(value), ModuleType):
        return vars(value).get("__name__")
    return getattr(value if issubclass(type(value), type | FunctionType) else type(value), "__module__", None)
