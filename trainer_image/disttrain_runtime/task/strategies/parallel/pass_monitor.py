"""`PassMonitor`: finds out which blocks and parameters a step has used under FSDP, and compares that between ranks.

FSDP pairs its collectives by their order alone, so ranks that run different blocks of equal size exchange the wrong
weights without an error. It also gives a parameter that no rank has used a gradient of zero, to which an optimizer
would still apply weight decay and momentum.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from functools import partial

from torch import nn
from torch.distributed.fsdp import FSDPModule

from disttrain_runtime.errors import TaskError


class PassMonitor:
    """Observes a model that FSDP has sharded and whose parameters are materialized."""

    def __init__(self, model: nn.Module) -> None:
        self._params = list(model.parameters())
        self._positions = {id(param): position for position, param in enumerate(self._params)}
        self._order: list[int] = []
        self._is_unused = [False] * len(self._params)
        self._observed = [False] * len(self._params)
        self._unvisited: dict[int, list[nn.Parameter]] = {}
        for index, block in enumerate(module for module in model.modules() if isinstance(module, FSDPModule)):
            assert isinstance(block, nn.Module)
            self._unvisited[index] = list(block.parameters())
            block.register_forward_pre_hook(partial(self._enter_block, index))

    def begin_step(self) -> None:
        """Forget the previous step and any evaluation."""
        self._order = []
        self._is_unused = list(self._observed)

    def finish_step(self, reduce_max: Callable[[Sequence[int]], list[int]]) -> None:
        """Remove the gradients of the parameters that no rank has used. Collective.

        Raises:
            TaskError: The ranks have run different blocks.
        """
        digest = zlib.crc32(repr(self._order).encode())
        highest, lowest, *is_used = reduce_max([digest, -digest, *(int(not flag) for flag in self._is_unused)])
        if highest != -lowest:
            raise TaskError(
                "Task: the ranks have run different blocks of the model in one step, but strategy.parallelism.shard "
                "gathers each block from all of them. Run every block and multiply the output of a skipped one by "
                "zero, or remove strategy.parallelism.shard"
            )
        for param, flag in zip(self._params, is_used, strict=True):
            if not flag:
                param.grad = None

    def _enter_block(self, index: int, block: nn.Module, _: object) -> None:
        self._order.append(index)
        if index not in self._unvisited:
            return
        # FSDP has just put the gathered parameters in place of the shards. It uses the same objects in every pass.
        for shard, gathered in zip(self._unvisited.pop(index), block.parameters(), strict=True):
            if gathered is not shard and gathered.requires_grad:
                position = self._positions[id(shard)]
                self._observed[position] = self._is_unused[position] = True
                # A split backward pass of a pipeline accumulates by itself, so no hook would run after that.
                gathered.register_hook(partial(self._mark_used, position))  # type: ignore[no-untyped-call]

    def _mark_used(self, position: int, gradient: object) -> None:
        if gradient is not None:
            self._is_unused[position] = False
