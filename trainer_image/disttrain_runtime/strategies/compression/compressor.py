"""What all ways to compress gradients share: what is lost in one step is added to the next one's gradient.

Error feedback, as in Karimireddy et al. 2019, "Error Feedback Fixes SignSGD and other Gradient Compression Schemes". With
the rank's gradient g, its residual e and the compressor C, in every step

    v = g + e        sent: C(v)        e ← v - C(v)        all ranks: mean of C(v)

so that nothing is lost for ever, only late. A residual belongs to one rank. It changes only when the step is taken:
a step that is broken off, or left out because it overflowed, has used up nothing.

Residuals are kept by the name of their parameter: they fit whatever buckets DDP lays out.

A *letter* is what one rank sends by itself, for others to read and add up: see `letters`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_contract import strategy as contract
from disttrain_runtime.distributed.group import all_gather_async

RESIDUAL = "residual"


@dataclass(frozen=True, slots=True)
class Piece:
    """One parameter's values in a bucket."""

    name: str
    first: int
    end: int
    shape: torch.Size


class Bucket(Protocol):
    """Values that travel together: what DDP calls a GradBucket, as far as it is needed here."""

    def index(self) -> int:
        """Which one, from step to step."""

    def buffer(self) -> Tensor:
        """The values in one row."""

    def parameters(self) -> list[Tensor]:
        """Whose they are, in order."""


