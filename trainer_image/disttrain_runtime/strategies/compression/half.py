"""Numbers of half the width: 2 bytes instead of 4 for each value, added up on their way like the full ones.

    sent: h(v / W), with h rounding to fp16 or bf16        bytes per rank and step: 2 (W-1)/W · 2n

What h rounds away stays in the residual; what the additions on the way round away does not. A value beyond the range of
fp16 is sent as the largest one, and the rest stays in the residual. What is infinite stays infinite; and with a loss scale what
is beyond the range becomes so: that tells the scaler to leave the step out, and to take a smaller scale.

Without error feedback replicas of a model that is cut, and replicas that exchange their progress, send the same numbers (`narrowing`): see
docs/strategies/compression.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_contract import strategy as contract
from disttrain_runtime.strategies.compression.compressor import Bucket, Compressor, Piece
from disttrain_runtime.strategies.precision import DTYPES


@dataclass(frozen=True, slots=True)
class Narrow:
    """How a rank's part of a sum travels."""

    dtype: torch.dtype
    scaled: bool
    """There is a loss scale."""

    def __call__(self, values: Tensor, ranks: int) -> Tensor:
        """Of a sum over so many."""
        return narrow(values, ranks, self.dtype, scaled=self.scaled)


class Fp16(Compressor):
    """11 bits of precision, from 6e-8 to 65504."""

    dtype = torch.float16

    def __init__(self, config: contract.Compression, names: Mapping[Tensor, str]) -> None:
        super().__init__(config, names)
        self._messages: dict[int, Tensor] = {}
        """By bucket; its memory is used again in the next step."""

    @override
    def exchange(self, bucket: Bucket, values: Tensor, pieces: Sequence[Piece]) -> Future[Tensor]:
        ranks, room = dist.get_world_size(self.over), self._messages.get(bucket.index())
        message = narrow(values, ranks, self.dtype, scaled=self.scale != 1.0, divisor=ranks, into=room)
        self._messages[bucket.index()] = message
        if self.feedback:
            lost = self.row(bucket).copy_(message)
            self.remember(pieces, torch.sub(values, lost, alpha=ranks, out=lost))
        sum_ = dist.all_reduce(message, group=self.over, async_op=True)
        assert sum_ is not None
        return sum_.get_future().then(lambda future: values.copy_(future.value()[0]))

    @override
    def length(self, pieces: Sequence[Piece], dtype: torch.dtype) -> int:
        return pieces[-1].end * self.dtype.itemsize

    @override
    def write(self, values: Tensor, pieces: Sequence[Piece]) -> Tensor:
        """Rounded by itself, as it is added up in full."""
        return narrow(values, 1, self.dtype, scaled=False).view(torch.uint8)

    @override
    def read(self, values: Tensor, pieces: Sequence[Piece], letter: Tensor, factor: float) -> None:
        values.add_(letter.view(self.dtype), alpha=factor)

    @override
    def rollback(self) -> None:
        """A group that is broken may still write to what was being sent."""
        super().rollback()
        self._messages = {}


class Bf16(Fp16):
    """8 bits of precision, the range of fp32."""

    dtype = torch.bfloat16


def remembers(config: contract.Compression) -> bool:
    """Whether a message is more than its values at half the width: then it takes a compressor to send it."""
    return config.method != contract.NONE and (config.error_feedback or config.method not in DTYPES)


def narrowing(config: contract.StrategyConfig, *, progress: bool = False) -> Narrow | None:
    """For gradients that replicas of a part of the model add up, or for `progress`, differences between models, in which there is no
    loss scale. None: they travel as they are."""
    dtype = DTYPES.get(config.compression.method)
    return None if dtype is None else Narrow(dtype, scaled=config.precision == "fp16" and not progress)


def narrow(
    values: Tensor, ranks: int, dtype: torch.dtype, *, scaled: bool, divisor: int = 1, into: Tensor | None = None
) -> Tensor:
    """values / divisor, rounded once; in the memory of `into` where it fits. `scaled`: there is a loss scale.

    Without one nothing finite becomes infinite, nor does the sum over so many ranks, which is rounded on its way, too.
    """
    held = torch.finfo(dtype)
    limit = held.max / (ranks * (1 + (ranks - 1) * held.eps))
    fits = scaled or dtype == torch.bfloat16  # a GPU would have to be waited for, to look
    if fits or (values.device.type == "cpu" and _within(values, limit * divisor)):
        if into is None or into.shape != values.shape:
            into = torch.empty_like(values, dtype=dtype)
        return into.copy_(values) if divisor == 1 else torch.div(values, divisor, out=into)
    part = values / divisor
    return torch.where(part.isinf(), part, part.clamp(-limit, limit)).to(dtype)


def _within(values: Tensor, limit: float) -> bool:
    """As nearly always. One look instead of three copies. NaN is not."""
    if not values.numel():
        return True
    lowest, highest = values.aminmax()
    return bool(-limit <= lowest and highest <= limit)
