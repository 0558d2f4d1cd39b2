"""Many local steps, then one step of an outer optimizer with the mean of what they changed: DiLoCo.

    Δ = Σ_r w_r (c - x_r)      v ← μ v + Δ      c ← c - η (Δ + μ v)      x_r ← c

c is the common model, w_r the rank's share of the samples, η and μ the outer learning rate and momentum (Nesterov).
Douillard et al. 2023, "DiLoCo: Distributed Low-Communication Training of Language Models". With η = 1 and μ = 0 it is
the averaging of models with inner optimizers that are never averaged.

With P fragments the model's parts are exchanged one after the other, each every H steps, at offsets of H / P: the same
bytes in small pieces (Douillard et al. 2025, "Streaming DiLoCo with overlapping communication"; here without the
overlap). The parts whose turn it is not are each replica's own. A group that breaks goes back H steps at most, as without fragments:
to keep a copy at each of their turns would take longer than their exchange.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.distributed.buckets import Samples, weighted_sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.strategies.compression import names_of
from disttrain_runtime.strategies.compression.delta import Progress
from disttrain_runtime.strategies.snapshot import Place, place_of
from disttrain_runtime.strategies.sync.global_params import CommonModel, copy
from disttrain_runtime.strategies.sync.model_averaging import ModelAveraging
from disttrain_runtime.task import Task

OUTER_LEARNING_RATE, OUTER_MOMENTUM = 0.7, 0.9
"""What the paper found best."""
OUTER = "outer"
AVERAGING = "modelAveraging"
"""Where it is compressed or private, only changes may travel: then it is this method with η = 1 and μ = 0."""


@dataclass(frozen=True, slots=True)
class Outer:
    """The optimizer of the common model."""

    rate: float
    momentum: float

    @classmethod
    def of(cls, chosen: Synchronization) -> Outer:
        """As the job says, or the paper."""
        if chosen.method == AVERAGING:
            return cls(rate=1.0, momentum=0.0)
        rate, momentum = chosen.outer_learning_rate, chosen.outer_momentum
        return cls(OUTER_LEARNING_RATE if rate is None else rate, OUTER_MOMENTUM if momentum is None else momentum)

    def step(self, common: Tensor, velocity: Tensor, delta: Tensor, into: tuple[Tensor, Tensor] | None = None) -> None:
        """By the outer gradient Δ. In place, or `into` other memory for the common model and the velocity."""
        new, speed = into or (common, velocity)
        if self.momentum:  # else the velocity stays zero
            delta = delta.add(torch.add(delta, velocity, alpha=self.momentum, out=speed), alpha=self.momentum)
        torch.sub(common, delta, alpha=self.rate, out=new)


class DiLoCo(CommonModel):
    """Inner optimizer: the task's. Outer optimizer: Nesterov."""

    default_every = 50
    """The paper's 500 is for runs of tens of thousands of steps."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        chosen = config.synchronization
        self.outer, self.synchronous_steps = Outer.of(chosen), chosen.synchronous_steps or 0
        if chosen.method == AVERAGING:
            self.every = self.meet_every = chosen.every_steps or ModelAveraging.default_every
        self.fragments = fragments([p.numel() for p in self.live], chosen.fragments or 1)
        self.drifts = len(self.fragments) > 1
        self.velocity = [torch.zeros_like(c) for c in self.common]
        self._spare: list[tuple[Tensor, Tensor]] = []
        """Memory of each parameter's common value and velocity before these: the next ones are made there."""
        self.untold = [Samples() for _ in self.fragments]
        self.compressed = Progress(
            config.compression, names_of(self.model), [[self.live[i] for i in f] for f in self.fragments]
        )
        self._exchanged: set[int] = set()
        """Parameters of the newest exchange."""

    @override
    def join(self, group: Group) -> None:
        """Of an exchange that was broken off it may be that what was before is still kept in what was spare."""
        super().join(group)
        self._spare = [
            (torch.empty_like(c), torch.zeros_like(v)) for c, v in zip(self.common, self.velocity, strict=True)
        ]

    @override
    def is_sync_step(self, finished: int) -> bool:
        """Once in H steps, so that no fragment is exchanged twice before the next copy is kept: what it was lies in the spare memory
        until then. The last step exchanges all once more, so each of the turns just before it is a meeting."""
        late = self.task.total_steps - finished < self.every
        return self.gathers(finished) and (finished % self.every == 0 or finished <= self.synchronous_steps or late)

    @override
    def gathers(self, finished: int) -> bool:
        return bool(self.due(finished))

    def due(self, finished: int) -> list[int]:
        """Fragments that are exchanged after so many steps; in the end all are."""
        return due(finished, self.task.total_steps, self.every, len(self.fragments), self.synchronous_steps)

    @override
    def count(self, own: float, total: float) -> None:
        super().count(own, total)
        for untold in self.untold:
            untold.add(own, total)

    @override
    @torch.no_grad()
    def come_together(self) -> None:
        due = self.due(self.finished)
        self._exchanged = {i for f in due for i in self.fragments[f]}
        for f in due:
            places = self.fragments[f]
            common, live = [self.common[i] for i in places], [self.live[i] for i in places]
            if self.compressed:
                deltas = self.compressed.total(f, common, live, self.untold[f].weight, self.room)
            else:
                deltas = weighted_sum(common, self.untold[f].weight, self.room, minus=live)
            self.outer_step(places, deltas)
            self.untold[f] = Samples()

    def outer_step(self, places: Sequence[int], deltas: Sequence[Tensor]) -> None:
        """These parameters of the common model, by these outer gradients; the replica becomes the same."""
        for i, delta in zip(places, deltas, strict=True):
            before = self.common[i], self.velocity[i]
            self.outer.step(*before, delta, into=self._spare[i])
            (self.common[i], self.velocity[i]), self._spare[i] = self._spare[i], before
            self.live[i].copy_(self.common[i])

    @override
    def copies(self) -> Mapping[Place, Tensor]:
        """The common model and its velocity stay as they are until an exchange makes others, elsewhere."""
        return {place_of(t): t for t in (*self.common, *self.velocity)}

    @override
    def _keep(self, copies: Mapping[Place, Tensor] = MappingProxyType({})) -> None:
        """They are as good as copies at any time, not only at a meeting."""
        super()._keep(copies or self.copies())

    @override
    def catch_up(self, live: Sequence[Tensor], common: Sequence[Tensor]) -> None:
        for i, value in enumerate(live):
            if i not in self._exchanged:
                self.live[i].data.copy_(value)
        for f in self.due(self.finished):
            self.untold[f] = Samples()

    @override
    def forget(self) -> None:
        super().forget()
        self.compressed.taken()

    @override
    def rollback(self) -> None:
        self.compressed.rollback()
        super().rollback()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.compressed.load_state_dict(state)
        super().load_state_dict(state)

    @override
    def rank_local_state(self) -> Mapping[str, Any]:
        return {**super().rank_local_state(), **self.compressed.rank_local_state()}

    @override
    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]]) -> None:
        self.compressed.load_rank_local_state(parts, self.group.rank, self.group.world_size)
        super().load_rank_local_state(parts)

    @override
    def state_dict(self) -> Mapping[str, Any]:
        outer = {str(i): v for i, v in enumerate(self.velocity)}
        return {**super().state_dict(), **self.compressed.state_dict(), OUTER: outer}

    @override
    def become(self, state: Mapping[str, Any]) -> None:
        super().become(state)
        copy([state[OUTER][str(i)] for i in range(len(self.velocity))], self.velocity)


