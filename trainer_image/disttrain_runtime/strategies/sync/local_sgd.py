"""Replicas that train alone and come together from time to time: what all methods that exchange parameters share.

Between two meetings a step is an ordinary step of one process on this rank's share of the global batch. A rank weighs as
much as the samples that it trained on, so shares of unequal size, and shares without a sample, count as they should:
a rank without samples makes its step with a gradient of zero.

State of the inner optimizer is either averaged and alike on all ranks (`has_rank_local_state` False) or each rank's own. A rank that
takes the place of a dead one begins with an optimizer that has seen nothing then; the learning rate goes on as it was.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.checkpoint.manifest import Fingerprint
from disttrain_runtime.distributed.buckets import Room, Samples, average_
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.precision import SCALER_KEY as SCALER
from disttrain_runtime.strategies.replica import Replica, lasting
from disttrain_runtime.strategies.snapshot import Kept, Place
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.sampler import BatchSlice

MOMENTS, GROUPS = "moments", "groups"


class Local(Replica):
    """A replica that trains alone, with a copy of what it was at the last meeting."""

    default_every: ClassVar[int]
    """Steps between exchanges if the job does not say."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self.every = config.synchronization.every_steps or self.default_every
        self.meet_every = self.every
        self.live: list[nn.Parameter] = [p for p in self.model.parameters() if p.requires_grad]
        """What is exchanged. A frozen parameter is alike on all ranks anyway."""
        self.samples = Samples()
        """Samples since all last came together."""
        self.finished = 0
        """Steps, as of the newest update."""
        self.room = Room()
        """For what goes round at a meeting."""
        self._kept, self._kept_own = Kept(), Kept()

    @abstractmethod
    def come_together(self) -> None:
        """At a meeting: exchange what makes `state` alike on all ranks. No rank may leave before all have come."""

    def exchange(self) -> None:
        """After every update: what goes on between meetings."""

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished % self.meet_every == 0 or finished == self.task.total_steps

    def gathers(self, finished: int) -> bool:
        """Whether all `come_together` after so many steps: at each meeting, and perhaps in between, of which no copy is kept."""
        return self.is_sync_step(finished)

    @override
    def warm_up(self, batch: Batch) -> None:
        self._keep_buffers()
        torch.autograd.backward(self.loss(batch))
        Replica.rollback(self)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self.room = Room()
        self.optimizer.zero_grad(set_to_none=True)

    @override
    def broadcast_initial_state(self) -> None:
        super().broadcast_initial_state()
        self._keep()

    @override
    def step(self, batch: Batch) -> Tensor:
        self.optimizer.zero_grad(set_to_none=True)
        loss = self.backward(batch, 1.0 if batch.loss_weight else 0.0)
        self.move(batch.share)
        self.finished = batch.share.step + 1
        self.count(batch.loss_weight, batch.share.global_batch_size if batch.weights is None else 0)
        gathers = self.gathers(self.finished)
        self.enter(Phase.EXCHANGING if gathers else Phase.SYNCHRONIZING)
        self.exchange()
        if gathers:
            if batch.weights is not None:
                self._count_all()
            self._average_buffers()
            self.come_together()
            self.group.wait_for_device()
            self.samples = Samples()
            if self.is_sync_step(self.finished):
                self.forget()
                self._keep(self.copies())
        return loss

    def move(self, share: BatchSlice) -> None:
        """Take the step that the gradients say."""
        self.update()

    def count(self, own: float, total: float) -> None:
        """What this step adds to the rank's weight: samples, or what the task counts. Of that the total is known at a meeting only."""
        self.samples.add(own, total)

    def _count_all(self) -> None:
        """What all ranks have counted since the last meeting. If that is nothing, all weigh the same."""
        (total,) = self.group.sum_floats([self.samples.own])
        self.count(*((0, total) if total else (1, self.group.world_size)))

    def forget(self) -> None:
        """A meeting is over: what was counted and held since the last one is of no use any more."""
        self.samples = Samples()

    @override
    def rollback(self) -> None:
        if not self._kept:
            super().rollback()
            return
        self.forget()
        self.become(self._kept.give())
        self.become_own(self._kept_own.give())

    @override
    def state_dict(self) -> Mapping[str, Any]:
        whole = dict(super().state_dict())
        if self.has_rank_local_state:
            whole.pop(SCALER, None)
            # Of the optimizer only the numbers: a schedule need not know how to find them again.
            whole[GROUPS] = whole.pop("optimizer")["param_groups"]
        return whole

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.become(state)
        self.forget()
        self._keep()

    def become(self, state: Mapping[str, Any]) -> None:
        """What `state` said."""
        if self.has_rank_local_state:
            own = {"state": self.optimizer.state_dict()["state"], "param_groups": state[GROUPS]}
            state = {**state, "optimizer": own}
        super().load_state_dict(state)

    @override
    def rank_local_state(self) -> Mapping[str, Any]:
        if not self.has_rank_local_state:
            return {}
        return {MOMENTS: self.optimizer.state_dict()["state"], **self.precision.state_dict()}

    @override
    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]]) -> None:
        """A group of another size: moments are estimates over the same data, and another rank's are as good as none lost."""
        self.become_own(parts[self.group.rank % len(parts)] if parts else {})
        self._keep()

    def become_own(self, own: Mapping[str, Any]) -> None:
        """What `own` said."""
        if not self.has_rank_local_state:
            return
        self.optimizer.load_state_dict(
            {"state": own.get(MOMENTS, {}), "param_groups": self.optimizer.state_dict()["param_groups"]}
        )
        self.precision.load_state_dict(own)

    @override
    def reapply_hyperparameters(self, finished: int) -> None:
        super().reapply_hyperparameters(finished)
        self._keep()

    @override
    def fingerprint(self) -> Fingerprint:
        """Where ranks have state of their own, a checkpoint of another method lacks it."""
        found = super().fingerprint()
        if not self.has_rank_local_state:
            return found
        return replace(found, optimizer=f"{found.optimizer} in {self.config.synchronization.method}")

    @override
    def evaluation_model(self) -> nn.Module:
        """Alike on all ranks since they have met."""
        return self.model

    def _average_buffers(self) -> None:
        """Batch statistics are averaged; what counts or indexes is rank 0's."""
        buffers = list(lasting(self.model))
        floating = [b for b in buffers if b.is_floating_point()]
        if floating:
            average_(floating, self.samples.weight)
        self.group.broadcast_tensors(b for b in buffers if not b.is_floating_point())

    def copies(self) -> Mapping[Place, Tensor]:
        """Of the state behind this meeting: those that there are anyway. Whoever gives them never writes there again."""
        return {}

    def own_to_keep(self) -> Mapping[str, Any]:
        """What `become_own` needs of `own` to come back to this meeting."""
        return self.rank_local_state()

    def _keep(self, copies: Mapping[Place, Tensor] = MappingProxyType({})) -> None:
        self._kept.keep(self.state_dict(), copies)
        self._kept_own.keep(self.own_to_keep())
