"""Asynchronous ring: progress arrives late, counts once, and is never older than allowed."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import numpy as np
import torch

from disttrain_contract.messages import Progress
from support.cases import more
from support.scenarios.local_sgd import SLOW_RING, STEPS, config, run, weights
from support.tasks.local_sgd import SimulatedReplicas

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def expected(
    world: int,
    every: int,
    staleness: int,
    join_group: int,
    told: Callable[[torch.Tensor], torch.Tensor] | None = None,
) -> torch.Tensor:
    """The formula, plainly, for a ring in which every round takes as long as is allowed.

    `told`: what goes round of what a rank has learnt. It keeps the rest, and all of it goes round before a meeting.
    """
    ring = Ring(world, told)
    for step in range(STEPS):
        ring.group.step(step)
        finished = step + 1
        if finished % every == 0:
            ring.begin(finished)
        while ring.rounds and finished - ring.rounds[0][0] >= staleness:
            ring.end()
        if finished % join_group == 0 or finished == STEPS:
            ring.synchronize(finished)
    return ring.common


class Ring:
    """What goes round."""

    def __init__(self, world: int, told: Callable[[torch.Tensor], torch.Tensor] | None) -> None:
        self.group, self.told = SimulatedReplicas(world), told
        self.common = self.group.parameters(0)
        self.rounds: list[tuple[int, list[torch.Tensor], np.ndarray]] = []
        self.since = np.zeros((world, 2))
        """Samples since the last meeting."""

    def begin(self, finished: int) -> None:
        self.since += self.group.counts
        shares = self.group.counts[:, 0] / self.group.counts[:, 1]
        learnt = self.learnt()
        if self.told is not None:
            learnt = [self.told(w * d) / w if w else 0 * d for w, d in zip(shares, learnt, strict=True)]
        self.rounds.append((finished, learnt, shares))
        self.group.counts[:] = 0

    def learnt(self) -> list[torch.Tensor]:
        ranks = range(self.group.world)
        return [self.group.parameters(r) - self.common - sum(d[r] for _, d, _ in self.rounds) for r in ranks]

    def end(self) -> None:
        _, learnt, shares = self.rounds.pop(0)
        all_ = sum(w * d for w, d in zip(shares, learnt, strict=True))
        self.common = self.common + all_
        for rank, own in enumerate(learnt):
            self.group.put(rank, self.group.parameters(rank) + all_ - own)

    def synchronize(self, finished: int) -> None:
        if self.told is not None:
            self.since += self.group.counts
            self.rounds.append((finished, self.learnt(), self.since[:, 0] / self.since[:, 1]))
            self.group.counts[:] = 0
        elif self.group.counts.any():
            self.begin(finished)
        while self.rounds:
            self.end()
        self.since[:] = 0


@pytest.mark.parametrize(("world", "accumulate"), [(3, 1), *more((2, 1), (4, 3))])
def test_without_staleness_it_is_the_averaging_of_progress_in_every_step(
    tmp_path: Path, world: int, accumulate: int
) -> None:
    run(tmp_path, "job", config("asyncRing", accumulate=accumulate, max_staleness=0, global_sync_every_steps=7), world)
    torch.testing.assert_close(weights(tmp_path, "job"), expected(world, 1, 0, 7), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("every", "staleness"), [(1, 3), (2, 4)])
def test_rounds_that_overlap_count_once(tmp_path: Path, every: int, staleness: int) -> None:
    """Rounds are made to take exactly as long as is allowed: then the result is the formula's."""
    chosen = config("asyncRing", every_steps=every, max_staleness=staleness, global_sync_every_steps=11)
    run(tmp_path, "job", replace(chosen, entrypoint=SLOW_RING))
    torch.testing.assert_close(weights(tmp_path, "job"), expected(3, every, staleness, 11), rtol=1e-4, atol=1e-5)


def test_staleness_is_measured_and_bounded(tmp_path: Path) -> None:
    told = run(tmp_path, "job", config("asyncRing", max_staleness=2, global_sync_every_steps=5)).reports
    seen = [p.metrics for p in told.of(Progress) if "staleness" in p.metrics]
    assert seen
    assert all(0 <= m["staleness"] <= m["maxStaleness"] <= 2 and 0 <= m["waits"] <= 1 for m in seen)
