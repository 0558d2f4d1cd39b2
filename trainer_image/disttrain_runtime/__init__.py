"""The part of disttrain that runs in the training pods.

There are two ways to use it. `TrainingContext` adds recovery and checkpoints to a training loop that you write.
`Task` describes a model and its data, and leaves the loop and the parallelism to disttrain.

Both are imported on first use, because the agent shares this package and must start without torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from disttrain_runtime.bundle.packages import add_fallback_packages

if TYPE_CHECKING:
    from disttrain_runtime.instrumentation.loops.marks import log_metrics, resumable
    from disttrain_runtime.recovery.context import TrainingContext, init_process_group
    from disttrain_runtime.recovery.snapshot.adapters import ignore_state, register_state
    from disttrain_runtime.strategies.extra_state import load_extra_state
    from disttrain_runtime.task import Task

__all__ = [
    "Task",
    "TrainingContext",
    "ignore_state",
    "init_process_group",
    "load_extra_state",
    "log_metrics",
    "register_state",
    "resumable",
]
_MODULES = {
    "Task": "task",
    "TrainingContext": "recovery.context",
    "ignore_state": "recovery.snapshot.adapters",
    "init_process_group": "recovery.context",
    "load_extra_state": "strategies.extra_state",
    "log_metrics": "instrumentation.loops.marks",
    "resumable": "instrumentation.loops.marks",
    "register_state": "recovery.snapshot.adapters",
}

add_fallback_packages()


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
