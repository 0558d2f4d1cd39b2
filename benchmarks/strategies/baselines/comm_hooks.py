"""DDP communication hooks for the compression baselines, all with error feedback.

DDP checks a hook's annotations at run time, so this module must not use `from __future__ import annotations`.
"""

import math
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.futures import Future


class TopKCodec:
    """Encodes the values of largest magnitude and their indices."""

    def __init__(self, ratio: float) -> None:
        self.ratio = ratio
        self.residuals: dict[int, Tensor] = {}
        """The error-feedback residual by bucket index."""

    def encode(self, values: Tensor) -> Tensor:
        count = math.ceil(self.ratio * values.numel())
        indices = values.abs().topk(count, sorted=False).indices
        return torch.cat([values[indices].view(torch.uint8), indices.to(torch.int32).view(torch.uint8)])

    def decode(self, message: Tensor, count: int) -> Tensor:
        values, indices = message.chunk(2)
        return values.new_zeros(count, dtype=torch.float32).index_add_(
            0, indices.view(torch.int32).long(), values.view(torch.float32)
        )


def gather(codec: TopKCodec, bucket: GradBucket) -> Future[Tensor]:
    """All-gather every rank's compressed bucket and average the decoded values."""
    values = bucket.buffer()
    index = bucket.index()
    world_size = dist.get_world_size()
    if index in codec.residuals and codec.residuals[index].numel() == values.numel():
        values.add_(codec.residuals[index])
    message = codec.encode(values)
    codec.residuals[index] = values - codec.decode(message, values.numel())
    messages = message.new_empty(world_size * message.numel())
    work = dist.all_gather_into_tensor(messages, message, async_op=True)
    assert work is not None, "this rank is in the group"

    def mean(_: Any) -> Tensor:
        values.zero_()
        for peer_message in messages.chunk(world_size):
            values.add_(codec.decode(peer_message, values.numel()), alpha=1 / world_size)
        return values

    return work.get_future().then(mean)


class HalfState:
    """State of `half_with_feedback`: the dtype and the rounding residual by bucket index."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype = dtype
        self.residuals: dict[int, Tensor] = {}


def half_with_feedback(state: HalfState, bucket: GradBucket) -> Future[Tensor]:
    """All-reduce in 16 bits like torch's fp16_compress_hook and bf16_compress_hook, but with error feedback."""
    values = bucket.buffer()
    index = bucket.index()
    world_size = dist.get_world_size()
    if index in state.residuals and state.residuals[index].numel() == values.numel():
        values.add_(state.residuals[index])
    message = values.to(state.dtype).div_(world_size)
    state.residuals[index] = values.sub(message, alpha=world_size)
    work = dist.all_reduce(message, async_op=True)
    assert work is not None, "this rank is in the group"

    def widen(sent: Future[Any]) -> Tensor:
        return values.copy_(sent.value()[0])

    return work.get_future().then(widen)


def power_sgd_in_turn(state: powerSGD_hook.PowerSGDState, bucket: GradBucket) -> Future[Tensor]:
    """Run torch's hook one bucket at a time, because gloo could mismatch the all-reduces of concurrent buckets."""
    future: Future[Tensor] = powerSGD_hook.powerSGD_hook(state, bucket)
    future.wait()
    return future
