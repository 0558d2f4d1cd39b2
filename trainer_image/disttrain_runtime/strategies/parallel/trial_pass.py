"""A forward and backward pass that changes no parameter, for comparing two ways of computing a sharded model.

The result has a *sketch* of each output and gradient: a few hundred sums of its values. It changes when the values or
their order change, and it needs little memory.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from disttrain_contract.failures import FailureClass
from disttrain_runtime.errors import WorkerError, classify_failure
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.parallel.shard import ModelShard
from disttrain_runtime.strategies.precision import Precision
from disttrain_runtime.task import call_model, dataclass_to_dict
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_map_only

_SKETCH_SIZE = 251
"""A prime, so that the rows of a matrix do not line up."""
_TOLERANCE, _HALF_TOLERANCE = 1e-3, 5e-2
"""The allowed relative error with 32 and with 16 bits."""
_SMALL_GRADIENT = 1e-2
"""Gradients below this fraction of the largest one may be rounding errors, as for the bias of an attention key."""
_PERTURBATION = 0.02


class TrialPassError(Exception):
    """The model raised an error, or computed values that are not finite."""


class TrialResult(NamedTuple):
    """The shapes and sketches of the outputs, and the sketch of this rank's slice of each gradient."""

    shapes: list[torch.Size]
    outputs: list[Tensor]
    gradients: dict[str, Tensor]


def run_trial_pass(shard: ModelShard, precision: Precision, batch: Batch) -> TrialResult:
    """Differentiate a fixed random projection of the model's outputs, in evaluation mode. Collective.

    Parameters that are all zero get other values meanwhile, because they would hide the gradients before them.

    Raises:
        TrialPassError: The pass failed for a reason in the model's code.
    """
    model = shard.model
    modes = {module: module.training for module in model.modules()}
    zeros = [param.detach() for param in shard.params.values() if not param.any()]
    try:
        reseed(0, RngStream.MODEL, 0, 0)
        for param in zeros:
            param.copy_(torch.linspace(0, param.numel(), param.numel()).sin().view(param.shape) * _PERTURBATION)
        model.eval()
        result = _differentiate_outputs(shard, precision, batch)
    except Exception as error:
        failure = classify_failure(error)
        if isinstance(error, WorkerError) or failure.failure_class is not FailureClass.CODE:
            raise
        if isinstance(model, FSDPModule):
            model.reset_iter_state()
        raise TrialPassError(f"{type(error).__name__}: {error}".splitlines()[0]) from error
    finally:
        for param in zeros:
            param.zero_()
        for trainable in shard.trainable.values():
            trainable.grad = None
        for module, mode in modes.items():
            module.training = mode
    is_finite = all(sketch.isfinite().all() for sketch in (*result.outputs, *result.gradients.values()))
    if shard.group.all_reduce_max([not is_finite])[0]:
        raise TrialPassError("its outputs or gradients are not finite")
    return result


def find_difference(actual: TrialResult, expected: TrialResult, shard: ModelShard, precision: Precision) -> str | None:
    """Describe a difference that rounding does not explain, in the same words on all ranks. Collective."""
    is_half = precision.dtype is not None or any(param.element_size() < 4 for param in shard.model.parameters())
    tolerance = _HALF_TOLERANCE if is_half else _TOLERANCE

    def differs(sketch: Tensor, reference: Tensor, floor: float = 0.0) -> bool:
        return float((sketch - reference).norm()) > tolerance * max(float(reference.norm()), floor)

    floor = _SMALL_GRADIENT * max(float(sketch.norm()) for sketch in expected.gradients.values())
    differences = {
        "its outputs have another shape": actual.shapes != expected.shapes,
        "its outputs differ": any(map(differs, actual.outputs, expected.outputs)),
        **{  # The last layer with a wrong gradient is the cause, because it passes the error on to earlier ones.
            f"the gradient of {name!r} differs": differs(actual.gradients[name], sketch, floor)
            for name, sketch in reversed(expected.gradients.items())
        },
    }
    found = shard.group.all_reduce_max(list(differences.values()))
    return next((text for text, is_found in zip(differences, found, strict=True) if is_found), None)


def _differentiate_outputs(shard: ModelShard, precision: Precision, batch: Batch) -> TrialResult:
    inputs = tree_map_only(Tensor, torch.clone, batch.inputs)  # The model may change them in place.
    with precision.autocast():
        leaves = tree_leaves(dataclass_to_dict(call_model(shard.model, inputs)))
    # Masked logits may be infinite.
    outputs = [leaf.nan_to_num(0.0, 0.0, 0.0) for leaf in leaves if isinstance(leaf, Tensor) and leaf.requires_grad]
    if not outputs:
        raise ValueError("the model returned no tensor that depends on its parameters")
    torch.autograd.backward(outputs, [torch.randn_like(output) / output.numel() ** 0.5 for output in outputs])
    gradients = {
        name: _make_sketch(torch.zeros(1, device=shard.device) if param.grad is None else param.grad)
        for name, param in shard.trainable.items()
    }
    return TrialResult([output.shape for output in outputs], list(map(_make_sketch, outputs)), gradients)


def _make_sketch(tensor: Tensor) -> Tensor:
    values = to_local(tensor.detach()).to_dense().flatten()
    rows = nn.functional.pad(values, (0, -len(values) % _SKETCH_SIZE)).view(-1, _SKETCH_SIZE)
    return rows.sum(0, dtype=torch.promote_types(rows.dtype, torch.float32))
