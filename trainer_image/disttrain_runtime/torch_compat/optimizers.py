"""The internals of optimizers and schedulers."""

from __future__ import annotations

import re

from torch.optim import Optimizer

HAS_STEPPED = "_opt_called"
"""The attribute of an optimizer without which a scheduler warns that it steps first."""
INIT_OPTIMIZER_STATE = "_init_optim_state"
"""The function of `torch.distributed.checkpoint` that steps an optimizer only to create its state."""
ORTHOGONALIZE = "_zeropower_via_newtonschulz"
"""The function with which Muon orthogonalizes an update."""
STEP_COUNTERS = re.compile(r"\b(last_epoch|_step_count|_last_lr|T_cur|T_i)\b")
"""Scheduler fields that depend on the step, even if the first step leaves them unchanged, as in `SequentialLR`."""


def list_hook_tables(optimizer: Optimizer) -> list[str]:
    """Return the names of the attributes that hold the optimizer's hooks."""
    return [key for key in vars(optimizer) if key.startswith("_optimizer_") and key.endswith("_hooks")]


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether the optimizer has a hook before or after its step."""
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)
