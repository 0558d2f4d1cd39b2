"""Compression to 16-bit floats, which an ordinary all-reduce can sum in transit.

Each of W ranks sends its n values as h(v / W), where h rounds to fp16 or bf16: 2 (W - 1) / W · 2n bytes per step. The
residual captures the rounding error of h, but not the error of the additions in transit.

A finite value beyond the range of fp16 is clamped, and the excess stays in the residual. With loss scaling it becomes
infinite instead, so that the scaler skips the step and lowers the scale. Infinite values always stay infinite.

Without error feedback this method has no state, so collectives that do not go through a `Compressor` (FSDP's
reduce-scatter, for example) can apply it as a plain `HalfCast`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_contract.strategy import NONE, Compression, StrategyConfig
from disttrain_runtime.distributed.group import Peers, all_reduce_async, count_peers
from disttrain_runtime.task.strategies.compression.codec import Codec
from disttrain_runtime.task.strategies.compression.error_feedback import ErrorFeedback
from disttrain_runtime.task.strategies.compression.segments import Segment, get_bucket_key
from disttrain_runtime.task.strategies.precision import DTYPES


class HalfCodec(Codec):
    """Rounds to fp16 (11 bits of precision, 6e-8 to 65504) or bf16 (8 bits of precision, the range of fp32)."""

    single_bucket = False
    is_summable = True

    def __init__(self, dtype: torch.dtype) -> None:
        self._dtype = dtype
        self._send_buffers: dict[str, Tensor] = {}

    @override
    def payload_size(self, segments: Sequence[Segment], dtype: torch.dtype) -> int:
        return segments[-1].end * self._dtype.itemsize

    @override
    def encode(self, flat: Tensor, segments: Sequence[Segment]) -> Tensor:
        # The receiver sums payloads in full precision, so no headroom is needed.
        return cast_to_half(flat, 1, self._dtype, is_loss_scaled=False).view(torch.uint8)

    @override
    def decode_add(self, flat: Tensor, segments: Sequence[Segment], payload: Tensor, alpha: float) -> None:
        flat.add_(payload.view(self._dtype), alpha=alpha)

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
        ranks = count_peers(group)
        key = get_bucket_key(segments)
        message = self._send_buffers[key] = cast_to_half(
            flat, ranks, self._dtype, is_loss_scaled=is_loss_scaled, divisor=ranks, out=self._send_buffers.get(key)
        )
        if feedback is not None:
            error = feedback.get_buffer(flat, segments).copy_(message)
            feedback.stage(torch.sub(flat, error, alpha=ranks, out=error), segments)
        work = all_reduce_async(message, group)
        return work.get_future().then(lambda future: flat.copy_(future.value()[0]))

    @override
    def discard(self) -> None:
        # The buckets of DDP's warm-up are not used again.
        self._send_buffers = {}


@dataclass(frozen=True, slots=True)
class HalfCast:
    """Casts one rank's term of a sum to 16 bits; see `cast_to_half`."""

    dtype: torch.dtype
    is_loss_scaled: bool

    def __call__(self, values: Tensor, ranks: int) -> Tensor:
        return cast_to_half(values, ranks, self.dtype, is_loss_scaled=self.is_loss_scaled)


def make_half_cast(config: StrategyConfig, *, for_deltas: bool = False) -> HalfCast | None:
    """Return the job's 16-bit cast, or None if its compression method is neither fp16 nor bf16.

    Args:
        config: The job's strategy.
        for_deltas: The values are parameter deltas, which unlike gradients never carry a loss scale.
    """
    dtype = DTYPES.get(config.compression.method)
    return None if dtype is None else HalfCast(dtype, is_loss_scaled=config.precision == "fp16" and not for_deltas)


def is_stateful(config: Compression) -> bool:
    """Return whether the method needs a `Compressor`, because it is more than a `HalfCast`."""
    return config.method != NONE and (config.error_feedback or config.method not in DTYPES)


def cast_to_half(
    values: Tensor, ranks: int, dtype: torch.dtype, *, is_loss_scaled: bool, divisor: int = 1, out: Tensor | None = None
) -> Tensor:
    """Return `values / divisor` in a 16-bit dtype, rounded once.

    Args:
        values: A tensor of any shape.
        ranks: Number of such tensors that will be summed in `dtype`. Finite values are clamped so that this sum stays
            finite, including its rounding errors.
        dtype: torch.float16 or torch.bfloat16.
        is_loss_scaled: Do not clamp, so that the loss scaler sees an overflow.
        divisor: Applied before rounding.
        out: Memory to reuse if it has the right shape.
    """
    info = torch.finfo(dtype)
    limit = info.max / (ranks * (1 + (ranks - 1) * info.eps))
    never_clamps = is_loss_scaled or dtype == torch.bfloat16
    # Checking the range saves three copies in the usual case, but on a GPU it would force a synchronization.
    if never_clamps or (values.device.type == "cpu" and _is_within(values, limit * divisor)):
        if out is None or out.shape != values.shape:
            out = torch.empty_like(values, dtype=dtype)
        return out.copy_(values) if divisor == 1 else torch.div(values, divisor, out=out)
    quotient = values / divisor
    return torch.where(quotient.isinf(), quotient, quotient.clamp(-limit, limit)).to(dtype)


def _is_within(values: Tensor, limit: float) -> bool:
    """Return whether all values lie in [-limit, limit]. NaN does not."""
    if not values.numel():
        return True
    lowest, highest = values.aminmax()
    return bool(-limit <= lowest and highest <= limit)