class Compressor(ABC):
    """A communication hook of DDP, and what it remembers from step to step."""

    one_bucket = False
    """All gradients wait for each other, and go as one: DDP is told to make one bucket."""
    singly = False
    """What is said of one parameter does not depend on any other, though the method would let it."""

    def __init__(self, config: contract.Compression, names: Mapping[Tensor, str]) -> None:
        """`names`: of the parameters whose values will be sent."""
        self.over: dist.ProcessGroup | None = None
        """Who sends them to each other; None: all ranks."""
        self.config, self.feedback = config, config.error_feedback
        self.scale = 1.0
        """The present loss scale: gradients come multiplied by it, residuals are kept without it."""
        self._names = names
        self._kept: dict[str, Tensor] = {}
        """The residual of the steps taken; what is not there is zero."""
        self._pending: dict[str, Tensor] = {}
        """What it will be if the step under way is taken."""
        self._rows: dict[int, tuple[Tensor, Tensor]] = {}
        """Of each bucket: memory for the residual of the step under way, and that in which the kept one lies."""

    def hook(self, bucket: Bucket) -> Future[Tensor]:
        """What DDP calls for each bucket as soon as its gradients are there."""
        values, pieces = bucket.buffer(), self.pieces(bucket)
        self._add_rest(values, pieces)
        return self.exchange(bucket, values, pieces)

    def letter(self, bucket: Bucket) -> Tensor:
        """These values as a letter, with what is left of those before."""
        values, pieces = bucket.buffer(), self.pieces(bucket)
        self._add_rest(values, pieces)
        return self.written(bucket, values, pieces)

    def written(self, bucket: Bucket, values: Tensor, pieces: Sequence[Piece]) -> Tensor:
        """The same of values to which nothing is to be added. Remembers what the letter loses."""
        letter = self.write(values, pieces)
        if self.feedback:
            lost = self.row(bucket).copy_(values)
            self.read(lost, pieces, letter, -1.0)
            self.remember(pieces, lost)
        return letter

    @abstractmethod
    def length(self, pieces: Sequence[Piece], dtype: torch.dtype) -> int:
        """Bytes of a letter that says so many values."""

    @abstractmethod
    def write(self, values: Tensor, pieces: Sequence[Piece]) -> Tensor:
        """A letter: bytes, as many on all ranks."""

    @abstractmethod
    def read(self, values: Tensor, pieces: Sequence[Piece], letter: Tensor, factor: float) -> None:
        """Add what a letter says, times a factor."""

    def _add_rest(self, values: Tensor, pieces: Sequence[Piece]) -> None:
        for piece in pieces if self.feedback else ():
            if (kept := self._kept.get(piece.name)) is not None and kept.numel():
                values[piece.first : piece.end].add_(kept.to(values.device), alpha=self.scale)

    @abstractmethod
    def exchange(self, bucket: Bucket, values: Tensor, pieces: Sequence[Piece]) -> Future[Tensor]:
        """Begin to send these values compressed, `remember` what that loses, put the mean over all ranks in their place."""

    def row(self, bucket: Bucket) -> Tensor:
        """Memory for what this step loses of a bucket; nothing of it is in use. For the kernel to find 4 MB of new memory
        takes longer than to compute what goes there.
        """
        number, values = bucket.index(), bucket.buffer()
        free, _ = self._rows.get(number, (None, None))
        if free is None or (free.shape, free.dtype, free.device) != (values.shape, values.dtype, values.device):
            self._rows[number] = torch.empty_like(values), torch.empty_like(values)
        return self._rows[number][0]

    def remember(self, pieces: Sequence[Piece], lost: Tensor) -> None:
        """The residual after this step, of one bucket, in its `row`."""
        if self.scale != 1.0:
            lost.div_(self.scale)
        self._pending |= {piece.name: lost[piece.first : piece.end] for piece in pieces}

    def use_up(self, gradients: Mapping[Tensor, Tensor]) -> None:
        """There is nobody left to send to: what was to be sent later is added to these gradients, by parameter, once."""
        for parameter, gradient in gradients.items():
            name = self._names[parameter]
            if (kept := self._kept.get(name)) is not None and kept.numel():
                gradient.add_(kept.view_as(gradient).to(gradient.device), alpha=self.scale)
                self._pending[name] = kept.new_empty(0)

    def unheard(self, names: Iterable[str]) -> None:
        """The step under way leaves these parameters as they are, whatever was sent for them: what was left to send of them still is."""
        for name in names:
            self._pending.pop(name, None)
            if name in self._kept:  # a copy, as the memory in which it lies is for the next step's
                self._pending[name] = self._kept[name].clone()

    def taken(self) -> None:
        """The step under way was taken."""
        if self._pending:
            self._kept |= self._pending
            self._pending = {}
            self._rows = {number: (old, new) for number, (new, old) in self._rows.items()}

    def rollback(self) -> None:
        """It was not: broken off, or left out."""
        self._pending = {}

    def state_dict(self) -> Mapping[str, Any]:
        """What all ranks have alike at a meeting, beside the model."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """This rank is given the state behind a step that it had begun but not finished, or it is new.

        A peer can finish a step only with what this rank has sent in it: then the residual behind that step is
        complete here, too. A new rank has none: its predecessor's died with it, which costs what one step's compression
        loses, once.
        """
        if self._pending.keys() >= set(self._names.values()):
            self.taken()
        self.rollback()

    def rank_local_state(self) -> Mapping[str, Any]:
        """The residual."""
        return {RESIDUAL: self._kept}

    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]], rank: int, world_size: int) -> None:
        """Back from a checkpoint. Another number of ranks: each takes the mean of all residuals.

        A step adds the mean of all residuals to the gradient. That stays what it was.
        """
        self.rollback()
        sizes = {name: parameter.numel() for parameter, name in self._names.items()}  # they may be of a part of it
        residuals = [{n: e for n, e in p.get(RESIDUAL, {}).items() if sizes.get(n) == e.numel()} for p in parts]
        if not self.feedback or not residuals:
            self._kept = {}
        elif len(residuals) == world_size:
            self._kept = dict(residuals[rank])
        else:
            self._kept = {name: _mean(name, residuals) for name in sorted({n for r in residuals for n in r})}

    def pieces(self, bucket: Bucket) -> list[Piece]:
        """Where the values of each parameter are."""
        pieces: list[Piece] = []
        end = 0
        for parameter in bucket.parameters():
            first, end = end, end + parameter.numel()
            pieces.append(Piece(self._names[parameter], first, end, parameter.shape))
        return pieces


class Gathered(Compressor):
    """Letters that cannot be added up on their way: each rank gets those of all, and adds up what they say."""

    one_bucket = True
    """What is sent is so little that nothing is won by beginning early; and topK finds the largest values of all, not of each part."""

    @override
    def exchange(self, bucket: Bucket, values: Tensor, pieces: Sequence[Piece]) -> Future[Tensor]:
        letters, gathering = all_gather_async(self.written(bucket, values, pieces), self.over)

        def decode(future: Future[list[Tensor]]) -> Tensor:
            future.value()  # raises what went wrong
            values.zero_()
            for letter in letters:  # in the order of ranks: the same bits everywhere
                self.read(values, pieces, letter, 1.0 / len(letters))
            return values

        return gathering.get_future().then(decode)

    @override
    def length(self, pieces: Sequence[Piece], dtype: torch.dtype) -> int:
        return sum(self.bytes_of(cut.stop - cut.start, dtype.itemsize) for cut in self.cuts(pieces))

    @override
    def write(self, values: Tensor, pieces: Sequence[Piece]) -> Tensor:
        return torch.cat([self.encode(values[cut]) for cut in self.cuts(pieces)])

    @override
    def read(self, values: Tensor, pieces: Sequence[Piece], letter: Tensor, factor: float) -> None:
        cuts = self.cuts(pieces)
        sizes = [self.bytes_of(cut.stop - cut.start, values.element_size()) for cut in cuts]
        for cut, part in zip(cuts, torch.split(letter, sizes), strict=True):
            self.add(values[cut], part, factor)

    def cuts(self, pieces: Sequence[Piece]) -> list[slice]:
        """What is encoded by itself: each parameter, or the whole bucket."""
        return [slice(piece.first, piece.end) for piece in pieces] if self.singly else [slice(0, pieces[-1].end)]

    @abstractmethod
    def bytes_of(self, count: int, width: int) -> int:
        """Of so many values of so many bytes, encoded."""

    @abstractmethod
    def encode(self, values: Tensor) -> Tensor:
        """So many bytes."""

    @abstractmethod
    def add(self, values: Tensor, message: Tensor, factor: float) -> None:
        """Add what they mean, times a factor."""


def _mean(name: str, residuals: Sequence[Mapping[str, Tensor]]) -> Tensor:
    there = [residual[name] for residual in residuals if name in residual]
    return torch.stack(there).sum(0) / len(residuals)
