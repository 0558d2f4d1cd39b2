"""The computation of one parameter server: summing gradients and updating its partition of the parameters.

This module has no threads and no communication; `push_pull` drives it. A server computes on the CPU, where the
messages arrive, whatever device the model trains on.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import reduce
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.hook_check import refuse_coupling_hooks
from disttrain_runtime.task.strategies.optimizers import build_optimizer
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from disttrain_runtime.task.strategies.parallel.task_guards import make_server_update_guard
from disttrain_runtime.torch_compat.optimizers import has_step_hooks
from disttrain_runtime.torch_compat.pytree import tree_map_only

_CLIP_EPSILON = 1e-6
"""The value that `torch.nn.utils.clip_grad_norm_` adds to the norm."""


def partition_parameters(sizes: Sequence[int], servers: int) -> list[list[int]]:
    """Assign whole tensors to servers, largest first, each to the server that has the fewest values so far.

    Args:
        sizes: Number of values in each tensor.
        servers: Maximum number of servers. Fewer are used if there are fewer tensors.

    Returns:
        The sorted tensor indices of each server. No list is empty.
    """
    partitions: list[list[int]] = [[] for _ in range(min(servers, len(sizes)))]
    for index in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
        min(partitions, key=lambda indices: (sum(sizes[i] for i in indices), len(indices))).append(index)
    return [sorted(indices) for indices in partitions]


class Server:
    """Owns a copy of some parameters, with their optimizer state and a learning rate schedule.

    Args:
        task: The task whose optimizer and schedule are used.
        model: The model that this rank trains.
        partition: The parameters of `model` to serve. Of a sharded one, the server copies this rank's shard.
        max_norm: The norm to which the whole model's gradient is clipped, or None.
        skip_overflow: Whether to skip a step whose gradient is not finite on any server, as fp16 requires.
        copies: For each parameter of `partition`, the number of servers that hold the same values. Defaults to 1.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        partition: Sequence[nn.Parameter],
        max_norm: float | None,
        *,
        skip_overflow: bool = False,
        copies: Sequence[int] | None = None,
    ) -> None:
        self._max_norm = max_norm
        self._skip_overflow = skip_overflow
        self._copies = copies or [1] * len(partition)
        served = set(map(id, partition))
        # An optimizer may treat parameters by shape or position, so it gets all of them, the others as meta tensors.
        counterparts = {id(p): _copy_parameter(p, "cpu" if id(p) in served else "meta") for p in model.parameters()}
        self._optimizer, self._schedule = build_optimizer(task, list(counterparts.values()))
        self._guard = make_server_update_guard(task.model)
        self._parameters = [counterparts[id(p)] for p in partition]
        ordered = [p for group in self._optimizer.param_groups for p in group["params"]]
        self._state_indices = frozenset(i for i, p in enumerate(ordered) if not p.is_meta)
        self._gradient_sum: Tensor | None = None
        self._used: set[int] = set()
        self._must_check_hooks = any(
            isinstance(param, DTensor) or id(param) not in served for param in model.parameters() if param.requires_grad
        )

    def add_gradient(self, gradient: Tensor, is_used: Sequence[bool] | None = None) -> None:
        """Add one replica's flat gradient. The first tensor of a step is used as the accumulator until `update`.

        Args:
            gradient: The gradients of the partition, with zeros for the parameters that the replica has not used.
            is_used: Whether it has used each parameter. The default is all. One that no replica has used is skipped.
        """
        self._used.update(index for index in range(len(self._parameters)) if is_used is None or is_used[index])
        self._gradient_sum = gradient if self._gradient_sum is None else self._gradient_sum.add_(gradient)

    def update(self, replicas: int, sum_over_servers: Callable[[float], float], out: Tensor) -> None:
        """Step the optimizer and the schedule with the mean of the added gradients.

        Args:
            replicas: Number of gradients that were added.
            sum_over_servers: Sums a number over all servers of the model. It is called for the gradient norm.
            out: Flat tensor that receives the updated parameters.
        """
        assert self._gradient_sum is not None, "no gradient was added"
        gradient = self._gradient_sum.div_(replicas)
        self._gradient_sum = None
        gradients = unflatten(gradient, self._parameters)
        norm = 0.0
        if self._max_norm is not None or self._skip_overflow:
            squares = (float(g.abs().double().square().sum()) / n for g, n in zip(gradients, self._copies, strict=True))
            norm = sum_over_servers(sum(squares)) ** 0.5
        if self._max_norm is not None:
            gradient *= min(1.0, self._max_norm / (norm + _CLIP_EPSILON))
        for index in self._used:
            self._parameters[index].grad = gradients[index].to(self._parameters[index].dtype)
        self._used = set()
        if math.isfinite(norm) or not self._skip_overflow:
            with self._guard if _runs_task_code(self._optimizer) else nullcontext(), self._check_hooks_once():
                self._optimizer.step()
        if self._schedule is not None:
            with self._guard:
                self._schedule.step()
        for parameter in self._parameters:
            parameter.grad = None
        flatten(self._parameters, out)

    def _check_hooks_once(self) -> AbstractContextManager[None]:
        if not self._must_check_hooks:
            return nullcontext()
        self._must_check_hooks = False
        remedy = "set synchronization.servers to 1 without strategy.parallelism"
        return refuse_coupling_hooks(self._optimizer, "a parameter server", remedy)

    def get_optimizer_state(self) -> dict[str, Any]:
        """Return the optimizer's state dict, with live tensors."""
        return self._optimizer.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the schedule and this partition's optimizer state from the state dict of the rank."""
        optimizer = state["optimizer"]
        entries = {index: entry for index, entry in optimizer["state"].items() if index in self._state_indices}
        entries = tree_map_only(Tensor, lambda value: value.to("cpu", copy=True), entries)
        self._optimizer.load_state_dict({**optimizer, "state": entries})
        if self._schedule is not None:
            self._schedule.load_state_dict(state["schedule"])


def flatten(tensors: Sequence[Tensor], out: Tensor) -> None:
    """Concatenate tensors into a flat CPU tensor."""
    torch.cat([tensor.detach().reshape(-1).cpu() for tensor in tensors], out=out)


def unflatten(flat: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Return views of a flat tensor with the shapes of `like`."""
    chunks = torch.split(flat, [tensor.numel() for tensor in like])
    return [chunk.view(tensor.shape) for chunk, tensor in zip(chunks, like, strict=True)]


def get_common_dtype(tensors: Sequence[Tensor]) -> torch.dtype:
    """Return the dtype that can represent the values of all tensors."""
    return reduce(torch.promote_types, (tensor.dtype for tensor in tensors))


def _runs_task_code(optimizer: Optimizer) -> bool:
    hooks = has_step_hooks(optimizer)
    return bool(hooks) or not type(optimizer).__module__.startswith("torch.optim.")


def _copy_parameter(parameter: nn.Parameter, device: str) -> nn.Parameter:
    return nn.Parameter(to_local(parameter.detach()).to(device, copy=True), requires_grad=parameter.requires_grad)
