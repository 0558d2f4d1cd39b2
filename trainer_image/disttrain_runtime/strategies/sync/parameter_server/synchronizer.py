"""Workers push gradients; servers average, update and send parameters back: Li et al. 2014, "Scaling Distributed Machine
Learning with the Parameter Server".

The servers are the first k ranks of the group: each trains like every other rank, and beside that owns a part of the model with
the optimizer's state of that part. That needs no other kind of pod, leaves no processor idle, and a server that dies is a rank
that dies. With N parameters in all and n of them in a server's part

    workers → server: g        server, once it has those of all W ranks: p ← optimizer(p, mean g)        server → workers: p

Bytes per step over all ranks: 2 (W-1) · 4N, whatever k; k = W spreads them evenly, as a ring does. With `compression` gradients are letters, and
parameters come back as they are, or what is left out would change the model.

**Loss scaling.** Each rank scales by itself and sends its true gradients. Where they overflowed they are infinite, and no server takes that step.
At a meeting all go on with the smallest scale.

**Staleness.** A rank may begin its step t as soon as each part has at least t - s updates (bounded delay; Ho et al. 2013, "More
Effective Distributed ML via a Stale Synchronous Parallel Parameter Server"). s = 0 is synchronous training. Whatever s is,
update t is made from the gradients of step t of all ranks, added up in the order of ranks: uneven batches, schedules and
optimizers mean what they mean elsewhere, and nothing but the age of the parameters differs.

**Meetings.** Every `MEETING` steps everybody waits for all updates, and each server gives all ranks its optimizer's state: from
there a group that breaks goes on, whoever died, also with other servers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE, StrategyConfig
from disttrain_runtime.checkpoint.structure import collect_tensors
from disttrain_runtime.distributed.buffer_pool import Pool
from disttrain_runtime.distributed.group import Group, new_p2p_group
from disttrain_runtime.recovery.state_transfer import broadcast_state
from disttrain_runtime.strategies.compression import names_of
from disttrain_runtime.strategies.compression.half import remembers
from disttrain_runtime.strategies.compression.payload import Letters
from disttrain_runtime.strategies.replica import Replica, bare, lasting, rate_of
from disttrain_runtime.strategies.snapshot import Kept, place_of
from disttrain_runtime.strategies.sync.parameter_server.push_pull import Parts, Peers, ServerTopology, SyncInterval
from disttrain_runtime.strategies.sync.parameter_server.server import ShardServer, joined
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

MEETING = 16
"""Steps between two meetings: so many are lost at most, and the optimizer's state travels once in so many steps."""


