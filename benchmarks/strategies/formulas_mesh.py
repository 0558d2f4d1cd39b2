"""The traffic formula for D replicas × S stages × T tensor shards, which is the sum over the three axes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.strategies.formulas import WORD, Formula, Sizes


@dataclass(frozen=True, slots=True)
class Grid:
    """The size of each mesh axis."""

    replicas: int
    stages: int
    shards: int

    @property
    def ranks(self) -> int:
        """The world size."""
        return self.replicas * self.stages * self.shards


def mesh(grid: Grid, pairs: Sequence[int], boundaries: Sequence[int]) -> Formula:
    """Return the formula for the mean bytes per rank. Unsharded biases of row-parallel layers count as sharded.

    Args:
        grid: The mesh.
        pairs: As in `formulas.tensor`, over all stages together.
        boundaries: As in `formulas.pipeline`. Every tensor rank sends the full activations.
    """

    def sent(s: Sizes) -> float:
        batch = s.batch / grid.replicas
        layers = 2 * (grid.shards - 1) / grid.shards * WORD * batch * sum(pairs) / grid.stages
        activations = 2 * WORD * batch * sum(boundaries) / grid.stages
        replicas = 2 * (grid.replicas - 1) / grid.replicas * s.n / (grid.stages * grid.shards)
        return layers + activations + replicas

    return sent
