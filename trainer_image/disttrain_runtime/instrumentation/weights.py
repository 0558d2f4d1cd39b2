"""Reads the weights of a script's optimizers, to find NaN values and to recognize a saved state.

The scan for NaN computes the sum of each parameter, and these sums also identify the weights without a second pass.
Only this rank's shards are read, so nothing here communicates.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Collection, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from disttrain_runtime.serialization.non_finite import ValueClass, scan_values
from disttrain_runtime.torch_compat.tensors import LOCAL_TENSOR


@dataclass(frozen=True, slots=True)
class WeightSummary:
    """The result of one pass over the parameters of an optimizer."""

    fingerprint: str
    """A hash of the sums. It changes with practically every step, and is the same after a restore."""
    with_nan: list[Tensor]
    with_infinity: list[Tensor]
    """The parameters that contain an infinite value but no NaN."""

    def find_non_finite(self, masks: Collection[int]) -> list[Tensor]:
        """Return the broken parameters.

        `masks` are the IDs of the parameters that are meant to contain infinite values.
        """
        return self.with_nan + [parameter for parameter in self.with_infinity if id(parameter) not in masks]


def summarize_weights(optimizer: Optimizer) -> WeightSummary:
    """Read all parameters of an optimizer. This waits once for each GPU."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    shards = [(parameter, shard) for parameter in parameters if (shard := get_local_values(parameter)) is not None]
    results = scan_values([[shard] for _, shard in shards])
    classes = [(parameter, result.worst) for (parameter, _), result in zip(shards, results, strict=True)]
    with_nan = [parameter for parameter, worst in classes if worst is ValueClass.NAN]
    with_infinity = [parameter for parameter, worst in classes if worst is ValueClass.INFINITE]
    sums = [result.total for result in results]
    fingerprint = hashlib.sha256(struct.pack(f"{len(sums)}d", *sums)).hexdigest()[:16] if any(sums) else ""
    return WeightSummary(fingerprint, with_nan, with_infinity)


def get_local_values(parameter: Tensor) -> Tensor | None:
    """Return this rank's values of a parameter, or None if they cannot be read, as when they are quantized or freed."""
    if is_lazy(parameter):
        return None
    values: Tensor = getattr(parameter, LOCAL_TENSOR, parameter).detach()  # The attribute of a DTensor.
    is_readable = (
        type(values) is Tensor
        and values.layout is torch.strided
        and values.device.type in ("cpu", "cuda")
        and values.is_floating_point()
        and values.element_size() > 1
        and values.untyped_storage().nbytes() > 0
    )
    return values if is_readable else None


def wait_for_gpus(optimizers: Iterable[Optimizer]) -> None:
    """Wait for the work that is queued on the GPUs that hold the parameters of the optimizers.

    In a script that never calls `set_device`, waiting for the current GPU would create a context on GPU 0 in each rank.
    """
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        for device in {parameter.device for group in groups for parameter in group["params"] if parameter.is_cuda}:
            torch.cuda.current_stream(device).synchronize()
