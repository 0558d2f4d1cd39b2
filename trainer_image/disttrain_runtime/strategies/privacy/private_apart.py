"""What `private_averaging` says of workers, where each of them is several ranks that hold one model together.

The norm of what a worker has changed is that of the whole model: its ranks add up the squares of their parts. Each adds the worker's share of the
noise to its part before that leaves it, by its place in the model: who has the same part of the same worker adds the same.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import weighted_sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.constant_buffers import require_still
from disttrain_runtime.strategies.privacy.ledger_state import SpendingParts, hidden
from disttrain_runtime.strategies.privacy.private_averaging import shrinking
from disttrain_runtime.strategies.privacy.releases import Releases, require_parts
from disttrain_runtime.strategies.sync.local_sgd_sharded import Apart, PipelineApart, ShardApart, TensorApart
from disttrain_runtime.task import Task


class PrivateApart(Releases, SpendingParts, Apart):
    """Comes before one of the ways to cut a model."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        assert config.privacy is not None, "who asks has it"
        self.privacy = config.privacy
        super().__init__(task, config, device)
        self._still = {name: value.to(device, copy=True) for name, value in task.model.named_buffers()}

    @property
    @override
    def workers(self) -> int:
        return self.twins().size()

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        require_parts(self.task, self.dp_info.dp_size)

    @override
    def _exchanged(self) -> Callable[[], None]:
        number = self.released(self._finished) - 1
        # Before all wait for each other: others than rank 0 tell each other something, too.
        self.account.reserve(number, self.enter)
        self.require_alike()
        require_still(self.model, self._still)
        common: Mapping[str, Tensor] = self._met.held()["model"]
        named = [(n, p) for n, p in self.model.named_parameters()]
        live = {name: to_local(p) for name, p in named if name in self._velocity}
        with torch.no_grad():
            changes = {name: common[name] - value for name, value in live.items()}
            norm = float(self.squares([changes.get(name) for name, _ in named])) ** 0.5
            factor = shrinking(norm, self.privacy.max_grad_norm)
            workers = self.workers
            std = self.privacy.noise_multiplier * self.privacy.max_grad_norm / math.sqrt(workers)
            key = noise_key(self.account.secret, self.account.span, number, self.twins().rank())
            told = [
                hidden(changes[name] * factor, p, place, std, key)
                for place, (name, p) in enumerate(named)
                if name in changes
            ]
            deltas = weighted_sum(told, 1 / workers, over=self.twins())
        return partial(self._begin_anew, live, common, deltas)

    def _begin_anew(self, live: Mapping[str, Tensor], common: Mapping[str, Tensor], deltas: list[Tensor]) -> None:
        """Moments are nobody's: no noise covers them."""
        self._step_outside(live, common, deltas)
        self.optimizer.state.clear()

    @override
    def metrics(self) -> Mapping[str, float]:
        return self.account.metrics(self.released(self._finished))


class PrivateTensor(PrivateApart, TensorApart):
    """Layers are cut inside a worker."""


class PrivatePipeline(PrivateApart, PipelineApart):
    """A worker is a pipeline."""


class PrivateShard(PrivateApart, ShardApart):
    """`shard: hybrid`."""
