"""Profiling of each layer's forward and backward time, which the pipeline plan uses to balance its stages."""

from __future__ import annotations

import copy
import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.task import call_model
from disttrain_runtime.trainer.data import to_device

_REPEATS = 3
"""Measurements per layer. The minimum is used, because interference can only make a measurement longer."""


def measure_layer_costs(layers: Sequence[nn.Module], inputs: Any, device: torch.device) -> list[float]:
    """Return the seconds that each layer takes for a forward and a backward pass over one microbatch.

    The layers are copied to the device one at a time, so the model does not have to fit and is not modified.
    """
    costs: list[float] = []
    value = inputs
    for layer in layers:
        layer_copy = copy.deepcopy(layer).to(device).train()
        costs.append(min(_time_layer(layer_copy, value, device) for _ in range(_REPEATS)))
        with torch.no_grad():
            value = to_device(call_model(layer_copy, value), device)
    return costs


def _time_layer(layer: nn.Module, value: Any, device: torch.device) -> float:
    inputs = _require_grad(value)
    start = _read_clock(device)
    outputs = [t for t in _flatten_tensors(call_model(layer, inputs)) if t.requires_grad]
    if outputs:
        torch.autograd.backward(outputs, [torch.ones_like(t) for t in outputs])
    return _read_clock(device) - start


def _require_grad(value: Any) -> Any:
    """Make floating-point inputs require gradients, as they do when they come from a previous stage."""
    if isinstance(value, Tensor):
        return value.detach().requires_grad_(value.is_floating_point())
    return tuple(map(_require_grad, value)) if isinstance(value, tuple) else value


def _flatten_tensors(value: Any) -> list[Tensor]:
    if isinstance(value, Tensor):
        return [value]
    return [t for item in value for t in _flatten_tensors(item)] if isinstance(value, tuple) else []


def _read_clock(device: torch.device) -> float:
    if device.type == "cuda":
        torch.cuda.synchronize(device)
    return time.perf_counter()
