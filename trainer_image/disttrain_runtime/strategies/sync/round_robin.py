"""Workers synchronise in turns: every H steps one of them brings its progress into the common model.

After step s = k H it is the turn of rank r = (k - 1) mod W:

    u = w_r (x_r - c)          w_r = samples of rank r since its last turn / samples of all ranks in that time
    c ← c + u                  x_i ← x_i + u on every other rank i          x_r ← c

At any time x_i = c + what rank i has learnt since its last turn. After the last step all of them take their turn at once.
A fixed order of updates that are W H steps old at most: delayed gradient descent in the round-robin order of Langford, Smola
and Zinkevich 2009, "Slow Learners are Fast", with the progress of several steps in place of one gradient.

With compression C what all get is C(u), and what that leaves out stays in the replica, to be told in its next turn: x_r ← x_r + C(u) - C(u) / w_r.
In the end everything is told as it is.

u goes to all ranks, because each of them keeps the common model: a worker that dies takes only its own untold steps along,
and its turn passes to whoever has its place in the next group, or to the next in order when the group is smaller.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.distributed.buckets import Bucket, Room, Samples, laid_out, pack, unpack, weighted_sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.compression import names_of
from disttrain_runtime.strategies.compression.payload import Letters
from disttrain_runtime.strategies.snapshot import Place, place_of
from disttrain_runtime.strategies.sync.global_params import REPLICA, CommonModel, copy
from disttrain_runtime.strategies.sync.synchronizer import Part, Talk, total
from disttrain_runtime.task import Task


class RoundRobin(CommonModel):
    """One rank at a time."""

    drifts = True
    default_every = 4
    """With four workers each one's progress is told every 16 steps."""
    _mine = False
    """The newest turn was this rank's."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self._spare: list[Tensor] = []
        """Memory of the common model before this one: the next one is made there."""
        self._letters = Letters.of(config.compression, names_of(self.model))
        self._goes_on = self._letters is not None and config.compression.error_feedback
        """With what its turn has not told."""

    @override
    def join(self, group: Group) -> None:
        """Of a turn that was broken off it may be that the model of before is still kept in what was spare."""
        super().join(group)
        self._spare = [torch.empty_like(c) for c in self.common]

    @override
    def count(self, own: float, total: float) -> None:
        super().count(own, total)
        self.untold[0].add(own, total)

    @property
    def everybody(self) -> bool:
        """The last step: all take their turn."""
        return self.finished == self.task.total_steps

    def turn(self, finished: int) -> int:
        """Whose it is."""
        return (finished // self.every - 1) % self.group.world_size

    @override
    @torch.no_grad()
    def come_together(self) -> None:
        if self.everybody:
            self._mine = True
            told = weighted_sum(self.live, self.untold[0].weight, self.room, minus=self.common)
        else:
            self._mine = self.turn(self.finished) == self.group.rank
            told = self._tell()
        self.group.wait_for_device()  # what was broken off would be in what `catch_up` goes on from
        for c, new, u in zip(self.common, self._spare, told, strict=True):
            torch.add(c, u, out=new)
        self.common, self._spare = self._spare, self.common
        if self._mine:
            self._after_turn(told)
        else:
            for p, u in zip(self.live, told, strict=True):
                p.add_(u)

    def _after_turn(self, told: Sequence[Tensor]) -> None:
        """What this rank has told is in the common model now, and goes from its replica."""
        weight = self.untold[0].weight
        if not self._goes_on or self.everybody:
            copy(self.common, self.live)
        elif weight:
            for p, u in zip(self.live, told, strict=True):
                p.add_(u).sub_(u, alpha=1 / weight)
        self.untold = [Samples()]

    def _tell(self) -> list[Tensor]:
        """One rank's progress times its weight, on all ranks."""
        buckets = _packed(self.live, self.common, self.untold[0].weight if self._mine else None, self.room)
        all_are_here = self.group.all_reduce_max_async([0])
        _spread(buckets, self.turn(self.finished), self._letters)
        all_are_here()  # nobody has the new model before everybody has made the step
        return unpack(buckets, self.live)

    @override
    def copies(self) -> Mapping[Place, Tensor]:
        """The common model stays as it is until a turn makes another one, elsewhere."""
        return {place_of(c): c for c in self.common}

    @override
    def own_to_keep(self) -> Mapping[str, Any]:
        """Behind its own turn a replica is the common model, and needs no copy."""
        own = dict(self.rank_local_state())
        if not (self._goes_on or self.untold[0].total):
            del own[REPLICA]
        return own

    @override
    def catch_up(self, live: Sequence[Tensor], common: Sequence[Tensor]) -> None:
        if (
            self._mine
        ):  # who knows whose turn the others had, if this rank was away for long: it begins at the common model
            self.untold = [Samples()]
            return
        for p, own, new, old in zip(self.live, live, self.common, common, strict=True):
            p.data.copy_(own + (new - old))


