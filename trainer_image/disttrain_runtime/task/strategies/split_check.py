"""Finds out by experiment whether a task's loss function is the mean of its samples' own losses, as DP-SGD needs.

A contrastive loss, the root of a mean, and a sum over a fixed batch size are not.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import torch

from disttrain_runtime.task import Task, get_model_loss
from disttrain_runtime.task.strategies.microbatch import slice_samples
from disttrain_runtime.torch_compat.pytree import tree_map_only

_TOLERANCE = {True: 3e-2, False: 1e-4}
"""The relative rounding error, by whether the loss is computed in 16 bits."""


@torch.no_grad()
def describe_split_dependence(task: Task, outputs: Any, targets: Any, samples: int, whole: torch.Tensor) -> str:
    """Describe the problem, unless the loss of a batch, `whole`, is the mean of its samples' own losses."""
    if task.weight is not None or task.loss is get_model_loss or samples < 2:
        return ""

    def compute_loss(*args: Any) -> float:
        # The loss may edit its arguments, which the backward pass still needs.
        return float(task.loss(*tree_map_only(torch.Tensor, torch.clone, args)))

    with suppress(Exception):  # The outputs may not have a row per sample, and the loss may need several samples.
        rows = [[slice_samples(each, i, i + 1, samples) for each in (outputs, targets)] for i in range(samples)]
        mean = sum(compute_loss(*row) for row in rows) / samples
        tolerance = _TOLERANCE[whole.element_size() < 4 or torch.is_autocast_enabled(whole.device.type)]
        is_mean = math.isclose(mean, float(whole), rel_tol=tolerance, abs_tol=1e-6)
        if not is_mean and compute_loss(outputs, targets) == float(whole):  # A random loss proves nothing.
            return (
                "the loss of a batch is not the mean of its samples' own losses, so the result depends on the number "
                "of ranks and on strategy.accumulate. Keep both fixed, or let Task.loss return that mean"
            )
    return ""
