"""Differentially private averaging of models: what it becomes hardly depends on any one worker's data.

Each rank has a part of the data of its own and trains on it alone. At a meeting, with c the common model,

    d_r = c - x_r      Δ = ( Σ_r  d_r · min(1, C / |d_r|)  +  N(0, (σC)² I) ) / W      c ← outer step with Δ

McMahan et al. 2018, "Learning Differentially Private Recurrent Language Models" (DP-FedAvg), where all take part in every
round and weigh the same. The outer step is DiLoCo's; with modelAveraging it is c ← c - Δ. All that comes of Δ may be seen.

Each rank adds its share of the noise, N(0, (σC)² / W), before anything leaves it: the shares add up to the whole, and no
message of any rank is without. The rest of what a rank learns stays there, because no noise covers it: moments are neither averaged
nor saved, but begin anew after every meeting, and buffers may not change. So a round is a function of the common model, the
step and the rank, and one that is broken off and run again is the same release.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.checkpoint.manifest import Fingerprint
from disttrain_runtime.distributed.buckets import pack, unpack
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import NonFiniteError
from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.constant_buffers import require_still
from disttrain_runtime.strategies.privacy.lineage import KEY
from disttrain_runtime.strategies.privacy.noise import cover_
from disttrain_runtime.strategies.privacy.releases import Releases, require_parts
from disttrain_runtime.strategies.sync.diloco import DiLoCo
from disttrain_runtime.strategies.sync.local_sgd import GROUPS
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

_MARGIN = 1e-6
"""Of the bound: each value is rounded to 6e-8 of itself, and the bound must hold."""


class PrivateAveraging(Releases, DiLoCo):
    """diLoCo or modelAveraging, clipped and with noise."""

    has_rank_local_state = False

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        assert config.privacy is not None
        super().__init__(task, config, device)
        self.privacy = config.privacy
        self._still = {name: value.clone() for name, value in self.model.named_buffers()}

    @override
    def warm_up(self, batch: Batch) -> None:
        self._keep_buffers()
        torch.autograd.backward(self.loss(batch))
        require_still(self.model, self._still)
        self.rollback()

    @override
    def join(self, group: Group) -> None:
        require_parts(self.task, group.world_size)
        super().join(group)

    @override
    @torch.no_grad()
    def come_together(self) -> None:
        number = self.released(self.finished) - 1
        size = self.group.world_size
        std = self.privacy.noise_multiplier * self.privacy.max_grad_norm / math.sqrt(size)
        buckets = pack(self.common, self.room, minus=self.live)
        told = unpack(buckets, self.live)
        factor = shrinking(length(told), self.privacy.max_grad_norm)
        key = noise_key(self.account.secret, self.account.span, number, self.group.rank)
        cover_(told, std / size, key, factor / size)
        self.require_alike()  # behind the noise: who is early draws it while it would wait
        self.account.reserve(number, self.enter)
        for bucket in buckets:
            dist.all_reduce(bucket.flat)
        self.outer_step(range(len(told)), told)
        self.optimizer.state.clear()

    @override
    def _average_buffers(self) -> None:
        """There is nothing to average, or it would leave the rank without noise."""
        require_still(self.model, self._still)

    @override
    def state_dict(self) -> Mapping[str, Any]:
        """Moments are nobody's: see above. There are none at a meeting."""
        whole = dict(super().state_dict())
        whole[GROUPS] = whole.pop("optimizer")["param_groups"]
        return {**whole, KEY: self.lineage}

    @override
    def become(self, state: Mapping[str, Any]) -> None:
        super().become({**state, "optimizer": {"state": {}, "param_groups": state[GROUPS]}})
        self.lineage = state[KEY]

    @override
    def fingerprint(self) -> Fingerprint:
        found = super().fingerprint()
        return replace(found, optimizer=f"{found.optimizer} in private {self.config.synchronization.method}")

    @override
    def metrics(self) -> Mapping[str, float]:
        return self.account.metrics(self.released(self.finished))


def length(tensors: Sequence[Tensor]) -> float:
    """The norm of all together, in double precision."""
    return math.hypot(*(float(torch.linalg.vector_norm(t, dtype=torch.float64)) for t in tensors))


def shrinking(norm: float, bound: float) -> float:
    """What makes something of this norm no longer than the bound. Raises NonFiniteError: what is no number cannot be bounded."""
    if not math.isfinite(norm):
        raise NonFiniteError(
            "what this rank has learnt since the last exchange is NaN or infinite: lower the learning rate, or clip gradients"
        )
    return 1.0 if norm <= bound else (1 - _MARGIN) * bound / norm
