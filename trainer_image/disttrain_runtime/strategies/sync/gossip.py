"""Random pairs: after every step each rank gives half of its model to one other rank, and the news spreads.

Push-sum (Assran et al. 2019, "Stochastic Gradient Push for Distributed Deep Learning"):

    x_r ← ½ x_r + ½ x_i        i is the rank that sends to r

The ranks are paired anew in each exchange, by a pseudo-random permutation of the step; when their number is odd, the last
three form a circle. So each rank sends to exactly one and hears from exactly one: nothing is lost, nothing counts twice,
Σ x_r stays what it is, every x_r goes to the mean, and the weights that push-sum keeps for uneven numbers of
letters are 1 for ever, which is why there are none here.

A step counts as many times as its share of the samples: Σ x_r moves by W Σ_r w_r u_r, u_r being the optimizer's change. Of samples
also where the task counts something else: to know what the others have, all would have to wait for each other.

With compression C what travels is how far a rank has come since the last meeting, where all were at a:

    x_r ← x_r + ½ C(x_i - a) - ½ C(x_r - a)

A rank gives away just what the other one gets, so Σ x_r stays here, too, and what a letter leaves out stays in the replica (Carli et al. 2010,
"Gossip consensus algorithms via quantized communication", the compensating rule).

Eventually consistent: at a meeting all take the mean. `replicaDistance` is what it was before, relative to the mean:
sqrt(Σ_r |x_r - mean|² / W) / |mean|.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import DEFAULT_GLOBAL_SYNC_STEPS, StrategyConfig
from disttrain_runtime.distributed.buckets import Room, laid_out, pack, unpack, weighted_sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.rng import permutation
from disttrain_runtime.strategies.compression import names_of
from disttrain_runtime.strategies.compression.payload import Letters
from disttrain_runtime.strategies.snapshot import Place
from disttrain_runtime.strategies.sync.global_params import copy
from disttrain_runtime.strategies.sync.local_sgd import Local
from disttrain_runtime.strategies.sync.synchronizer import Part, Talk
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.sampler import BatchSlice

_SEED = 0x60551
"""Pairs need to be alike on all ranks and otherwise unlike each other; that they are alike in all runs does no harm."""


class Gossip(Local):
    """Every rank with one other."""

    has_rank_local_state = mixes = True
    default_every = 1

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self.meet_every = config.synchronization.global_sync_every_steps or DEFAULT_GLOBAL_SYNC_STEPS
        self._distance = 0.0
        self._post = Post(self.live, names_of(self.model), config, self.room)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self._post = Post(self.live, names_of(self.model), self.config, self.room)

    @override
    def _keep(self, copies: Mapping[Place, Tensor] = MappingProxyType({})) -> None:
        super()._keep(copies)
        self._post.begin()

    @override
    def rollback(self) -> None:
        super().rollback()
        self._post.begin()

    @override
    def move(self, share: BatchSlice) -> None:
        moved(self.live, self.update, share.weight(self.group.world_size))

    @override
    def exchange(self) -> None:
        if self.finished % self.every == 0:
            self._post.mix(self.finished)

    @override
    @torch.no_grad()
    def come_together(self) -> None:
        mean = weighted_sum(list(self.live), 1 / self.group.world_size, self.room)
        self._distance = float(sum((p - m).double().square_().sum() for p, m in zip(self.live, mean, strict=True)))
        for p, value in zip(self.live, mean, strict=True):
            p.copy_(value)

    @override
    def metrics(self) -> Mapping[str, float]:
        """How far replicas were from their mean when they last met."""
        (squares,) = self.group.sum_floats([self._distance])
        return _distance(
            squares / self.group.world_size, float(sum(p.detach().double().square().sum() for p in self.live))
        )


class Pairs(Talk):
    """The same between replicas of several ranks: a replica sends to one other, and each of its ranks its part."""

    default_every = Gossip.default_every

    def __init__(self, config: StrategyConfig, part: Part) -> None:
        super().__init__(config, part)
        self._room = Room()
        self._post = Post(part.live, part.names, config, self._room, part.twins)
        self._squares = self._norm = 0.0

    @override
    def begin(self) -> None:
        self._post.begin()

    @override
    def move(self, update: Callable[[], None], share: float) -> None:
        moved(self.part.live, update, share * self.part.twins.size())

    @override
    def exchange(self, finished: int, counted: float) -> None:
        if finished % self.every == 0:
            self._post.mix(finished)

    @override
    def agree(self, finished: int, counted: float) -> Sequence[Tensor]:
        self.exchange(finished, counted)
        live = self.part.live
        mean = weighted_sum(live, 1 / self.part.twins.size(), self._room, over=self.part.twins)
        self._squares = float(self.part.squares([p - m for p, m in zip(live, mean, strict=True)]))
        self._norm = float(self.part.squares(mean))
        return mean

    @override
    def metrics(self, group: Group) -> Mapping[str, float]:
        (squares,) = group.sum_floats([self._squares])  # the ranks of a replica all have its sum
        return _distance(squares / group.world_size, self._norm)


@torch.no_grad()
def moved(live: Sequence[Tensor], update: Callable[[], object], factor: float) -> None:
    """Take a step that counts so many times."""
    before = [p.detach().clone() for p in live] if factor != 1.0 else []
    update()
    for p, old in zip(live, before, strict=False):
        p.copy_(old + factor * (p - old))


class Post:
    """Gives half to one rank and takes half from another one."""

    def __init__(
        self, live: Sequence[Tensor], names: Mapping[Tensor, str], config: StrategyConfig, room: Room,
        over: dist.ProcessGroup | None = None,
    ) -> None:  # fmt: skip
        """`names`: of the first of `live`, those that may be compressed. `room`: for what leaves. `over`: not all ranks, but these."""
        self._letters = Letters.of(config.compression, names)
        first = len(names) if self._letters is not None else 0
        self._compressed, self._plain, self._over = live[:first], live[first:], over
        self._met = [torch.empty_like(p) for p in self._compressed]
        self._leaving, self._arriving, self._changes = room, Room(), Room()

    def begin(self) -> None:
        """All replicas are alike."""
        copy(self._compressed, self._met)

    @torch.no_grad()
    def mix(self, step: int) -> None:
        """Behind this step. A collective."""
        if dist.get_world_size(self._over) == 1:
            return
        trade = partial(_trade, sends(step, dist.get_world_size(self._over)), self._over)
        _halve(self._plain, self._leaving, self._arriving, trade)
        if self._letters is None:
            return
        buckets = pack(self._compressed, self._changes, minus=self._met)
        for number, bucket in enumerate(buckets):
            mine = self._letters.write(number, bucket.flat).clone()  # it may lie in the values
            theirs = torch.empty_like(mine)
            trade(mine, theirs)
            self._letters.add(number, bucket.flat.zero_(), theirs, 0.5)
            self._letters.add(number, bucket.flat, mine, -0.5)
        for p, change in zip(self._compressed, unpack(buckets, self._compressed), strict=True):
            p.add_(change)


def _trade(targets: Sequence[int], over: dist.ProcessGroup | None, leaves: Tensor, arrives: Tensor) -> None:
    rank = dist.get_rank(over)
    talks = [
        dist.P2POp(dist.isend, leaves, group=over, group_peer=targets[rank]),
        dist.P2POp(dist.irecv, arrives, group=over, group_peer=targets.index(rank)),
    ]
    for work in dist.batch_isend_irecv(talks):
        work.wait()


def _halve(live: Sequence[Tensor], leaving: Room, arriving: Room, trade: Callable[[Tensor, Tensor], None]) -> None:
    """What travels as it is."""
    buckets, others = pack(live, leaving), laid_out(live, arriving)
    for bucket, other in zip(buckets, others, strict=True):
        trade(bucket.flat, other.flat)
    theirs = unpack(others, live)
    if live and all(p.dtype == told.dtype for p, told in zip(live, theirs, strict=True)):
        torch._foreach_add_(list(live), theirs)
        torch._foreach_mul_(list(live), 0.5)
        return
    for p, mine, told in zip(live, unpack(buckets, live), theirs, strict=True):
        p.copy_(mine.add_(told).mul_(0.5))  # what was widened is rounded once


def _distance(squares: float, norm: float) -> dict[str, float]:
    return {"replicaDistance": (squares / norm) ** 0.5} if norm else {}


def sends(step: int, ranks: int) -> list[int]:
    """To whom each rank sends after a step: a permutation. Pure, so all ranks come to the same."""
    order = [int(r) for r in permutation(_SEED, step, ranks)]
    targets = list(range(ranks))
    paired = ranks - 3 if ranks % 2 and ranks > 1 else ranks - ranks % 2
    circles = [order[i : i + 2] for i in range(0, paired, 2)] + [order[paired:]]
    for circle in circles:
        for sender, receiver in zip(circle, circle[1:] + circle[:1], strict=True):
            targets[sender] = receiver
    return targets
