"""PowerSGD: send a low-rank approximation of each weight matrix (Vogels et al. 2019, arXiv:1905.13727).

For a parameter viewed as a matrix M of shape (n, m) and a rank r, one step of power iteration computes

    P = orthogonalize(mean of M Q)        Q ← mean of Mᵀ P        result: P Qᵀ

Each of W ranks sends 2 (W - 1) / W · 4 · Σ r (n + m) bytes per step, plus a plain all-reduce of the parameters that
are too small to benefit. Q warm-starts the next step. It is identical on all ranks and is saved in checkpoints.

A rank's residual is M - P (Mᵀ P)ᵀ, computed from its own M and not from the mean. Otherwise the difference between a
rank and the mean would accumulate in its residual forever. Those differences cancel out only until a rank dies.

The results match PyTorch's `powerSGD_hook`, with these differences:

- Uncompressed parameters are sent together with P, so a step needs two all-reduces instead of three.
- A task is compressed from its first step, and a script after `POWER_SGD_WARMUP_STEPS`. PyTorch's default is 1,000.
- The initial Q is derived from the parameter's name, so a new rank agrees with the others without any history.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_runtime.distributed.group import Peers, all_reduce_sum, count_peers
from disttrain_runtime.task.strategies.compression.codec import Codec
from disttrain_runtime.task.strategies.compression.error_feedback import ErrorFeedback
from disttrain_runtime.task.strategies.compression.segments import Segment

DEFAULT_RANK = 4
"""Rank 1, the default of PyTorch, sends less but left a small language model with a much higher loss."""
STATE_KEY = "power_sgd"
_Q_KEY = "q"
_MIN_COMPRESSION_RATE = 2
"""A matrix is compressed only if its factors are this many times smaller. This is PyTorch's default."""
_MAX_GRAM_SCHMIDT_RANK = 2
"""Up to this rank, Gram-Schmidt is faster than a QR decomposition. PyTorch uses the same limit."""
_PAYLOAD_ITERATIONS = 2
"""Power iterations for a point-to-point payload. The second one makes up for the missing warm start."""


@dataclass(frozen=True, slots=True)
class _MatrixBatch:
    """Parameters with the same matrix shape, whose factors are stacked and orthogonalized together."""

    rows: int
    columns: int
    rank: int
    segments: tuple[Segment, ...]

    @property
    def p_shape(self) -> tuple[int, int, int]:
        return len(self.segments), self.rows, self.rank

    @property
    def q_shape(self) -> tuple[int, int, int]:
        return len(self.segments), self.columns, self.rank

    def view_matrices(self, flat: Tensor) -> list[Tensor]:
        """Return a view of shape (rows, columns) into the bucket for each parameter."""
        return [flat[segment.start : segment.end].view(self.rows, self.columns) for segment in self.segments]

    def compute_p(self, flat: Tensor, q: Tensor, out: Tensor) -> None:
        """Write M Q for each matrix M into `out`, which has `p_shape`."""
        for matrix, factor, product in zip(self.view_matrices(flat), q, out, strict=True):
            torch.mm(matrix, factor, out=product)

    def compute_q(self, flat: Tensor, p: Tensor, out: Tensor) -> None:
        """Write Mᵀ P for each matrix M into `out`, which has `q_shape`."""
        for matrix, factor, product in zip(self.view_matrices(flat), p, out, strict=True):
            torch.mm(matrix.T, factor, out=product)

    def add_product(self, flat: Tensor, p: Tensor, q: Tensor, alpha: float) -> None:
        """Add alpha · P Qᵀ to each matrix, in place."""
        for matrix, left, right in zip(self.view_matrices(flat), p, q, strict=True):
            matrix.addmm_(left, right.T, alpha=alpha)


