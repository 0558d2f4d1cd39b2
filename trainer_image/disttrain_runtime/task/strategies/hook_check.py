"""Refuses an optimizer hook that combines several parameters where the optimizer has only a part of the model.

A hook that clips the total norm of the gradients would clip that of one pipeline stage or one parameter server. Hooks
may write files or logs, so they cannot run in a trial. Instead, the first real update follows which parameters each
value is computed from.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.torch_compat.dispatch import TorchDispatchMode
from disttrain_runtime.torch_compat.optimizers import FOREACH_PREFIX, FUSED_PREFIX, has_step_hooks
from disttrain_runtime.torch_compat.pytree import tree_leaves


@contextmanager
def refuse_coupling_hooks(optimizer: Optimizer, holder: str, remedy: str) -> Iterator[None]:
    """Raise `TaskError` if a step in the block lets the update of one parameter depend on another.

    Args:
        optimizer: An optimizer that couples no parameters by itself, and whose gradients are set.
        holder: What has only a part of the model, such as "a pipeline stage".
        remedy: The change of the job that avoids this.
    """
    if not any(map(has_step_hooks, list_optimizers(optimizer))):
        yield
        return
    params = [param for group in optimizer.param_groups for param in group["params"] if param.grad is not None]
    flow = _ParameterFlow(params)
    with torch.compiler.set_stance("force_eager"), flow:
        yield
    if flow.has_scaled_by_total or any(len(flow.find_sources(param)) > 1 for param in params):
        raise TaskError(
            f"Task: a hook of the optimizer combines several of the model's parameters or their gradients, but "
            f"{holder} has only some of them. Use strategy.maxGradNorm to clip the gradients, or {remedy}"
        )


class _ParameterFlow(TorchDispatchMode):
    """Follows parameters and their gradients through operations. Tensors are told apart by their addresses.

    Attributes:
        has_scaled_by_total: Whether a gradient was multiplied or divided by a Python number after values of all
            parameters had become such numbers.
    """

    def __init__(self, params: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.has_scaled_by_total = False
        self._count = len(params)
        self._gradients = {address for param in params for address in _list_addresses(param.grad)}
        self._sources = {a: {index} for index, p in enumerate(params) for a in _list_addresses([p, p.grad])}
        self._read: set[int] = set()
        """The parameters whose values have become Python numbers since a gradient was last changed."""

    def find_sources(self, value: Any) -> set[int]:
        """Return the parameters that the tensors in a nested value were computed from."""
        return {index for address in _list_addresses(value) for index in self._sources.get(address, ())}

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        arguments = [*args, *(kwargs or {}).values()]
        written = args[0] if name.endswith("_") else result
        if name.startswith((FOREACH_PREFIX, FUSED_PREFIX)):
            for position, target in enumerate(written):
                own = [each[position] if isinstance(each, list | tuple) and each else each for each in arguments]
                self._record(name.removeprefix(FOREACH_PREFIX), own, target)
        elif isinstance(result, int | float):
            self._read |= self.find_sources(arguments)
        else:
            self._record(name, arguments, written)
        return result

    def _record(self, name: str, arguments: Sequence[Any], written: Any) -> None:
        uses_values = not (name.endswith("_like") or name.startswith("new_"))
        sources = self.find_sources(arguments) if uses_values else set()
        for address in _list_addresses(written):
            self._sources[address] = sources
            if name in ("mul_", "div_") and address in self._gradients:
                self.has_scaled_by_total = self.has_scaled_by_total or len(self._read) == self._count > 1
                self._read = set()


def _list_addresses(value: Any) -> list[int]:
    tensors = [to_local(leaf) for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]
    return [each.data_ptr() for each in tensors if each.layout is torch.strided and each.numel() and not each.is_meta]
