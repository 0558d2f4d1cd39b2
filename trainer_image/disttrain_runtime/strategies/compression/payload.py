"""What a rank sends by itself, compressed, for others to read and add up: to a parameter server, round a ring, or to all others in its turn.

A letter follows from one rank's values, so nobody waits for anybody to write one. What it loses is either kept and part of the next one, as
with gradients (`rest`), or stays where it was: a replica that trains alone goes on from what it has not told.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract import strategy as contract
from disttrain_runtime.distributed.buckets import Sum, divided
from disttrain_runtime.distributed.group import all_gather_async
from disttrain_runtime.strategies.compression.bucket_view import Several, Shown
from disttrain_runtime.strategies.compression.compressor import Piece


class Letters(Several):
    """For rows of values, each of the same parameters every time."""

    def __init__(
        self,
        config: contract.Compression,
        names: Mapping[Tensor, str],
        rows: Sequence[Sequence[Tensor]],
        *,
        rest: bool = False,
        singly: bool = False,
    ) -> None:
        """`rest`: remember what a letter loses, if the job wants error feedback. `singly`: see `Compressor`."""
        super().__init__(replace(config, error_feedback=rest and config.error_feedback), names, rows)
        self._rows = rows
        for compressor in self._compressors:
            compressor.singly |= singly

    @classmethod
    def of(cls, config: contract.Compression, names: Mapping[Tensor, str]) -> Letters | None:
        """For buckets as `weighted_sum` makes them of these parameters. None: they travel as they are."""
        if config.method == contract.NONE:
            return None
        tensors = list(names)
        return cls(config, names, [[tensors[i] for i in places] for places in divided(tensors)])

    def length(self, row: int, dtype: torch.dtype) -> int:
        """Bytes of a letter."""
        return self._compressors[row].length(self._pieces(row), dtype)

    def write(self, row: int, values: Tensor) -> Tensor:
        """One letter; `values` may change."""
        return self._compressors[row].letter(Shown(row, values, list(self._rows[row])))

    def add(self, row: int, values: Tensor, letter: Tensor, factor: float = 1.0) -> None:
        """What a letter says, times a factor."""
        self._compressors[row].read(values, self._pieces(row), letter, factor)

    def _pieces(self, row: int) -> list[Piece]:
        return self._compressors[row].pieces(Shown(row, torch.empty(0), list(self._rows[row])))


class LetterSum(Sum):
    """A sum of which each rank gets all letters, and adds up what they say. All else is `Sum`."""

    def __init__(
        self, letters: Letters, tensors: Sequence[Tensor], weight: float, over: dist.ProcessGroup | None = None
    ) -> None:
        self._letters, self._arriving = letters, dict[int, Tensor]()
        super().__init__(tensors, weight, over=over)

    @override
    def begin(self, number: int, values: Tensor) -> dist.Work:
        if values.dtype == torch.float64:
            return super().begin(number, values)
        letter = self._letters.write(number, values)
        self._arriving[number], work = all_gather_async(letter, self.over)
        self._letters.add(number, values.zero_(), letter)
        return work

    @override
    def end(self, number: int, values: Tensor) -> None:
        if number not in self._arriving:
            super().end(number, values)
            return
        values.zero_()
        for letter in self._arriving[number]:
            self._letters.add(number, values, letter)