class PowerSGDCodec(Codec):
    """Approximates matrices by factors of the given rank and sends small parameters uncompressed."""

    is_summable = True

    def __init__(self, rank: int | None = None) -> None:
        self._rank = rank or DEFAULT_RANK
        self._has_default_rank = rank is None
        self._q: dict[str, Tensor] = {}
        self._staged_q: dict[str, Tensor] = {}

    @override
    def all_reduce(
        self,
        flat: Tensor,
        segments: Sequence[Segment],
        group: Peers,
        feedback: ErrorFeedback | None,
        *,
        is_loss_scaled: bool,
    ) -> Future[Tensor]:
        # This blocks, because all ranks must issue the two dependent all-reduces of each bucket in the same order.
        batches, dense = self._group_by_shape(segments)
        dense_means, ps = self._reduce_p(flat, batches, dense, group)
        message, qs = _allocate_message(flat, 0, [batch.q_shape for batch in batches])
        for batch, p, q in zip(batches, ps, qs, strict=True):
            batch.compute_q(flat, p, out=q)
        if feedback is not None:
            error = feedback.get_buffer(flat, segments).copy_(flat)
            for batch, p, q in zip(batches, ps, qs, strict=True):
                batch.add_product(error, p, q, -1)
            for segment in dense:
                error[segment.start : segment.end].zero_()
            feedback.stage(error, segments)
        if batches:
            all_reduce_sum(message, group)
            message.div_(count_peers(group))
        for batch, p, q in zip(batches, ps, qs, strict=True):
            for matrix, left, right in zip(batch.view_matrices(flat), p, q, strict=True):
                torch.mm(left, right.T, out=matrix)
            self._stage_q(batch, q)
        for segment, mean in zip(dense, dense_means, strict=True):
            flat[segment.start : segment.end].copy_(mean)
        result: Future[Tensor] = Future(devices=[flat.device] if flat.device.type == "cuda" else [])
        result.set_result(flat)
        return result

    @override
    def payload_size(self, segments: Sequence[Segment], dtype: torch.dtype) -> int:
        batches, dense = self._group_by_shape(segments)
        return dtype.itemsize * (sum(map(math.prod, _list_factor_shapes(batches))) + _count_values(dense))

    @override
    def encode(self, flat: Tensor, segments: Sequence[Segment]) -> Tensor:
        """Factorize this rank's matrices. The payload holds the dense parameters, then P and Q of each batch."""
        batches, dense = self._group_by_shape(segments)
        message, factors = _allocate_message(flat, _count_values(dense), _list_factor_shapes(batches))
        _copy_dense(flat, dense, message)
        for batch, p, q in zip(batches, factors[::2], factors[1::2], strict=True):
            q.copy_(torch.stack([_make_initial_q(segment.name, batch) for segment in batch.segments]))
            for _ in range(_PAYLOAD_ITERATIONS):
                batch.compute_p(flat, _orthogonalize(q), out=p)
                p.copy_(_orthogonalize(p))
                batch.compute_q(flat, p, out=q)
        return message.view(torch.uint8)

    @override
    def decode_add(self, flat: Tensor, segments: Sequence[Segment], payload: Tensor, alpha: float) -> None:
        batches, dense = self._group_by_shape(segments)
        message = payload.view(flat.dtype)
        dense_numel = _count_values(dense)
        for segment, values in zip(dense, _split_dense(message, dense), strict=True):
            flat[segment.start : segment.end].add_(values, alpha=alpha)
        factors = _view_factors(message[dense_numel:], _list_factor_shapes(batches))
        for batch, p, q in zip(batches, factors[::2], factors[1::2], strict=True):
            batch.add_product(flat, p, q, alpha)

    @override
    def commit(self) -> None:
        self._q |= self._staged_q
        self._staged_q = {}

    @override
    def discard(self) -> None:
        self._staged_q = {}

    @override
    def state_dict(self) -> dict[str, Any]:
        return {STATE_KEY: {_Q_KEY: dict(self._q)}}

    @override
    def load_state_dict(self, state: Mapping[str, Any], shapes: Mapping[str, torch.Size]) -> None:
        self._q = {name: q for name, q in state.get(STATE_KEY, {}).get(_Q_KEY, {}).items() if name in shapes}
        # Version 0.5.0 had a default rank of 1, with which its runs continue. Their Q has only one column.
        if self._has_default_rank and self._q and all(q.numel() == shapes[n][1:].numel() for n, q in self._q.items()):
            self._rank = 1

    def _reduce_p(
        self, flat: Tensor, batches: Sequence[_MatrixBatch], dense: Sequence[Segment], group: Peers
    ) -> tuple[Sequence[Tensor], list[Tensor]]:
        """Run the first all-reduce. Return the mean of each dense parameter and the orthogonalized P of each batch."""
        dense_numel = _count_values(dense)
        message, ps = _allocate_message(flat, dense_numel, [batch.p_shape for batch in batches])
        _copy_dense(flat, dense, message)
        for batch, p in zip(batches, ps, strict=True):
            q = torch.stack([self._get_q(segment.name, batch) for segment in batch.segments]).to(flat)
            batch.compute_p(flat, _orthogonalize(q), out=p)
        all_reduce_sum(message, group)
        message[:dense_numel].div_(count_peers(group))
        for p in ps:
            # Normalization makes dividing by the group size unnecessary. The mask keeps an all-zero P at zero, where
            # QR would return arbitrary directions.
            p.copy_(_orthogonalize(p) * p.any(dim=2, keepdim=True).any(dim=1, keepdim=True))
        return _split_dense(message, dense), ps

    def _stage_q(self, batch: _MatrixBatch, qs: Tensor) -> None:
        for segment, q in zip(batch.segments, qs, strict=True):
            # Power iteration never recovers from a column of zeros, so such a column keeps its previous value.
            previous = self._get_q(segment.name, batch).to(q)
            self._staged_q[segment.name] = torch.where(q.any(dim=0), q, previous).reshape(-1)

    def _get_q(self, name: str, batch: _MatrixBatch) -> Tensor:
        """Return the warm start of shape (columns, rank). A saved Q of another shard shape is ignored."""
        q = self._q.get(name)
        if q is None or q.numel() != batch.columns * batch.rank:
            return _make_initial_q(name, batch)
        return q.view(batch.columns, batch.rank)

    def _group_by_shape(self, segments: Sequence[Segment]) -> tuple[list[_MatrixBatch], list[Segment]]:
        """Return the parameters worth compressing, batched by shape, and the remaining dense ones."""
        by_shape: dict[tuple[int, int, int], list[Segment]] = {}
        dense: list[Segment] = []
        for segment in segments:
            # As in PyTorch, the first dimension forms the rows and all others the columns.
            rows = segment.shape[0] if segment.shape else 1
            columns = segment.numel // rows if rows else 0
            rank = min(rows, columns, self._rank)
            if (rows + columns) * rank * _MIN_COMPRESSION_RATE < rows * columns:
                by_shape.setdefault((rows, columns, rank), []).append(segment)
            else:
                dense.append(segment)
        return [_MatrixBatch(*shape, tuple(members)) for shape, members in by_shape.items()], dense


