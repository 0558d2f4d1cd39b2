"""Each rank trains alone; every H steps the replicas become their average.

    x ← Σ_r w_r x_r        w_r = samples of rank r since the last meeting / samples of all

McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data"; Stich 2019, "Local SGD
Converges Fast and Communicates Little"; with the first steps synchronous it is post-local SGD (Lin et al. 2020, "Don't
Use Large Mini-Batches, Use Local SGD").

State of the optimizer is averaged as well (Yu, Jin and Yang 2019, "On the Linear Speedup Analysis of Communication
Efficient Momentum SGD"): everything is alike at a meeting then, so a replacement lacks nothing, a recovery costs no bit,
and with H = 1 momentum SGD is what all-reduce is. The price is bytes: AdamW has two moments, so three times the model
travels, every H steps.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import Room, average_
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.snapshot import Place, place_of
from disttrain_runtime.strategies.sync.local_sgd import Local
from disttrain_runtime.strategies.sync.moments import Moments
from disttrain_runtime.task import Task


class ModelAveraging(Local):
    """Average everything."""

    default_every = 8
    """Lin et al. see no loss of accuracy up to 8 or 16 local steps."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self.synchronous_steps = config.synchronization.synchronous_steps or 0
        self._forget_copies()

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self._forget_copies()

    def _forget_copies(self) -> None:
        self._resting = Room()
        """What the copy of the last meeting lies in."""
        self._means: dict[Place, Tensor] = {}
        self._moments = Moments()

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished <= self.synchronous_steps or super().is_sync_step(finished)

    @override
    def come_together(self) -> None:
        if self.config.precision == "fp16" and self.group.all_reduce_max([not self.optimizer.state])[0]:
            self.optimizer.state.clear()  # all steps of some rank have overflowed so far: the moments of all begin anew
        tensors = [*self.live, *self._moments.alike(self.optimizer.state_dict()["state"])]
        means = average_(tensors, self.samples.weight, self.room)
        self._means = {place_of(t): mean for t, mean in zip(tensors, means, strict=True) if t.numel()}
        self.share_scale()

    @override
    def copies(self) -> Mapping[Place, Tensor]:
        """The averages themselves. The next ones are made where the copy before this one lies, which nobody needs any more."""
        self.room, self._resting = self._resting, self.room
        return self._means
