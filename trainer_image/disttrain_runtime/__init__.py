"""The part of disttrain that runs in the training pods.

`protect` lets any training loop continue exactly where it has stopped.
`Task` describes a model and its data, and leaves the loop and the parallelism to disttrain.

Each name is imported on first use, because the agent shares this package and must start without torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from disttrain_runtime.bundle.packages import add_fallback_packages

if TYPE_CHECKING:
    from disttrain_runtime.rank.script_metrics import log_metrics
    from disttrain_runtime.recovery.tracking.adapters import ignore_state, register_state
    from disttrain_runtime.task import Task
    from disttrain_runtime.task.strategies.extra_state import load_extra_state
    from disttrain_runtime.training_calls.protect import LoopSession, protect

__all__ = [
    "LoopSession",
    "Task",
    "ignore_state",
    "load_extra_state",
    "log_metrics",
    "protect",
    "register_state",
]
_MODULES = {
    "LoopSession": "training_calls.protect",
    "Task": "task",
    "protect": "training_calls.protect",
    "ignore_state": "recovery.tracking.adapters",
    "load_extra_state": "task.strategies.extra_state",
    "log_metrics": "rank.script_metrics",
    "register_state": "recovery.tracking.adapters",
}

add_fallback_packages()


def _import_name(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name != "log_metrics":  # Importing torch attaches the runtime, which must find none of its modules half loaded.
        importlib.import_module("torch")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)


if not TYPE_CHECKING:  # Otherwise type checkers would accept any name.
    __getattr__ = _import_name
