"""Selection of the optimizer state that `ModelAveraging` averages.

An optimizer creates its state lazily, so replicas may hold different tensors. Before these are averaged, the replicas
check that they have the same ones. Step counters are not averaged, but set to their maximum.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.structure import flatten_state


class MomentCollector:
    """Lists the tensors to average, and remembers their last layout.

    Args:
        group: The ranks that average together, or None for all.
        device: The device of the messages, or None for the CPU.
    """

    def __init__(self, group: dist.ProcessGroup | None = None, device: torch.device | None = None) -> None:
        self._group = group
        self._device = device
        self._digest = -1
        self._num_counters = 0

    def collect(self, state: Mapping[Any, Any]) -> list[Tensor]:
        """Return the moments in an optimizer's state, and set its step counters to their maximum. Collective.

        While the layout stays the same this takes one all-reduce, whose length the ranks know from the previous call.

        Raises:
            TaskError: The ranks hold state for different parameters.
        """
        _, files = flatten_state({"optimizer": state})
        tensors = files.get("optimizer", {})
        floating = {name: tensor for name, tensor in tensors.items() if tensor.is_floating_point()}
        counter_names = _find_counters(floating)
        counters = [floating[name] for name in counter_names]
        digest = zlib.crc32(repr([(name, tuple(tensor.shape)) for name, tensor in tensors.items()]).encode())
        self._compare_and_maximize(digest, counters, self._num_counters)
        if digest != self._digest:
            self._digest = digest
            self._num_counters = len(counters)
            self._compare_and_maximize(digest, counters, self._num_counters)
        return [tensor for name, tensor in floating.items() if name not in counter_names]

    def _compare_and_maximize(self, digest: int, counters: Sequence[Tensor], length: int) -> None:
        """Check that all ranks have this digest. If there are exactly `length` counters, maximize them as well."""
        fits = len(counters) == length
        values = torch.stack([c.detach().double() for c in counters]).tolist() if fits and counters else [0.0] * length
        message = torch.tensor([digest, -digest, *values], dtype=torch.float64, device=self._device)
        dist.all_reduce(message, op=dist.ReduceOp.MAX, group=self._group)
        largest, negated_smallest, *maxima = message.tolist()
        if largest != -negated_smallest:
            raise TaskError(
                "Task: the optimizer holds state for different parameters on different ranks, so it cannot be "
                "averaged. Some parameter had a gradient on some ranks only. Use synchronization.method diLoCo, or "
                "let every parameter contribute to every loss"
            )
        if fits:
            for counter, value in zip(counters, maxima, strict=True):
                counter.fill_(value)


def _find_counters(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the scalar tensors, except for the moments of parameters that are scalars themselves."""
    owners = {name: name.rpartition(".")[0] for name in tensors}
    non_scalar = {owners[name] for name, tensor in tensors.items() if tensor.dim()}
    return [n for n, t in tensors.items() if not t.dim() and (owners[n] in non_scalar or n.endswith(".step"))]