def _make_initial_q(name: str, batch: _MatrixBatch) -> Tensor:
    """Draw a Q of shape (columns, rank) that depends only on the name and leaves the global generator untouched."""
    generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    return torch.randn(batch.columns, batch.rank, generator=generator)


def _count_values(segments: Sequence[Segment]) -> int:
    return sum(segment.numel for segment in segments)


def _list_factor_shapes(batches: Sequence[_MatrixBatch]) -> list[tuple[int, int, int]]:
    return [shape for batch in batches for shape in (batch.p_shape, batch.q_shape)]


def _allocate_message(
    like: Tensor, dense_numel: int, shapes: Sequence[tuple[int, int, int]]
) -> tuple[Tensor, list[Tensor]]:
    """Allocate a message of `dense_numel` values followed by factors. Return it and a view of each factor."""
    message = like.new_empty(dense_numel + sum(map(math.prod, shapes)))
    return message, _view_factors(message[dense_numel:], shapes)


def _view_factors(values: Tensor, shapes: Sequence[tuple[int, int, int]]) -> list[Tensor]:
    chunks = torch.split(values, [math.prod(shape) for shape in shapes])
    return [chunk.view(shape) for chunk, shape in zip(chunks, shapes, strict=True)]


def _copy_dense(flat: Tensor, dense: Sequence[Segment], message: Tensor) -> None:
    if dense:
        torch.cat([flat[segment.start : segment.end] for segment in dense], out=message[: _count_values(dense)])


def _split_dense(message: Tensor, dense: Sequence[Segment]) -> Sequence[Tensor]:
    return torch.split(message[: _count_values(dense)], [segment.numel for segment in dense])


def _orthogonalize(matrices: Tensor) -> Tensor:
    """Return orthonormal columns for matrices of shape (batch, rows, rank). May overwrite its argument.

    Gram-Schmidt sets a linearly dependent column to zero, because its remainder is only rounding noise.
    """
    if matrices.shape[2] > _MAX_GRAM_SCHMIDT_RANK and matrices.dtype.itemsize > 2:
        orthonormal: Tensor = torch.linalg.qr(matrices).Q
        return orthonormal
    initial_norms = torch.linalg.vector_norm(matrices, dim=1, keepdim=True)
    tolerance = math.sqrt(torch.finfo(matrices.dtype).eps)
    for i in range(matrices.shape[2]):
        column = matrices[:, :, i : i + 1]
        remaining = matrices[:, :, i + 1 :]
        norm = torch.linalg.vector_norm(column, dim=1, keepdim=True)
        column *= torch.where(norm > tolerance * initial_norms[:, :, i : i + 1], 1 / norm, 0.0)
        remaining -= (column * remaining).sum(1, keepdim=True) * column
    return matrices
