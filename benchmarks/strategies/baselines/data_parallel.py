"""Baselines for gradient compression, local SGD methods and the parameter server."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.algorithms.model_averaging import averagers, utils
from typing_extensions import override

from benchmarks.strategies.baselines import comm_hooks
from benchmarks.strategies.baselines.base import Baseline
from benchmarks.strategies.baselines.ddp import Ddp
from disttrain_runtime.distributed.group import require_work


class Fp16(Ddp):
    """DDP with fp16 compression and error feedback."""

    @override
    def hook(self) -> tuple[Any, Callable[..., Any]]:
        return comm_hooks.HalfState(torch.float16), comm_hooks.half_with_feedback


class Bf16(Ddp):
    """DDP with bf16 compression and error feedback."""

    @override
    def hook(self) -> tuple[Any, Callable[..., Any]]:
        return comm_hooks.HalfState(torch.bfloat16), comm_hooks.half_with_feedback


class PowerSGD(Ddp):
    """DDP with torch's PowerSGD hook, which includes error feedback."""

    @override
    def hook(self) -> tuple[Any, Callable[..., Any]]:
        state = powerSGD_hook.PowerSGDState(None, self.settings["rank"], start_powerSGD_iter=2)
        return state, comm_hooks.power_sgd_in_turn


class TopK(Ddp):
    """DDP with top-k sparsification."""

    @override
    def hook(self) -> tuple[Any, Callable[..., Any]]:
        return comm_hooks.TopKCodec(self.settings["ratio"]), comm_hooks.gather


class LocalBaseline(Baseline):
    """Base class of the methods in which each rank steps locally and then communicates."""

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.task.model(inputs), targets))
        self.optimizer.step()
        self.exchange()

    @property
    def params(self) -> list[nn.Parameter]:
        """The local parameters."""
        return list(self.task.model.parameters())

    @property
    def flat_params(self) -> Tensor:
        """A copy of all parameters as one vector."""
        return nn.utils.parameters_to_vector(self.params).detach()

    def set_flat_params(self, flat_params: Tensor) -> None:
        """Set the parameters from a vector."""
        nn.utils.vector_to_parameters(flat_params, self.params)

    @abstractmethod
    def exchange(self) -> None:
        """Communicate, if the method does so after this step."""


class Averaging(LocalBaseline):
    """torch's periodic model averaging, extended to the optimizer's moments."""

    @override
    def setup(self) -> None:
        super().setup()
        self.averager = averagers.PeriodicModelAverager(period=self.settings["every_steps"])

    @override
    def exchange(self) -> None:
        is_sync_step = self.steps % self.settings["every_steps"] == 0
        self.averager.step = 0 if is_sync_step else 1  # The averager averages when its step is 0.
        self.averager.average_parameters(iter(self.params))
        if is_sync_step:
            slots = [self.optimizer.state[p] for p in self.params]
            moments = [slot[name] for slot in slots for name in ("exp_avg", "exp_avg_sq")]
            utils.average_parameters(iter(moments), dist.distributed_c10d._get_default_group())


class DiLoCo(LocalBaseline):
    """DiLoCo with an outer SGD with Nesterov momentum."""

    @override
    def setup(self) -> None:
        super().setup()
        self.global_params = nn.Parameter(self.flat_params)
        self.outer = torch.optim.SGD([self.global_params], lr=0.7, momentum=0.9, nesterov=True)

    @override
    def exchange(self) -> None:
        if self.steps % self.settings["every_steps"]:
            return
        delta = (self.global_params.detach() - self.flat_params) / self.world_size
        dist.all_reduce(delta)
        self.global_params.grad = delta
        self.outer.step()
        self.set_flat_params(self.global_params.detach())


