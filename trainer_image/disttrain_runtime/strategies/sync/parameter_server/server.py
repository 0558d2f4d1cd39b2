"""What a parameter server does with its part of the model: add up, update. No threads, no messages.

It computes in memory of the CPU, where the messages arrive, beside whatever device the model trains on.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import reduce
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from disttrain_runtime.strategies.optimizers import build_optimizer
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.parallel.stale_model import ServerUpdateGuard
from disttrain_runtime.task import Task

Total = Callable[[float], float]
"""A number of this server → its sum over all servers."""
_EPSILON = 1e-6
"""As in torch.nn.utils.clip_grad_norm_."""


class ShardServer:
    """Owns some parameters, and the optimizer's state that belongs to them."""

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        own: Sequence[nn.Parameter],
        max_norm: float | None,
        *,
        scaled: bool = False,
        copies: Sequence[int] | None = None,
    ) -> None:
        """Of a parameter that is cut it owns this rank's piece. `scaled`: ranks scale their losses, and a step whose gradients overflow on any of
        them is left out. `copies`: of each parameter, how many servers own the same; one, if not given."""
        self._max_norm, self._scaled, self._copies = max_norm, scaled, copies or [1] * len(own)
        mine = {id(parameter) for parameter in own}
        # The optimizer may treat parameters by their shape or place, so it sees all; those of others have no memory.
        held = {id(p): _like(p, "cpu" if id(p) in mine else "meta") for p in model.parameters()}
        self._optimizer, self._schedule = build_optimizer(task, list(held.values()))
        self._guard = ServerUpdateGuard(task.model)
        self._own = [held[id(parameter)] for parameter in own]
        self._names = {name: held[id(p)] for name, p in model.named_parameters() if id(p) in mine}
        order = [p for group in self._optimizer.param_groups for p in group["params"]]
        self._slots = frozenset(i for i, p in enumerate(order) if not p.is_meta)
        """Where the optimizer's state has those parameters."""
        self._sum: Tensor | None = None

    def add(self, gradient: Tensor) -> None:
        """One rank's gradient of this step; the first one's tensor is ours until the update."""
        self._sum = gradient if self._sum is None else self._sum.add_(gradient)

    def update(self, ranks: int, total: Total, into: Tensor) -> None:
        """All are there. Puts the new parameters into a row."""
        assert self._sum is not None, "add first"
        gradient, self._sum = self._sum.div_(ranks), None
        norm = 0.0
        if self._max_norm is not None or self._scaled:  # all servers leave out the same steps
            pieces = zip(cut(gradient, self._own), self._copies, strict=True)
            norm = total(sum(float(g.abs().double().square().sum()) / copies for g, copies in pieces)) ** 0.5
        if self._max_norm is not None:
            gradient *= min(1.0, self._max_norm / (norm + _EPSILON))
        for parameter, part in zip(self._own, cut(gradient, self._own), strict=True):
            parameter.grad = part.to(parameter.dtype)
        if math.isfinite(norm) or not self._scaled:
            with self._guard if _runs_task_code(self._optimizer) else nullcontext():
                self._optimizer.step()
        if self._schedule is not None:
            with self._guard:
                self._schedule.step()
        for parameter in self._own:
            parameter.grad = None
        flat(self._own, into)

    def state_dict(self) -> Mapping[str, Any]:
        """Of the optimizer, and of the schedule, which all servers have alike."""
        state: dict[str, Any] = {"optimizer": self._optimizer.state_dict()}
        return state | ({"schedule": self._schedule.state_dict()} if self._schedule is not None else {})

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """This part of a whole state, whose tensors stay the caller's."""
        for name, parameter in self._names.items():
            parameter.data.copy_(state["model"][name])
        optimizer = state["optimizer"]
        slots = {index: slot for index, slot in optimizer["state"].items() if index in self._slots}
        self._optimizer.load_state_dict({**optimizer, "state": tree_map_only(Tensor, _taken, slots)})
        if self._schedule is not None:
            self._schedule.load_state_dict(state["schedule"])


def joined(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """One state of those of all servers."""
    slots = {index: slot for state in states for index, slot in state["optimizer"]["state"].items()}
    return {**states[0], "optimizer": {**states[0]["optimizer"], "state": dict(sorted(slots.items()))}}


def flat(tensors: Sequence[Tensor], into: Tensor) -> None:
    """In one row, on the CPU."""
    torch.cat([tensor.detach().reshape(-1).cpu() for tensor in tensors], out=into)


def common_dtype(tensors: Sequence[Tensor]) -> torch.dtype:
    """Of a row that holds them all."""
    return reduce(torch.promote_types, (tensor.dtype for tensor in tensors))


def cut(row: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """The inverse."""
    parts = torch.split(row, [tensor.numel() for tensor in like])
    return [part.view(tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def _runs_task_code(optimizer: Optimizer) -> bool:
    hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    return bool(hooks) or not type(optimizer).__module__.startswith("torch.optim.")


def _taken(value: Tensor) -> Tensor:
    return value.to("cpu", copy=True)


def _like(parameter: nn.Parameter, device: str) -> nn.Parameter:
    return nn.Parameter(torch.empty_like(to_local(parameter), device=device), requires_grad=parameter.requires_grad)
