"""The adapter between synchronizers and codecs.

A `Compressor` compresses values that belong to the parameters of one model shard, in any of three forms:

- gradients, averaged from a DDP hook (`ddp_hook`) or summed after the backward pass (`all_reduce_`);
- parameter deltas, summed with weights (`weighted_sum`, `start_weighted_sum`);
- point-to-point payloads, which a rank encodes without waiting for anyone (`encode`, `decode_add`).

Sending only stages changes to the error-feedback residual and the codec's state. The synchronizer then calls `commit`
if the step took effect, or `discard` if it was skipped.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_runtime.distributed.buckets import (
    Bucket,
    BufferPool,
    WeightedSum,
    assign_buckets,
    count_all_reduce_bytes,
    pack,
    unpack,
    weighted_sum,
)
from disttrain_runtime.distributed.group import Peers, all_gather_async, count_peers
from disttrain_runtime.task.strategies.compression.codec import Codec
from disttrain_runtime.task.strategies.compression.error_feedback import RESIDUAL, ErrorFeedback
from disttrain_runtime.task.strategies.compression.segments import Segment, make_segments
from disttrain_runtime.torch_compat.c10d import GradBucket


class Compressor:
    """Applies a codec with error feedback to the parameters of one shard.

    Args:
        codec: The compression method. It must not be shared with another compressor.
        params: Local tensors of the parameters that may be compressed, by name.
        group: Ranks that exchange these parameters; None for the default group.
        buckets: Parameter names in each point-to-point payload. By default, the buckets that `pack` forms of `params`.
        error_feedback: Whether to keep a residual.

    Attributes:
        loss_scale: Factor by which the gradients of the current step are scaled. Set it before sending them.
    """

    def __init__(
        self,
        codec: Codec,
        params: Mapping[str, Tensor],
        group: Peers = None,
        *,
        buckets: Sequence[Sequence[str]] | None = None,
        error_feedback: bool = True,
    ) -> None:
        self.codec = codec
        self.group = group
        self.loss_scale = 1.0
        self._shapes = {name: param.shape for name, param in params.items()}
        self._names = {param: name for name, param in params.items()}
        if buckets is None:
            names = list(params)
            buckets = [[names[i] for i in indices] for indices in assign_buckets(list(params.values()))]
        self._payload_segments = [self._make_segments(names) for names in buckets]
        self._feedback = ErrorFeedback() if error_feedback else None
        self._pool = BufferPool()

    def __contains__(self, name: str) -> bool:
        """Return whether this parameter is compressed."""
        return name in self._shapes

    @property
    def has_residual(self) -> bool:
        """Whether error feedback is on, so that there is rank-local state."""
        return self._feedback is not None

    @property
    def single_bucket(self) -> bool:
        """Whether DDP should put all gradients into one bucket."""
        return self.codec.single_bucket

    def ddp_hook(self, bucket: GradBucket) -> Future[Tensor]:
        """Start to average one of DDP's gradient buckets. Collective."""
        return self.start_average(bucket.buffer(), [self._names[param] for param in bucket.parameters()])

    def start_average(self, flat: Tensor, names: Iterable[str]) -> Future[Tensor]:
        """Start to replace a bucket with the mean of its compressed values over the group. Collective.

        Args:
            flat: The values of these parameters, concatenated to shape (n,).
            names: The parameters in the bucket, in order.

        Returns:
            A future for `flat`, which is bitwise identical on all ranks.
        """
        segments = self._make_segments(names)
        self._add_residual(flat, segments)
        return self.codec.all_reduce(flat, segments, self.group, self._feedback, is_loss_scaled=self.loss_scale != 1.0)

    def all_reduce_(self, tensors: Mapping[str, Tensor]) -> None:
        """Replace tensors, keyed by parameter name, with their compressed sums over the group. Collective.

        A rank that is alone in its group compresses nothing, and adds any remaining residual to the tensors once.
        """
        ranks = count_peers(self.group)
        if ranks == 1:
            if self._feedback is not None:
                self._feedback.loss_scale = self.loss_scale
                self._feedback.flush_into(tensors)
            return
        self.average_(tensors)
        for value in tensors.values():
            value.mul_(ranks)

    def average_(self, tensors: Mapping[str, Tensor]) -> None:
        """Replace tensors, keyed by parameter name, with their compressed means over the group. Collective."""
        values = list(tensors.values())
        buckets = pack(values, self._pool)
        self._average_buckets(buckets, list(tensors))
        for value, mean in zip(values, unpack(buckets, values), strict=True):
            value.copy_(mean)

    def count_sent_bytes(self) -> int:
        """Return the bytes that this rank sends to average one single-precision value for each of the parameters."""
        ranks = count_peers(self.group)
        size = sum(self.codec.payload_size(segments, torch.float32) for segments in self._payload_segments)
        return count_all_reduce_bytes(size, ranks) if self.codec.is_summable else (ranks - 1) * size

    def weighted_sum(
        self,
        tensors: Mapping[str, Tensor],
        weight: float,
        pool: BufferPool | None = None,
        minus: Sequence[Tensor] | None = None,
    ) -> list[Tensor]:
        """Return the compressed sum over the group of `weight * (tensors - minus)`. Collective.

        Args:
            tensors: Values by parameter name. The values of parameters that this compressor does not cover are summed
                without compression.
            weight: This rank's weight.
            pool: Memory for the results, which stay valid until its next use.
            minus: Tensors to subtract, in the order of `tensors`.

        Returns:
            One sum per tensor, in order, bitwise identical on all ranks.
        """
        subtrahends = None if minus is None else dict(zip(tensors, minus, strict=True))

        def select(names: Sequence[str]) -> tuple[list[Tensor], list[Tensor] | None]:
            return [tensors[n] for n in names], None if subtrahends is None else [subtrahends[n] for n in names]

        plain = [name for name in tensors if name not in self]
        values, offsets = select(plain)
        sums = dict(zip(plain, weighted_sum(values, weight, minus=offsets, group=self.group), strict=True))

        compressed = [name for name in tensors if name in self]
        values, offsets = select(compressed)
        buckets = pack(values, pool, minus=offsets)
        for bucket in buckets:
            bucket.flat.mul_(weight * count_peers(self.group))  # Codecs compute the mean.
        self._average_buckets(buckets, compressed)
        sums.update(zip(compressed, unpack(buckets, values), strict=True))
        return [sums[name] for name in tensors]

    def start_weighted_sum(self, tensors: Sequence[Tensor], weight: float) -> WeightedSum:
        """Start a weighted sum in which every rank gathers and decodes the payloads of all ranks. Collective.

        Args:
            tensors: One tensor per parameter, in the order of `params`. Requires the default buckets.
            weight: This rank's weight.
        """
        return _PayloadSum(self, tensors, weight)

    def payload_size(self, bucket: int, dtype: torch.dtype) -> int:
        """Return the size in bytes of the payload for the bucket with this index, given the dtype of its values."""
        return self.codec.payload_size(self._payload_segments[bucket], dtype)

    def encode(self, bucket: int, flat: Tensor) -> Tensor:
        """Add the residual to a bucket's values, in place, and compress them into a uint8 payload."""
        segments = self._payload_segments[bucket]
        self._add_residual(flat, segments)
        return self.codec.encode_with_feedback(flat, segments, self._feedback)

    def decode_add(self, bucket: int, flat: Tensor, payload: Tensor, alpha: float = 1.0) -> None:
        """Add `alpha` times a decoded payload to a bucket's values, in place."""
        self.codec.decode_add(flat, self._payload_segments[bucket], payload, alpha)

    def skip(self, names: Iterable[str]) -> None:
        """Keep the residuals of parameters that the current step does not update, whatever was sent for them."""
        if self._feedback is not None:
            self._feedback.skip(names)

    def commit(self) -> None:
        """Keep the effects of everything sent since the last commit."""
        self.codec.commit()
        if self._feedback is not None:
            self._feedback.commit()

    def discard(self) -> None:
        """Discard the effects of everything sent since the last commit."""
        self.codec.discard()
        if self._feedback is not None:
            self._feedback.discard()

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is identical on all ranks of the group."""
        return self.codec.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the entries of `state_dict` from a larger state."""
        self.codec.load_state_dict(state, self._shapes)

    def rank_local_state_dict(self) -> dict[str, Any]:
        """Return the residuals by parameter name, under the key `RESIDUAL`. The tensors are not copies."""
        return {RESIDUAL: {} if self._feedback is None else dict(self._feedback.residuals)}

    def load_rank_local_state_dict(self, states: Sequence[Mapping[str, Any]], rank: int, world_size: int) -> None:
        """Restore the residuals from the `rank_local_state_dict` of every rank that saved one.

        If `states` has another length than `world_size`, each rank takes their mean; if it is empty, the residuals
        become zero. Entries that do not match a local parameter's size come from another sharding and are ignored.
        """
        if self._feedback is None:
            return
        sizes = {name: shape.numel() for name, shape in self._shapes.items()}
        saved = [state.get(RESIDUAL, {}) for state in states]
        matching = [{name: e for name, e in residuals.items() if sizes.get(name) == e.numel()} for residuals in saved]
        self._feedback.load(matching, rank, world_size)

    def _make_segments(self, names: Iterable[str]) -> list[Segment]:
        return make_segments((name, self._shapes[name]) for name in names)

    def _add_residual(self, flat: Tensor, segments: Sequence[Segment]) -> None:
        if self._feedback is not None:
            self._feedback.loss_scale = self.loss_scale
            self._feedback.add_residual(flat, segments)

    def _average_buckets(self, buckets: Sequence[Bucket], names: Sequence[str]) -> None:
        for bucket in buckets:
            self.start_average(bucket.flat, [names[i] for i in bucket.indices]).wait()


class _PayloadSum(WeightedSum):
    """A weighted sum whose buckets are sent as compressed payloads. Double-precision buckets are sent as they are."""

    def __init__(self, compressor: Compressor, tensors: Sequence[Tensor], weight: float) -> None:
        self._compressor = compressor
        self._payloads: dict[int, Tensor] = {}
        super().__init__(tensors, weight, group=compressor.group)

    @override
    def _start_bucket(self, index: int, flat: Tensor) -> dist.Work:
        if flat.dtype == torch.float64:
            return super()._start_bucket(index, flat)
        payload = self._compressor.encode(index, flat)
        self._payloads[index], work = all_gather_async(payload, self._compressor.group)
        self._compressor.decode_add(index, flat.zero_(), payload)
        return work

    @override
    def _finish_bucket(self, index: int, flat: Tensor) -> None:
        if index not in self._payloads:
            super()._finish_bucket(index, flat)
            return
        flat.zero_()
        for payload in self._payloads[index]:
            self._compressor.decode_add(index, flat, payload)
