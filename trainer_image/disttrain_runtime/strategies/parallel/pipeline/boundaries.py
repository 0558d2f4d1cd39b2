"""Inference of the shapes and dtypes that pass between pipeline stages.

PyTorch would infer them by running the first microbatch an extra time and sending pickled metadata. That would consume
random numbers, so a recovered run would differ from an uninterrupted one. Every rank knows all layers, so the pipeline
plan runs them on the meta device instead, without communication.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.parallel.pipeline.stage import Values, as_tuple
from disttrain_runtime.task import call_model

Boundary = tuple[Tensor, ...]
"""Meta tensors with the shape, dtype and `requires_grad` of a virtual stage's outputs."""
_META = torch.device("meta")


def copy_to_meta(layers: Sequence[nn.Module]) -> list[nn.Module]:
    """Return copies of the layers on the meta device, in evaluation mode."""
    # In training mode, batch norm would reject a single sample.
    return [copy.deepcopy(layer).to(_META).eval() for layer in layers]


def infer_boundaries(stages: Sequence[Sequence[nn.Module]], inputs: Any) -> list[Boundary]:
    """Infer the outputs of each virtual stage.

    Args:
        stages: The layers of each virtual stage, from `copy_to_meta`.
        inputs: A microbatch. Only its shapes and dtypes are used.

    Returns:
        One boundary per virtual stage. The dtypes are those without autocast, so sending loses no precision.

    Raises:
        TaskError: A stage returns something other than a tensor or a tuple of tensors.
    """
    boundaries: list[Boundary] = []
    with _META:
        value: Any = _to_meta(inputs)
        for index, stage in enumerate(stages):
            for layer in stage:
                value = call_model(layer, value)
            boundaries.append(tuple(_describe_output(t, index) for t in as_tuple(value)))
    return boundaries


def move_to_meta_(layer: nn.Module) -> None:
    """Free a layer's parameters and buffers in place. Unlike `nn.Module.to`, this keeps tied parameters tied."""
    replacements: dict[int, nn.Parameter] = {}
    for module in layer.modules():
        for name, parameter in module._parameters.items():
            if parameter is not None:
                empty = nn.Parameter(torch.empty_like(parameter, device=_META), requires_grad=parameter.requires_grad)
                module._parameters[name] = replacements.setdefault(id(parameter), empty)
        for name, buffer in module._buffers.items():
            module._buffers[name] = buffer if buffer is None else torch.empty_like(buffer, device=_META)


def get_shape_signature(value: Any) -> Values:
    """Return a hashable key that is equal for inputs with the same structure, shapes and dtypes."""
    if isinstance(value, Tensor):
        return (tuple(value.shape), value.dtype)
    if isinstance(value, Mapping):
        return tuple((k, get_shape_signature(v)) for k, v in sorted(value.items()))
    return tuple(map(get_shape_signature, value)) if isinstance(value, (list, tuple)) else (type(value),)


def _to_meta(value: Any) -> Any:
    if isinstance(value, Tensor):
        return torch.empty_like(value, device=_META)
    if isinstance(value, Mapping):
        return {k: _to_meta(v) for k, v in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*map(_to_meta, value))
    return type(value)(map(_to_meta, value)) if isinstance(value, (list, tuple)) else value


def _describe_output(value: Any, stage: int) -> Tensor:
    if not isinstance(value, Tensor):
        raise TaskError(
            f"Task: virtual stage {stage} of the pipeline returns a {type(value).__name__}, but only tensors can pass "
            "between stages. Make each layer, including the last, return a tensor or a tuple of tensors."
        )
    return torch.empty_like(value, requires_grad=value.requires_grad)
