"""What the optimizers of several ranks keep, where it is averaged: all must hold the same kinds of tensors, in the same order."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_runtime.checkpoint.structure import flatten_state
from disttrain_runtime.errors import TaskError

_CPU = torch.device("cpu")


class Moments:
    """Of one group of ranks; begin with another one in the next."""

    def __init__(self, over: dist.ProcessGroup | None = None, device: torch.device = _CPU) -> None:
        """`over`: not all ranks, but these, who tell each other on this device."""
        self._over, self._device = over, device
        self._agreed = _Layout()
        """At the last meeting."""

    def alike(self, state: Mapping[Any, Any]) -> list[Tensor]:
        """The floating tensors, alike in number and shape on all ranks. Those that count steps become the largest of all ranks'.

        One exchange, as long as nothing changes: its length is what all ranks agreed on before.
        """
        _, groups = flatten_state({"optimizer": state})
        tensors = groups.get("optimizer", {})
        floating = {name: t for name, t in tensors.items() if t.is_floating_point()}
        counting = _counting(floating)
        counts = [floating[name] for name in counting]
        shapes = repr([(name, tuple(t.shape)) for name, t in tensors.items()]).encode()
        layout = _Layout(zlib.crc32(shapes), len(counts))
        if self._largest(layout.digest, counts, self._agreed.counts) != self._agreed.digest:
            self._largest(layout.digest, counts, layout.counts)
            self._agreed = layout
        return [t for name, t in floating.items() if name not in counting]

    def _largest(self, digest: int, counts: Sequence[Tensor], known: int) -> float:
        """Agree on so many counts. Gives the digest that all have; raises TaskError if they differ."""
        fits = len(counts) == known
        told = torch.stack([c.detach().double() for c in counts]).tolist() if fits and counts else [0.0] * known
        values = torch.tensor([digest, -digest, *told], dtype=torch.float64, device=self._device)
        dist.all_reduce(values, op=dist.ReduceOp.MAX, group=self._over)
        largest, negative_smallest, *found = values.tolist()
        if largest != -negative_smallest:
            raise TaskError(
                "Task: the optimizer holds state for other parameters on this rank than on another: some parameter had a gradient "
                "on some ranks only, so there is no average; train with synchronization.method diLoCo, or let all parameters take part in every loss"
            )
        if fits:
            for count, value in zip(counts, found, strict=True):
                count.fill_(value)
        return float(largest)


def _counting(tensors: Mapping[str, Tensor]) -> list[str]:
    """Single numbers, but for the moments of a parameter that is a single number itself."""
    of = {name: name.rpartition(".")[0] for name in tensors}
    larger = {of[name] for name, tensor in tensors.items() if tensor.dim()}
    return [n for n, t in tensors.items() if not t.dim() and (of[n] in larger or n.endswith(".step"))]


@dataclass(frozen=True, slots=True)
class _Layout:
    """What the optimizer keeps. The first one is nobody's: no digest is negative."""

    digest: int = -1
    counts: int = 0
