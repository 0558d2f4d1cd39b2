"""Values that DDP does not show to a compressor: it sees them as it would see gradients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from disttrain_contract import strategy as contract
from disttrain_runtime.distributed.buckets import Bucket
from disttrain_runtime.strategies.compression import make_compressor
from disttrain_runtime.strategies.compression.compressor import RESIDUAL, Compressor


@dataclass(frozen=True, slots=True)
class Shown:
    """One of them."""

    number: int
    values: Tensor
    whose: list[Tensor]

    def index(self) -> int:
        return self.number

    def buffer(self) -> Tensor:
        return self.values

    def parameters(self) -> list[Tensor]:
        return self.whose


class Several:
    """A compressor for each part of a model whose parts travel one by one."""

    def __init__(
        self, config: contract.Compression, names: Mapping[Tensor, str], parts: Sequence[Sequence[Tensor]]
    ) -> None:
        made = [make_compressor(config, {p: names[p] for p in part}) for part in parts]
        self._compressors = [compressor for compressor in made if compressor is not None]

    def taken(self) -> None:
        """What was sent since the last time is of use."""
        for compressor in self._compressors:
            compressor.taken()

    def rollback(self) -> None:
        """It is not: broken off, or left out."""
        for compressor in self._compressors:
            compressor.rollback()

    def state_dict(self) -> Mapping[str, Any]:
        """What all ranks have alike."""
        found: dict[str, Any] = {}
        for compressor in self._compressors:
            for key, named in compressor.state_dict().items():
                for name, values in named.items():
                    found.setdefault(key, {}).setdefault(name, {}).update(values)
        return found

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """As a compressor's."""
        for compressor in self._compressors:
            compressor.load_state_dict(state)

    def rank_local_state(self) -> Mapping[str, Any]:
        """What is left to send, by parameter."""
        return {RESIDUAL: {n: e for c in self._compressors for n, e in c.rank_local_state()[RESIDUAL].items()}}

    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]], rank: int, world_size: int) -> None:
        """As a compressor's."""
        for compressor in self._compressors:
            compressor.load_rank_local_state(parts, rank, world_size)


def average(compressor: Compressor, buckets: Sequence[Bucket], parameters: Sequence[Tensor]) -> None:
    """Values become their means over the compressor's ranks, as they arrive. A collective."""
    for number, bucket in enumerate(buckets):
        compressor.hook(Shown(number, bucket.flat, [parameters[i] for i in bucket.places])).wait()
