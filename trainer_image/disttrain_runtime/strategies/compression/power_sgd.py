"""Matrices of low rank: PowerSGD, Vogels et al. 2019 (arXiv:1905.13727).

For each parameter as a matrix M (n × m) and a rank r

    P = mean of M Q, orthogonalised        Q ← mean of Mᵀ P        sent in its place: P Qᵀ

bytes per rank and step: 2 (W-1)/W · 4 · Σ r (n + m), and those of an all-reduce for what is too small to gain by it.
Q is where the next step starts from: alike on all ranks, and part of the checkpoint.

What a rank has left to send is M - P (Mᵀ P)ᵀ, with its own M and not with the mean: or what sets it apart from the others would never leave
its residual. That cancels in the mean over all ranks, until one of them dies.

The numbers are those of torch's hook; the messages are fewer: what is not compressed goes along with P, so two all-reduces do
where torch's hook makes three, one after the other, and one bucket holds the whole model. Other differences from torch's
defaults: it compresses from the first step on (torch waits because DDP lays out its buckets anew after its first step; ours
are final before), error feedback is the one that all compressors share, and the first Q is a function of the parameter's
name, so that a rank needs no history to agree with the others.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_contract import strategy as contract
from disttrain_runtime.distributed.group import all_reduce_sum
from disttrain_runtime.strategies.compression.compressor import Bucket, Compressor, Piece

DEFAULT_RANK = 1
_MIN_RATE = 2
"""A matrix is compressed when that makes it at least so many times smaller. torch's default."""
_FEW = 2
"""Up to so many columns Gram and Schmidt are faster than a QR decomposition. torch's limit."""
_PASSES = 2
"""Over the matrices of a letter."""
_Q = "q"
KEY = "power_sgd"


@dataclass(frozen=True, slots=True)
class _Alike:
    """Parameters of one shape that are worth compressing: their P lie in one piece of memory, and so do their Q."""

    rows: int
    columns: int
    rank: int
    pieces: tuple[Piece, ...]

    @property
    def p_shape(self) -> tuple[int, int, int]:
        return len(self.pieces), self.rows, self.rank

    @property
    def q_shape(self) -> tuple[int, int, int]:
        return len(self.pieces), self.columns, self.rank

    def matrices(self, values: Tensor) -> list[Tensor]:
        """What lies there, as matrices."""
        return [values[piece.first : piece.end].view(self.rows, self.columns) for piece in self.pieces]


def as_matrix(piece: Piece, rank: int) -> tuple[int, int, int] | None:
    """(rows, columns, rank): the first dimension against all others; None when P and Q are not much smaller. torch's rule."""
    rows = piece.shape[0] if piece.shape else 1
    columns = (piece.end - piece.first) // rows if rows else 0
    rank = min(rows, columns, rank)
    return (rows, columns, rank) if (rows + columns) * rank * _MIN_RATE < rows * columns else None