class RoundRobin(LocalBaseline):
    """Round-robin synchronization: one rank at a time broadcasts its delta."""

    @override
    def setup(self) -> None:
        super().setup()
        self.global_params = self.flat_params

    @override
    def exchange(self) -> None:
        every = self.settings["every_steps"]
        if self.steps % every:
            return
        turn = (self.steps // every - 1) % self.world_size
        flat_params = self.flat_params
        delta = (flat_params - self.global_params) / self.world_size
        dist.broadcast(delta, turn)
        self.global_params += delta
        self.set_flat_params(self.global_params.clone() if turn == self.rank else flat_params + delta)


class AsyncRing(LocalBaseline):
    """Asynchronous all-reduces of parameter deltas that are awaited a few steps later."""

    @override
    def setup(self) -> None:
        super().setup()
        self.previous = self.flat_params
        self.in_flight: deque[tuple[int, Tensor, Tensor, Any]] = deque()

    @override
    def exchange(self) -> None:
        flat_params = self.flat_params
        local_delta = flat_params - self.previous
        self.previous = flat_params
        mean_delta = local_delta / self.world_size
        self.in_flight.append((self.steps, local_delta, mean_delta, dist.all_reduce(mean_delta, async_op=True)))
        is_sync_step = self.steps % self.settings["global_sync_every_steps"] == 0
        while self.in_flight and (is_sync_step or self._is_due(self.in_flight[0])):
            _, local_delta, mean_delta, work = self.in_flight.popleft()
            work.wait()
            self.previous = self.previous + (mean_delta - local_delta)
        self.set_flat_params(self.previous.clone())

    def _is_due(self, round_: tuple[int, Tensor, Tensor, Any]) -> bool:
        start_step, _, _, work = round_
        return bool(work.is_completed()) or self.steps - start_step >= self.settings["max_staleness"]


class Gossip(LocalBaseline):
    """Gossip on a directed ring, with a global average at each sync point."""

    @override
    def exchange(self) -> None:
        flat_params = self.flat_params
        other = torch.empty_like(flat_params)
        destination = (self.rank + 1) % self.world_size
        source = (self.rank - 1) % self.world_size
        for work in dist.batch_isend_irecv(
            [dist.P2POp(dist.isend, flat_params, destination), dist.P2POp(dist.irecv, other, source)]
        ):
            work.wait()
        mixed = (flat_params + other) / 2
        if self.steps % self.settings["global_sync_every_steps"] == 0:
            dist.all_reduce(mixed)
            mixed /= self.world_size
        self.set_flat_params(mixed)


class ParameterServer(Baseline):
    """A sharded parameter server. Gradients are reduced to a tensor's owner, which updates and broadcasts it."""

    @override
    def setup(self) -> None:
        parameters = sorted(self.task.model.parameters(), key=lambda p: -p.numel())
        self.owned: list[list[nn.Parameter]] = [[] for _ in range(self.world_size)]
        for parameter in parameters:
            min(self.owned, key=lambda shard: sum(p.numel() for p in shard)).append(parameter)
        self.optimizer = self.task.optimizer(iter(self.owned[self.rank]))

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.task.model.zero_grad()
        torch.autograd.backward(self.task.loss(self.task.model(inputs), targets))
        vectors = [_flatten([p.grad for p in shard if p.grad is not None]) for shard in self.owned]
        works = [
            require_work(dist.reduce(flat_params, owner, async_op=True)) for owner, flat_params in enumerate(vectors)
        ]
        for work in works:
            work.wait()
        for parameter, part in zip(
            self.owned[self.rank], _unflatten(vectors[self.rank], self.owned[self.rank]), strict=True
        ):
            parameter.grad = part / self.world_size
        self.optimizer.step()
        vectors = [_flatten(shard) for shard in self.owned]
        works = [
            require_work(dist.broadcast(flat_params, owner, async_op=True)) for owner, flat_params in enumerate(vectors)
        ]
        for work in works:
            work.wait()
        with torch.no_grad():
            for flat_params, shard in zip(vectors, self.owned, strict=True):
                for parameter, part in zip(shard, _unflatten(flat_params, shard), strict=True):
                    parameter.copy_(part)


def _flatten(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([t.detach().reshape(-1) for t in tensors])


def _unflatten(flat_params: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    parts = torch.split(flat_params, [t.numel() for t in like])
    return [part.view(t.shape) for part, t in zip(parts, like, strict=True)]
