"""A forward and backward pass that changes nothing, for comparing two ways of computing a sharded model.

It communicates only among the ranks that share layers, so each pipeline stage runs its own, and an error in one stage
cannot make another one wait.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from disttrain_contract.failures import FailureClass
from disttrain_runtime.errors import WorkerError, classify_failure
from disttrain_runtime.task import dataclass_to_dict
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.task.strategies.trials import (
    SMALL_GRADIENT,
    capture_objects,
    disable_dropout,
    is_different,
    make_sketch,
)
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_map_only

_PERTURBATION = 0.02


class TrialPassError(Exception):
    """The model raised an error, or computed values that are not finite."""


class TrialPart(NamedTuple):
    """The model or a pipeline stage, as a function of one argument, and that argument."""

    forward: Callable[[Any], Any]
    inputs: Any
    root: object = None
    """The module that FSDP sees as the root, if that is not the model."""


class TrialResult(NamedTuple):
    """The shapes and sketches of the outputs, and the sketch of this rank's slice of each gradient."""

    shapes: list[torch.Size]
    outputs: list[Tensor]
    gradients: dict[str, Tensor]


def run_trial_pass(
    shard: ModelShard,
    precision: Precision,
    parts: Sequence[TrialPart],
    *,
    training: bool,
    seed: int = 0,
    has_dropout: bool = False,
) -> TrialResult:
    """Differentiate a fixed random projection of the outputs. Collective within a stage.

    Parameters that are all zero get other values meanwhile, because they would hide the gradients before them.
    Dropout layers are off unless `has_dropout` is set.

    Raises:
        TrialPassError: The pass failed for a reason in the model's code.
    """
    model = shard.model
    restore = capture_objects(model)
    zeros = [param.detach() for param in shard.params.values() if not param.any()]
    try:
        reseed(seed, RngStream.MODEL, 0, 0)
        for param in zeros:
            param.copy_(torch.linspace(0, param.numel(), param.numel()).sin().view(param.shape) * _PERTURBATION)
        _set_modes(model, training=training, has_dropout=has_dropout)
        result = _differentiate_outputs(shard, precision, parts)
    except Exception as error:
        failure = classify_failure(error)
        if isinstance(error, WorkerError) or failure.failure_class is not FailureClass.CODE:
            raise
        for root in (model, *(part.root for part in parts)):
            if isinstance(root, FSDPModule):
                root.reset_iter_state()
        raise TrialPassError(f"{type(error).__name__}: {error}".splitlines()[0]) from error
    finally:
        shard.reshard()
        for param in zeros:
            param.zero_()
        for trainable in shard.trainable.values():
            trainable.grad = None
        restore()
    if not all(sketch.isfinite().all() for sketch in (*result.outputs, *result.gradients.values())):
        raise TrialPassError("its outputs or gradients are not finite")
    return result


def _set_modes(model: nn.Module, *, training: bool, has_dropout: bool) -> None:
    if not training:
        model.eval()
    if not has_dropout:
        disable_dropout(model)


def has_half_precision(shard: ModelShard, precision: Precision) -> bool:
    """Return whether a pass computes with fewer than 32 bits."""
    return precision.dtype is not None or any(param.element_size() < 4 for param in shard.model.parameters())


def find_difference(actual: TrialResult, expected: TrialResult, shard: ModelShard, precision: Precision) -> str | None:
    """Describe a difference on this rank that rounding does not explain."""
    is_half = has_half_precision(shard, precision)
    if actual.shapes != expected.shapes:
        return "its outputs have another shape"
    if any(is_different(*pair, is_half=is_half) for pair in zip(actual.outputs, expected.outputs, strict=True)):
        return "its outputs differ"
    floor = SMALL_GRADIENT * max((float(sketch.norm()) for sketch in expected.gradients.values()), default=0.0)
    # The last layer with a wrong gradient is the cause, because it passes the error on to earlier ones.
    for name, sketch in reversed(expected.gradients.items()):
        if is_different(actual.gradients[name], sketch, floor, is_half=is_half):
            return f"the gradient of {name} differs"
    return None


def _differentiate_outputs(shard: ModelShard, precision: Precision, parts: Sequence[TrialPart]) -> TrialResult:
    generator = torch.Generator(shard.device).manual_seed(0)
    shapes: list[torch.Size] = []
    sketches: list[Tensor] = []
    gradients = {}
    for number, part in enumerate(parts):
        inputs = tree_map_only(Tensor, lambda value: value.detach().requires_grad_(value.requires_grad), part.inputs)
        with precision.autocast():
            # The model may change its inputs in place.
            leaves = tree_leaves(dataclass_to_dict(part.forward(tree_map_only(Tensor, torch.clone, inputs))))
        # Masked logits may be infinite.
        outputs = [
            leaf.nan_to_num(0.0, 0.0, 0.0) for leaf in leaves if isinstance(leaf, Tensor) and leaf.is_floating_point()
        ]
        if roots := [output for output in outputs if output.requires_grad]:
            projections = [torch.empty_like(root).normal_(generator=generator) / root.numel() ** 0.5 for root in roots]
            torch.autograd.backward(roots, projections)
        shapes += [output.shape for output in outputs]
        sketches += map(make_sketch, outputs)
        for index, value in enumerate(tree_leaves(inputs)):
            if isinstance(value, Tensor) and value.requires_grad:
                gradients[f"the received activation {number}.{index}"] = _sketch_gradient(value, shard)
    if not sketches and any(part.root is None for part in parts):
        raise ValueError("the model returned no tensor that depends on its parameters")
    gradients |= {repr(name): _sketch_gradient(param, shard) for name, param in shard.trainable.items()}
    return TrialResult(shapes, sketches, gradients)


def _sketch_gradient(tensor: Tensor, shard: ModelShard) -> Tensor:
    return make_sketch(torch.zeros(1, device=shard.device) if tensor.grad is None else tensor.grad)