class PowerSGD(Compressor):
    """One bucket is finished before the next begins: all ranks must make the same all-reduces in the same order."""

    one_bucket = True

    def __init__(self, config: contract.Compression, names: Mapping[Tensor, str]) -> None:
        super().__init__(config, names)
        self._rank = config.rank or DEFAULT_RANK
        self._q: dict[str, Tensor] = {}
        self._next_q: dict[str, Tensor] = {}
        """What it will be if the step under way is taken."""

    @override
    def exchange(self, bucket: Bucket, values: Tensor, pieces: Sequence[Piece]) -> Future[Tensor]:
        compressed, whole = self._sorted(pieces)
        before = self.row(bucket).copy_(values) if self.feedback else None
        plain, ps = self._first_message(values, compressed, whole)
        message, qs = self._second_message(values, compressed, ps)
        # Now: a peer finishes a step only when this rank has sent all for it, and it must know then what that has lost.
        if before is not None:
            self.remember(pieces, _lost(before, compressed, whole, ps, qs))
        if compressed:
            all_reduce_sum(message, self.over)
            message.div_(dist.get_world_size(self.over))
        for alike, p, q in zip(compressed, ps, qs, strict=True):
            for matrix, left, right in zip(alike.matrices(values), p, q, strict=True):
                torch.mm(left, right.T, out=matrix)
            for piece, each in zip(alike.pieces, q, strict=True):  # from a column of zeros there would be no way back
                start = self._start(piece.name, alike).to(each)
                self._next_q[piece.name] = torch.where(each.any(dim=0), each, start).reshape(-1)
        for piece, part in zip(whole, plain, strict=True):
            values[piece.first : piece.end].copy_(part)
        done: Future[Tensor] = Future(devices=[values.device] if values.device.type == "cuda" else [])
        done.set_result(values)
        return done

    def _first_message(
        self, values: Tensor, compressed: Sequence[_Alike], whole: Sequence[Piece]
    ) -> tuple[list[Tensor], list[Tensor]]:
        """The means of what is not compressed, and of each P, orthogonalised."""
        sizes = [piece.end - piece.first for piece in whole]
        message, ps = _room(values, sum(sizes), [alike.p_shape for alike in compressed])
        plain = message[: sum(sizes)]
        if whole:
            torch.cat([values[piece.first : piece.end] for piece in whole], out=plain)
        for alike, p in zip(compressed, ps, strict=True):
            starts = torch.stack([self._start(piece.name, alike) for piece in alike.pieces]).to(values)
            for matrix, q, left in zip(alike.matrices(values), _orthogonal(starts), p, strict=True):
                torch.mm(matrix, q, out=left)
        all_reduce_sum(message, self.over)
        plain.div_(dist.get_world_size(self.over))
        for p in ps:  # where a sum is as good as a mean
            p.copy_(
                _orthogonal(p) * p.any(dim=2, keepdim=True).any(dim=1, keepdim=True)
            )  # of nothing there is no direction
        return list(torch.split(plain, sizes)), ps

    def _second_message(
        self, values: Tensor, compressed: Sequence[_Alike], ps: Sequence[Tensor]
    ) -> tuple[Tensor, list[Tensor]]:
        """This rank's own part of each Q, in one row and one by one."""
        message, qs = _room(values, 0, [alike.q_shape for alike in compressed])
        for alike, p, q in zip(compressed, ps, qs, strict=True):
            for matrix, left, right in zip(alike.matrices(values), p, q, strict=True):
                torch.mm(matrix.T, left, out=right)
        return message, qs

    @override
    def length(self, pieces: Sequence[Piece], dtype: torch.dtype) -> int:
        compressed, whole = self._sorted(pieces)
        factors = sum(math.prod(alike.p_shape) + math.prod(alike.q_shape) for alike in compressed)
        return dtype.itemsize * (factors + sum(piece.end - piece.first for piece in whole))

    @override
    def write(self, values: Tensor, pieces: Sequence[Piece]) -> Tensor:
        """P and Q of this rank's own matrices, which nobody needs to agree on. They begin at the first Q each time, so one pass more makes up
        for what they do not remember."""
        compressed, whole = self._sorted(pieces)
        message, blocks = _room(values, sum(p.end - p.first for p in whole), _factors(compressed))
        for alike, p, q in zip(compressed, blocks[::2], blocks[1::2], strict=True):
            q.copy_(torch.stack([_first_q(piece.name, alike) for piece in alike.pieces]))
            for _ in range(_PASSES):
                for matrix, left, right in zip(alike.matrices(values), p, _orthogonal(q), strict=True):
                    torch.mm(matrix, right, out=left)
                p.copy_(_orthogonal(p))
                for matrix, left, right in zip(alike.matrices(values), p, q, strict=True):
                    torch.mm(matrix.T, left, out=right)
        if whole:
            torch.cat([values[p.first : p.end] for p in whole], out=message[: sum(p.end - p.first for p in whole)])
        return message.view(torch.uint8)

    @override
    def read(self, values: Tensor, pieces: Sequence[Piece], letter: Tensor, factor: float) -> None:
        compressed, whole = self._sorted(pieces)
        sizes = [piece.end - piece.first for piece in whole]
        shapes = _factors(compressed)
        *plain, rest = torch.split(said := letter.view(values.dtype), [*sizes, said.numel() - sum(sizes)])
        for piece, part in zip(whole, plain, strict=True):
            values[piece.first : piece.end].add_(part, alpha=factor)
        blocks = [b.view(shape) for b, shape in zip(torch.split(rest, [*map(math.prod, shapes)]), shapes, strict=True)]
        for alike, p, q in zip(compressed, blocks[::2], blocks[1::2], strict=True):
            for matrix, left, right in zip(alike.matrices(values), p, q, strict=True):
                matrix.addmm_(left, right.T, alpha=factor)

    @override
    def taken(self) -> None:
        self._q |= self._next_q
        super().taken()
        self._next_q = {}

    @override
    def rollback(self) -> None:
        super().rollback()
        self._next_q = {}

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {KEY: {_Q: self._q}}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        mine = set(self._names.values())
        self._q = {name: q for name, q in state.get(KEY, {}).get(_Q, {}).items() if name in mine}

    def _start(self, name: str, alike: _Alike) -> Tensor:
        """What Q was after the last step, or the first one: alike on all ranks, drawn from no shared generator. A checkpoint may have
        that of another part of the parameter."""
        row, size = self._q.get(name), alike.columns * alike.rank
        return _first_q(name, alike) if row is None or row.numel() != size else row.view(alike.columns, alike.rank)

    def _sorted(self, pieces: Sequence[Piece]) -> tuple[list[_Alike], list[Piece]]:
        """What is compressed, by shape, and what is not."""
        by_shape: dict[tuple[int, int, int], list[Piece]] = {}
        whole: list[Piece] = []
        for piece in pieces:
            shape = as_matrix(piece, self._rank)
            (whole if shape is None else by_shape.setdefault(shape, [])).append(piece)
        return [_Alike(*shape, tuple(alike)) for shape, alike in by_shape.items()], whole


