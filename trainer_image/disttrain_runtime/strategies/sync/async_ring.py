"""Progress travels round a ring while training goes on; nobody waits unless something is too old.

Every H steps each rank puts what it has learnt since the last time, d_r, on its way: round the ring each worker adds its own
part to what comes from the one before it and passes it on, until all have the sum. When round k has come back:

    a = Σ_r w_r d_r          c ← c + a          x_r ← x_r + a - d_r

so each rank's own progress is replaced by everybody's, once, and what it has learnt meanwhile stays. A round that is
maxStaleness steps old is waited for: no rank trains further from the others than that. At any time
x_r = c + what is on its way + what is new; at a meeting everything has arrived, and all replicas are the common model, bit for bit.

With compression C what goes round is C(w_r d_r); x_r loses only what that says of d_r, so the rest is part of the next d_r. At a meeting all that is
left goes round as it is.

Li et al. 2018, "Pipe-SGD" and Zhou et al. 2020, "DaSGD: delayed averaging" are the same idea for gradients and for local
SGD. The ring is the one of the collective library's all-reduce (gloo's own threads; NCCL's own stream), begun without
waiting; several rounds may be on their way. A round needs all ranks, so one that is slow for good sets the pace (decision 0017).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.strategy import DEFAULT_GLOBAL_SYNC_STEPS, NONE, StrategyConfig, Synchronization
from disttrain_runtime.distributed.buckets import Samples, Sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.compression import names_of
from disttrain_runtime.strategies.compression.half import narrowing
from disttrain_runtime.strategies.compression.payload import Letters, LetterSum
from disttrain_runtime.strategies.sync.global_params import CommonModel, copy
from disttrain_runtime.strategies.sync.synchronizer import Part, Talk, total
from disttrain_runtime.task import Task

MAX_STALENESS = 4
"""Steps, if the job does not say: an all-reduce that takes as long as four steps costs no time then."""


@dataclass(frozen=True, slots=True)
class Round:
    """Progress on its way."""

    begun: int
    """After so many steps."""
    progress: Sequence[Tensor]
    """This rank's own, as far as it was told."""
    sum: Travelling


class Travelling(Protocol):
    """A sum over ranks; see `weighted_sum.Sum`."""

    def told(self) -> list[Tensor]:
        """This rank's part as it was said, of those tensors that are compressed, which come first; until `wait`."""

    def arrived(self) -> bool:
        """Whether `wait` would not wait."""

    def wait(self) -> list[Tensor]:
        """The sums."""


class Rounds:
    """Those that are on their way, and what they change: `live`, which trains, and `common`, on which all agree."""

    def __init__(
        self,
        live: Sequence[Tensor],
        common: Sequence[Tensor],
        chosen: Synchronization,
        device: torch.device,
        *,
        counts_alone: bool,
        over: dist.ProcessGroup | None = None,
    ) -> None:
        """`counts_alone`: what the others have counted nobody knows yet, so the sum of that comes along. `over`: not all ranks, but these."""
        self.live, self.common, self.device, self.counts_alone = live, common, device, counts_alone
        self.max_staleness = chosen.max_staleness if chosen.max_staleness is not None else MAX_STALENESS
        self._under_way: deque[Round] = deque()
        self._new, self._all = Samples(), Samples()
        """Since the newest round; since the last meeting."""
        self._over, self._unit = over, 0.0
        """What all had counted at the first round since then: tokens by the million would make progress too large for numbers of half the width."""
        self._ages: list[int] = []
        """Of the rounds that have come back since the last metrics."""
        self._waits = 0

    def forget(self) -> None:
        """All have met, or the group is another one, to which what was on its way will never come."""
        self._under_way.clear()
        self._new, self._all, self._unit = Samples(), Samples(), 0.0

    def count(self, own: float, total: float) -> None:
        """What the next round is worth."""
        self._new.add(own, total)
        self._all.add(own, total)

    def begin(
        self,
        finished: int,
        sum_: Callable[[Sequence[Tensor], float], Travelling],
        *,
        lossy: bool = False,
        rest: bool = False,
    ) -> None:
        """Put on its way what is new. `lossy`: the sum says less, and the rest stays here. `rest`: with what earlier ones left."""
        progress = [p - c for p, c in zip(self.live, self.common, strict=True)]
        for earlier in self._under_way:
            for mine, on_its_way in zip(progress, earlier.progress, strict=True):
                mine.sub_(on_its_way)
        counted = self._all if rest else self._new
        told, weight = progress, counted.weight
        if self.counts_alone:
            self._unit = self._unit or total([counted.own], self._over, self.device)[0] or 1.0
            told = [*progress, torch.ones(1, dtype=torch.float64, device=self.device)]
            weight = counted.own / self._unit
        begun = sum_(told, weight)
        if lossy:
            said = [_told(d, s, weight) for d, s in zip(progress, begun.told(), strict=False)]
            progress = said + progress[len(said) :]
        self._under_way.append(Round(finished, progress, begun))
        self._new = Samples()

    def take_in(self, finished: int, arrived: Callable[[bool], bool] = bool) -> None:
        """Rounds that have come back, and those that are too old to go on without. `arrived`: what is true of a round if it has arrived here."""
        while self._under_way and (
            finished - self._under_way[0].begun >= self.max_staleness or arrived(self._under_way[0].sum.arrived())
        ):
            self._end(finished)

    def take_all(self, finished: int) -> None:
        """Wait for all of them."""
        while self._under_way:
            self._end(finished)

    def _end(self, finished: int) -> None:
        round_ = self._under_way.popleft()
        self._waits += not round_.sum.arrived()
        self._ages.append(finished - round_.begun)
        sums = round_.sum.wait()
        if self.counts_alone:
            *sums, all_ = sums
            counted = float(all_) or 1.0
            sums = [value / counted for value in sums]
        for p, c, mine, learnt in zip(self.live, self.common, round_.progress, sums, strict=True):
            c.add_(learnt)
            p.add_(learnt - mine)

    def metrics(self, group: Group) -> Mapping[str, float]:
        """How old progress was when it arrived, in steps, over all ranks; and which share of the rounds was waited for."""
        rounds, ages, waits = group.sum_floats([len(self._ages), sum(self._ages), self._waits])
        (oldest,) = group.all_reduce_max([max(self._ages, default=0)])
        self._ages, self._waits = [], 0
        if not rounds:
            return {}
        return {"staleness": ages / rounds, "maxStaleness": float(oldest), "waits": waits / rounds}