def fragments(sizes: Sequence[int], count: int) -> list[tuple[int, ...]]:
    """Parameters of these sizes in so many runs, as equal as can be; none is empty. Pure."""
    total, count = sum(sizes), min(count, len(sizes))
    found: list[list[int]] = [[] for _ in range(count)]
    for i, (size, end) in enumerate(zip(sizes, accumulate(sizes), strict=True)):
        middle = int((end - size / 2) * count / max(1, total))
        lowest, highest = max(0, count - (len(sizes) - i)), min(i, count - 1)
        found[min(max(middle, lowest), highest)].append(i)
    return [tuple(places) for places in found]


def names_by_fragment(model: nn.Module, chosen: Synchronization) -> list[list[str]]:
    """Of the parameters that train. Alike on all ranks, whatever of the model is where."""
    named = [(name, p.numel()) for name, p in model.named_parameters() if p.requires_grad]
    return [[named[i][0] for i in places] for places in fragments([n for _, n in named], chosen.fragments or 1)]


def due(finished: int, last: int, every: int, count: int, synchronous: int = 0) -> list[int]:
    """Which of so many fragments are exchanged after so many steps: all after the last one, and after the first `synchronous`. Pure."""
    if finished == last or 0 < finished <= synchronous:
        return list(range(count))
    return [f for f in range(count) if finished % every == (f + 1) * every // count % every]
