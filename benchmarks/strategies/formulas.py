"""The formulas of docs/training as functions: bytes sent per rank and step.

`n` is the size of the parameters in fp32 bytes. Byte counts are the mean over the ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

WORD = 4
"""Bytes per fp32 value."""
MOMENTS = 2
"""AdamW moments per parameter."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """The model, group and batch sizes that the formulas depend on."""

    shapes: tuple[tuple[int, ...], ...]
    """Shapes of the parameters."""
    ranks: int
    batch: int
    """Global batch size."""

    @property
    def count(self) -> int:
        """The number of parameter values."""
        return sum(math.prod(shape) for shape in self.shapes)

    @property
    def n(self) -> int:
        """The size of all parameters in bytes."""
        return WORD * self.count

    @property
    def ring(self) -> float:
        """The multiple of its message that each rank sends in a ring all-reduce."""
        return 2 * (self.ranks - 1) / self.ranks


Formula = Callable[[Sizes], float]


def all_reduce(s: Sizes) -> float:
    """Return the bytes of a ring all-reduce."""
    return s.ring * s.n


def half(s: Sizes) -> float:
    """Return the bytes of an all-reduce in fp16 or bf16."""
    return s.ring * s.n / 2


def top_k(ratio: float) -> Formula:
    """Return the formula for all-gathering values and their indices."""
    return lambda s: (s.ranks - 1) * 2 * WORD * math.ceil(ratio * s.count)


def power_sgd(rank: int, min_rate: int = 2) -> Formula:
    """Return the formula for all-reducing P and Q of compressible matrices, and other tensors in full."""

    def sent(shape: Sequence[int]) -> int:
        rows = shape[0]
        columns = math.prod(shape[1:])
        r = min(rank, rows, columns)
        return power_sgd_values(rows, columns, r, min_rate)

    return lambda s: s.ring * WORD * sum(sent(shape) for shape in s.shapes)


def power_sgd_values(rows: int, columns: int, rank: int, min_rate: int) -> int:
    """Return the number of values that PowerSGD sends for one matrix."""
    low = rank * (rows + columns)
    return low if low * min_rate < rows * columns else rows * columns


def parameter_server(sync_every: int) -> Formula:
    """Return the formula for pushing gradients, pulling parameters and sharing optimizer state at sync points."""
    return lambda s: (s.ranks - 1) * s.n * (2 + MOMENTS / sync_every) / s.ranks


def averaging(every: int, moments: int = MOMENTS) -> Formula:
    """Return the formula for averaging parameters and moments. DiLoCo and the asynchronous ring have no moments."""
    return lambda s: s.ring * s.n * (1 + moments) / every


def round_robin(every: int) -> Formula:
    """Return the formula for one rank broadcasting its parameters."""
    return lambda s: s.n * (s.ranks - 1) / s.ranks / every


def gossip(every: int, sync_every: int) -> Formula:
    """Return the formula for sending to one peer, plus an all-reduce at each sync point."""
    return lambda s: s.n / every + s.ring * s.n / sync_every


GATHERS, SCATTERS = 2, 1
"""FSDP all-gathers in forward and backward and reduce-scatters once. Each sends (N - 1) / N of the parameters."""


def fsdp(s: Sizes) -> float:
    """Return FSDP's bytes on NCCL, or on gloo with disttrain's reduce-scatter. Gloo's own sends twice as much."""
    return (GATHERS + SCATTERS) * (s.ranks - 1) / s.ranks * s.n


def fsdp_half(s: Sizes) -> float:
    """Return FSDP's bytes when parameters are gathered in 16 bits and gradients stay in fp32."""
    return (GATHERS / 2 + SCATTERS) * (s.ranks - 1) / s.ranks * s.n


def hybrid(ranks_per_worker: int) -> Formula:
    """Return the formula for sharding within a worker and all-reducing the shards across workers."""

    def sent(s: Sizes) -> float:
        workers = s.ranks // ranks_per_worker
        return (GATHERS + SCATTERS) * (ranks_per_worker - 1) / ranks_per_worker * s.n + 2 * (
            workers - 1
        ) / workers * s.n / ranks_per_worker

    return sent


def tensor(pairs: Sequence[int]) -> Formula:
    """Return the formula for all-reducing the outputs and input gradients of column/row-parallel pairs.

    Args:
        pairs: Values per sample in each all-reduce: the outputs of every pair and the inputs of all but the first.
    """
    return lambda s: s.ring * WORD * s.batch * sum(pairs)


GLOO_SCATTER = 2
"""Gloo implements reduce-scatter as an all-reduce, which sends twice the bytes."""


def sequence(blocks: Sequence[int], norms: int) -> Formula:
    """Return the formula for sequence parallelism.

    Positions are all-gathered before each pair of layers and reduce-scattered after it, and the reverse in backward.
    The last block's output is gathered once, and the gradients of the norms are all-reduced.

    Args:
        blocks: Values per sample that enter each pair.
        norms: Norm parameters per block.
    """

    def sent(s: Sizes) -> float:
        gathered = (1 + GLOO_SCATTER) * 2 * sum(blocks) + blocks[-1]
        return (s.ranks - 1) / s.ranks * WORD * s.batch * gathered + s.ring * WORD * norms * len(blocks)

    return sent


def pipeline(boundaries: Sequence[int]) -> Formula:
    """Return the formula for activations and their gradients, given the values per sample at each rank boundary."""
    return lambda s: 2 * WORD * s.batch * sum(boundaries) / s.ranks


def relative_error(measured: float, formula: float) -> float:
    """Return the signed relative deviation of a measurement from its formula."""
    return measured / formula - 1