class ParameterServer(Replica):
    """One rank: a worker, and a server if it is one of the first k."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self.staleness = config.synchronization.max_staleness or 0
        self.trained = [p for p in self.model.parameters() if p.requires_grad]
        self._server: ShardServer | None = None
        self._leg: SyncInterval | None = None
        self._met = Kept()
        """The state at the last meeting."""
        self._letters: Letters | None = None
        self._rest = Kept()
        """What this rank had left to send then."""
        self._meeting = False
        """All was sent for the next meeting, and nobody can have come to it without."""
        self.has_rank_local_state = remembers(config.compression)
        self._ages: list[int] = []
        """Since the last report: how many updates were missing at the beginning of each step."""

    @override
    def warm_up(self, batch: Batch) -> None:
        self._keep_buffers()
        torch.autograd.backward(self.loss(batch))
        super().rollback()

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        if self._leg is not None:
            self._leg.forsake()
        self._leg = None
        count = min(self.config.synchronization.servers or group.world_size, group.world_size)
        self.parts = Parts.of([p.numel() for p in self.trained], count)
        self._peers = Peers(group.rank, range(group.world_size), range(self.parts.count), new_p2p_group())
        self._pool = Pool()
        if self.config.compression.method != NONE:
            rows = self.parts.divided(self.trained)
            left, self._letters = self._letters, Letters(self.config.compression, names_of(self.model), rows, rest=True)
            self._letters.load_rank_local_state([left.rank_local_state()] if left is not None else [], 0, 1)

    @override
    def broadcast_initial_state(self) -> None:
        super().broadcast_initial_state()
        self._become(Replica.state_dict(self))

    @override
    def step(self, batch: Batch) -> Tensor:
        leg = self._leg = self._leg or self._begin_leg(batch.share.step)
        self.enter(Phase.SYNCHRONIZING)
        self._ages.append(leg.pull())
        self.optimizer.zero_grad(set_to_none=True)
        loss = self.backward(batch, self.weight(batch, self.group.world_size))
        self.enter(Phase.SYNCHRONIZING)
        gradients = [p.grad if p.grad is not None else torch.zeros_like(p) for p in self.trained]
        finite = self.precision.unscale_gradients(gradients)
        self.precision.update_scale(not finite)
        leg.push(gradients, sound=finite)
        if self.is_sync_step(batch.share.step + 1):
            self._meet(leg)
        return loss

    @override
    def is_sync_step(self, finished: int) -> bool:
        return is_sync_step(finished, self.task.total_steps)

    def _begin_leg(self, step: int) -> SyncInterval:
        route = ServerTopology(
            self._peers, self.parts, self.trained, self._server, self._letters, self.staleness, pool=self._pool
        )
        return SyncInterval(route, leg_length(step, self.task.total_steps))

    def _meet(self, leg: SyncInterval) -> None:
        """All updates, on all ranks; then the servers' share of the state."""
        self._meeting = True
        self.enter(Phase.EXCHANGING)
        leg.end()
        self._leg = None
        self.precision.synchronize_scale(self.group.all_gather_floats)
        self.group.broadcast_tensors(lasting(self.model))
        mine = self._server.state_dict() if self._server is not None else {}
        parts = [broadcast_state(mine, self.group, giver) for giver in range(self.parts.count)]
        # What came from others has come into memory that is nobody else's: it need not be copied once more.
        copies = {
            place_of(t): t
            for giver, part in enumerate(parts)
            if giver != self.group.rank
            for t in collect_tensors(part)
        }
        model = {"model": dict(bare(self.model).state_dict()), **self.precision.state_dict()}
        self._met.keep({**model, **joined(parts)}, copies)
        self._rest.keep(self._left())
        self._meeting = False

    @override
    def rollback(self) -> None:
        if self._met:
            self._meeting = False
            self.load_state_dict(self._met.give())

    def _left(self) -> Mapping[str, Any]:
        return self._letters.rank_local_state() if self._letters is not None and self.has_rank_local_state else {}

    @override
    def reapply_hyperparameters(self, finished: int) -> None:
        """It is the servers' optimizers that step: this one, and its schedule, only tell what is new."""
        if not finished:
            return
        state = self._met.give()
        self.optimizer.load_state_dict({**state["optimizer"], "state": {}})
        if self.schedule is not None:
            self.schedule.load_state_dict(state["schedule"])
        super().reapply_hyperparameters(finished)
        state["optimizer"]["param_groups"] = self.optimizer.state_dict()["param_groups"]
        if self.schedule is not None:
            state["schedule"] = self.schedule.state_dict()
        self._become(state)

    @override
    def rank_local_state(self) -> Mapping[str, Any]:
        return self._rest.held()

    @override
    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]]) -> None:
        if self._letters is not None:
            self._letters.load_rank_local_state(parts, self.group.rank, self.group.world_size)
            self._rest.keep(self._left())

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return self._met.held()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._before = {}
        self.optimizer.zero_grad(set_to_none=True)
        bare(self.model).load_state_dict(state["model"])
        self.precision.load_state_dict(state)
        if self._letters is not None and not self._meeting:
            self._letters.load_rank_local_state([self._rest.give()] if self._rest else [], 0, 1)
        self._rest.keep(self._left())
        self._meeting = False
        self._become(state)

    def _become(self, state: Mapping[str, Any]) -> None:
        """The model is there; the servers' part, and what to go back to."""
        self._met.keep(state)
        self._server = None
        if self.group.rank < self.parts.count:
            own = [self.trained[i] for i in self.parts.indices[self.group.rank]]
            self._server = ShardServer(
                self.task, bare(self.model), own, self.config.max_grad_norm, scaled=self.config.precision == "fp16"
            )
            self._server.load_state_dict(self._met.held())

    @property
    @override
    def learning_rate(self) -> float | None:
        """The servers': no other optimizer steps."""
        return rate_of(self.state_dict()["optimizer"]["param_groups"])

    @override
    def metrics(self) -> Mapping[str, float]:
        ages, self._ages = self._ages, []
        return ages_of(ages, self.group)


def is_sync_step(finished: int, last: int) -> bool:
    """Whether there is a meeting after so many steps. Pure."""
    return finished % MEETING == 0 or finished == last


def leg_length(finished: int, last: int) -> int:
    """Steps from there to the next meeting. Pure."""
    return next(n for n in range(1, MEETING + 1) if is_sync_step(finished + n, last))


def ages_of(ages: Sequence[int], group: Group) -> Mapping[str, float]:
    """How many updates were missing in the parameters that steps began with, over all ranks. A collective."""
    total, steps = group.sum_floats([sum(ages), len(ages)])
    (most,) = group.all_reduce_max([max(ages, default=0)])
    return {"stalenessMean": total / steps, "stalenessMax": float(most)} if steps else {}
