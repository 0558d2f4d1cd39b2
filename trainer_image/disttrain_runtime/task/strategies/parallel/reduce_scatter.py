"""A reduce-scatter built from an all-to-all, which FSDP uses on gloo and for 16-bit gradient compression.

gloo implements reduce-scatter as an all-reduce, so each of N ranks sends 2 (N - 1) / N of the bytes instead of (N - 1)
/ N. Here each rank receives its shard from every peer and sums locally in rank order, which is deterministic. Shards
can be sent in 16 bits, and are always summed in the output's dtype.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import SymInt, Tensor
from torch.futures import Future
from typing_extensions import override

from disttrain_runtime.distributed.group import require_work
from disttrain_runtime.torch_compat.sharding import ReduceScatter, create_work_from_future


class AllToAllReduceScatter(ReduceScatter):
    """A collective for `FSDPModule.set_custom_reduce_scatter`.

    Args:
        cast: Converts gradients to 16 bits, given the number of values that will be summed in that dtype. None sends
            them unchanged.
    """

    def __init__(self, cast: Callable[[Tensor, int], Tensor] | None = None) -> None:
        self._cast = cast
        self._buffer: Tensor | None = None
        """Receive buffer that all blocks reuse, because allocating it takes longer than filling it."""

    @override
    def allocate(self, size: Sequence[int | SymInt], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    @override
    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: dist.ReduceOp | dist.ReduceOp.RedOpType,
        async_op: bool = False,
    ) -> dist.Work | None:
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise ValueError(f"AllToAllReduceScatter supports SUM and AVG, not {op}")
        ranks = group.size()
        # Nothing is summed in 16 bits, so the cast needs no headroom for a sum.
        message = input_tensor if self._cast is None else self._cast(input_tensor, 1)
        shards = torch.empty_like(message) if async_op else self._get_buffer(message)
        work = require_work(dist.all_to_all_single(shards, message, group=group, async_op=True))

        def sum_shards() -> Tensor:
            first, *others = shards.view(ranks, *output_tensor.shape)
            output_tensor.copy_(first)
            for other in others:
                output_tensor.add_(other)
            return output_tensor.div_(ranks) if op == dist.ReduceOp.AVG else output_tensor

        if not async_op:
            work.wait()
            sum_shards()
            return None

        def on_received(future: Future[list[Tensor]]) -> list[Tensor]:
            future.value()  # Raises if the all-to-all failed.
            return [sum_shards()]

        return create_work_from_future(work.get_future().then(on_received))

    def _get_buffer(self, values: Tensor) -> Tensor:
        if self._buffer is None or self._buffer.dtype != values.dtype or self._buffer.numel() < values.numel():
            self._buffer = torch.empty_like(values)
        return self._buffer[: values.numel()]