def _first_q(name: str, alike: _Alike) -> Tensor:
    """Drawn from no shared generator."""
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    return torch.randn(alike.columns, alike.rank, generator=generator)


def _factors(compressed: Sequence[_Alike]) -> list[tuple[int, int, int]]:
    """The shapes of all P and Q in a letter."""
    return [shape for alike in compressed for shape in (alike.p_shape, alike.q_shape)]


def _room(values: Tensor, first: int, shapes: Sequence[tuple[int, int, int]]) -> tuple[Tensor, list[Tensor]]:
    """Memory for one message: so many values, and then these blocks."""
    sizes = [a * b * c for a, b, c in shapes]
    message = values.new_empty(first + sum(sizes))
    blocks = torch.split(message[first:], sizes)
    return message, [block.view(shape) for block, shape in zip(blocks, shapes, strict=True)]


def _lost(
    before: Tensor, compressed: Sequence[_Alike], whole: Sequence[Piece], ps: Sequence[Tensor], qs: Sequence[Tensor]
) -> Tensor:
    """What was to be sent becomes what P and this rank's own Q leave out."""
    for alike, p, q in zip(compressed, ps, qs, strict=True):
        for matrix, left, right in zip(alike.matrices(before), p, q, strict=True):
            matrix.addmm_(left, right.T, alpha=-1)
    for piece in whole:
        before[piece.first : piece.end].zero_()
    return before


def _orthogonal(blocks: Tensor) -> Tensor:
    """Columns of length one, at right angles. Of two the second is zero where it says no more than the first: rounding leaves any direction."""
    if blocks.shape[2] > _FEW and blocks.dtype.itemsize > 2:
        columns: Tensor = torch.linalg.qr(blocks).Q
        return columns
    lengths = torch.linalg.vector_norm(blocks, dim=1, keepdim=True)
    rounding = math.sqrt(torch.finfo(blocks.dtype).eps)
    for i in range(blocks.shape[2]):
        column, rest = blocks[:, :, i : i + 1], blocks[:, :, i + 1 :]
        length = torch.linalg.vector_norm(column, dim=1, keepdim=True)
        column *= torch.where(length > rounding * lengths[:, :, i : i + 1], 1 / length, 0.0)
        rest -= (column * rest).sum(1, keepdim=True) * column
    return blocks