class AsyncRing(CommonModel):
    """Delayed averaging of progress."""

    mixes = True
    default_every = 1

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self.meet_every = config.synchronization.global_sync_every_steps or DEFAULT_GLOBAL_SYNC_STEPS
        self._narrow = narrowing(config, progress=True)
        self._letters = None if self._narrow else Letters.of(config.compression, names_of(self.model))
        self._goes_on = config.compression.method != NONE and config.compression.error_feedback
        """With what a round has not told."""
        self.rounds = Rounds(
            self.live, self.common, config.synchronization, device, counts_alone=task.weight is not None
        )

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self.rounds.forget()

    @override
    def forget(self) -> None:
        super().forget()
        self.rounds.forget()

    @override
    def count(self, own: float, total: float) -> None:
        super().count(own, total)
        self.rounds.count(own, total)

    @override
    @torch.no_grad()
    def exchange(self) -> None:
        if self.finished % self.every == 0:
            self.rounds.begin(self.finished, self._sum, lossy=self._goes_on)
        self.rounds.take_in(self.finished)

    @override
    @torch.no_grad()
    def come_together(self) -> None:
        if self.finished % self.every or self._goes_on:
            self.rounds.begin(self.finished, self._whole if self._goes_on else self._sum, rest=self._goes_on)
        self.rounds.take_all(self.finished)
        copy(self.common, self.live)

    def _sum(self, tensors: Sequence[Tensor], weight: float) -> Sum:
        if self._letters is not None:
            return LetterSum(self._letters, tensors, weight)
        return Sum(tensors, weight, narrow=self._narrow)

    def _whole(self, tensors: Sequence[Tensor], weight: float) -> Sum:
        return Sum(tensors, weight)

    @override
    def metrics(self) -> Mapping[str, float]:
        return self.rounds.metrics(self.group)


class Ring(Talk):
    """The same between replicas of several ranks, each part round its own ring. The ranks of a replica take a round in after the same step."""

    default_every = AsyncRing.default_every

    def __init__(self, config: StrategyConfig, part: Part) -> None:
        super().__init__(config, part)
        self._common = [torch.empty_like(p) for p in part.live]
        self._rounds = Rounds(
            part.live, self._common, config.synchronization, part.device, counts_alone=True, over=part.twins
        )
        self._narrow = narrowing(config, progress=True)
        self._letters = None if self._narrow else Letters.of(config.compression, part.names)
        self._goes_on = config.compression.method != NONE and config.compression.error_feedback

    @override
    def begin(self) -> None:
        copy(self.part.live, self._common)
        self._rounds.forget()

    @override
    @torch.no_grad()
    def exchange(self, finished: int, counted: float) -> None:
        self._rounds.count(counted, 0)
        if finished % self.every == 0:
            self._rounds.begin(finished, self._sum, lossy=self._goes_on)
        self._rounds.take_in(finished, lambda here: not self.part.anywhere(not here))

    @override
    @torch.no_grad()
    def agree(self, finished: int, counted: float) -> Sequence[Tensor]:
        self._rounds.count(counted, 0)
        self._rounds.begin(finished, self._sum, lossy=self._goes_on)
        if self._goes_on:
            self._rounds.begin(finished, self._whole, rest=True)
        self._rounds.take_all(finished)
        return self._common

    def _sum(self, tensors: Sequence[Tensor], weight: float) -> Travelling:
        if self._letters is None:
            return Sum(tensors, weight, narrow=self._narrow, over=self.part.twins)
        first = len(self.part.names)
        letters = LetterSum(self._letters, tensors[:first], weight, self.part.twins)
        return Beside(letters, Sum(tensors[first:], weight, over=self.part.twins))

    def _whole(self, tensors: Sequence[Tensor], weight: float) -> Travelling:
        return Sum(tensors, weight, over=self.part.twins)

    @override
    def metrics(self, group: Group) -> Mapping[str, float]:
        return self._rounds.metrics(group)


class Beside:
    """Two sums as one, of which the first is compressed."""

    def __init__(self, *sums: Travelling) -> None:
        self._sums = sums

    def told(self) -> list[Tensor]:
        """Of the first. The other one is what this rank gave only until somebody else's part has come."""
        return self._sums[0].told()

    def arrived(self) -> bool:
        """Both."""
        return all(sum_.arrived() for sum_ in self._sums)

    def wait(self) -> list[Tensor]:
        """For both."""
        return [tensor for sum_ in self._sums for tensor in sum_.wait()]


def _told(progress: Tensor, said: Tensor, weight: float) -> Tensor:
    """What a round says of a rank's progress, in memory of its own. Double precision is never compressed."""
    if progress.dtype == torch.float64:
        return progress
    return said / weight if weight else torch.zeros_like(progress)