class Turns(Talk):
    """The same between replicas of several ranks: a replica tells its progress, and each of its ranks its part.

    A replica's own progress is nowhere else, so all take their turn at once when each of them would have had one: behind that all are alike,
    and nobody who dies takes more along.
    """

    default_every = RoundRobin.default_every

    def __init__(self, config: StrategyConfig, part: Part) -> None:
        super().__init__(config, part)
        self._common, self._rooms = [torch.empty_like(p) for p in part.live], (Room(), Room())
        self._letters = Letters.of(config.compression, part.names)
        self._goes_on = self._letters is not None and config.compression.error_feedback
        self._untold, self._new = Samples(), 0.0
        """Since this replica's last turn; since anybody's."""

    @classmethod
    @override
    def meets_every(cls, chosen: Synchronization, replicas: int) -> int:
        return (chosen.every_steps or cls.default_every) * replicas

    @override
    def begin(self) -> None:
        copy(self.part.live, self._common)
        self._untold, self._new = Samples(), 0.0

    @override
    @torch.no_grad()
    def exchange(self, finished: int, counted: float) -> None:
        self._new += counted
        if finished % self.every:
            return
        self._count()
        turn = (finished // self.every - 1) % self.part.twins.size()
        mine, weight = turn == self.part.twins.rank(), self._weight
        for p, c, u in zip(self.part.live, self._common, self._tell(turn, weight), strict=True):
            c.add_(u)
            p.add_(u)
            if mine and self._goes_on:
                p.sub_(u, alpha=1 / weight if weight else 0.0)
            elif mine:
                p.copy_(c)
        if mine:
            self._untold = Samples()

    @override
    @torch.no_grad()
    def agree(self, finished: int, counted: float) -> Sequence[Tensor]:
        self._new += counted
        self._count()
        told = weighted_sum(self.part.live, self._weight, self._rooms[0], minus=self._common, over=self.part.twins)
        return [c + u for c, u in zip(self._common, told, strict=True)]

    def _count(self) -> None:
        """What all have trained on since the last turn."""
        (counted,) = total([self._new], self.part.twins, self.part.device)
        self._untold.add(self._new, counted)
        self._new = 0.0

    @property
    def _weight(self) -> float:
        """Of what this replica has not told. If nobody has trained on anything, all weigh the same."""
        return self._untold.weight if self._untold.total else 1 / self.part.twins.size()

    def _tell(self, turn: int, weight: float) -> list[Tensor]:
        """One replica's progress times its weight, in all of them."""
        first = len(self.part.names) if self._letters is not None else 0
        told: list[Tensor] = []
        for part, letters, room in zip(
            (slice(first), slice(first, None)), (self._letters, None), self._rooms, strict=True
        ):
            live = self.part.live[part]
            buckets = _packed(live, self._common[part], weight if turn == self.part.twins.rank() else None, room)
            _spread(buckets, turn, letters, self.part.twins)
            told += unpack(buckets, live)
        return told


def _packed(live: Sequence[Tensor], common: Sequence[Tensor], weight: float | None, room: Room) -> list[Bucket]:
    """What to tell in this rank's turn; without a weight room for what somebody else tells."""
    if weight is None:
        return laid_out(live, room)
    buckets = pack(live, room, minus=common)
    for bucket in buckets:
        bucket.flat.mul_(weight)
    return buckets


def _spread(
    buckets: Sequence[Bucket], turn: int, letters: Letters | None, over: dist.ProcessGroup | None = None
) -> None:
    """From one rank to all, in place. Of a letter all read the same, its writer too: the common model is alike everywhere."""
    for number, bucket in enumerate(buckets):
        values = bucket.flat
        if letters is None:
            dist.broadcast(values, group=over, group_src=turn)
            continue
        mine, length = dist.get_rank(over) == turn, letters.length(number, values.dtype)
        letter = letters.write(number, values) if mine else values.new_empty(length, dtype=torch.uint8)
        dist.broadcast(letter, group=over, group_src=turn)
        letters.add(number, values.zero_(), letter)
