"""DiLoCo: local steps, then an outer Nesterov step with the mean of what they changed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from tests.integration.gloo.strategies.test_local_recovery import killed_at_13

from disttrain_runtime.strategies.sync.diloco import fragments
from support.cases import more
from support.scenarios.local_sgd import STEPS, WORLD, config, run, weights
from support.tasks.local_sgd import SimulatedReplicas

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def expected(
    world: int,
    every: int,
    parts: int,
    rate: float,
    momentum: float,
    died: int = 0,
    told: Callable[[torch.Tensor], torch.Tensor] = lambda change: change,
    of: int = 1,
    **arguments: object,
) -> torch.Tensor:
    """The formula, plainly: fragment f is exchanged at its own offset, and all of them in the end.

    `died`: after so many steps rank `of` has a successor, which begins at the common model. `told`: what arrives of what a rank tells; the rest
    is part of what it tells next.
    """
    group = SimulatedReplicas(world, **arguments)
    sizes = [p.numel() for p in group.models[0].parameters()]
    ends = np.cumsum(sizes)
    places = [slice(ends[f[0]] - sizes[f[0]], ends[f[-1]]) for f in fragments(sizes, parts)]
    common = group.parameters(0)
    velocity = torch.zeros_like(common)
    untold = [torch.zeros_like(common) for _ in range(world)]
    since = np.zeros((parts, world, 2))
    for step in range(STEPS):
        before = group.counts.copy()
        group.step(step)
        since += group.counts - before
        for f, at in enumerate(places):
            if step + 1 != STEPS and (step + 1) % every != (f + 1) * every // parts % every:
                continue
            shares = since[f, :, 0] / since[f, :, 1]
            delta = torch.zeros_like(common[at])
            for r, share in enumerate(shares):
                change = world * share * (common - group.parameters(r))[at] + untold[r][at]
                untold[r][at] = change - told(change)
                delta += told(change) / world
            velocity[at] = momentum * velocity[at] + delta
            common[at] -= rate * (delta + momentum * velocity[at])
            for rank in range(world):
                values = group.parameters(rank)
                values[at] = common[at]
                group.put(rank, values)
            since[f] = 0
        if step + 1 == died:
            group.succeed(of, common)
            since[:, of] = 0
    return common


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("world", "every", "parts", "rate", "momentum", "accumulate"),
    [(2, 6, 3, 0.7, 0.9, 1), (4, 6, 3, 0.7, 0.9, 3), *more((3, 6, 1, 0.7, 0.9, 1), (3, 4, 2, 1.0, 0.0, 1))],
)
def test_it_is_the_formula(
    tmp_path: Path, world: int, every: int, parts: int, rate: float, momentum: float, accumulate: int
) -> None:
    chosen = {"fragments": parts, "outer_learning_rate": rate, "outer_momentum": momentum}
    run(tmp_path, "job", config("diLoCo", accumulate=accumulate, every_steps=every, **chosen), world)
    torch.testing.assert_close(
        weights(tmp_path, "job"), expected(world, every, parts, rate, momentum), rtol=1e-4, atol=2e-5
    )


@pytest.mark.more
def test_a_killed_rank_takes_along_what_it_has_learnt_in_fragments_that_were_not_due_and_nothing_else(
    tmp_path: Path,
) -> None:
    """All go back to step 12, where the second fragment was exchanged; the first one was after step 10."""
    with killed_at_13(tmp_path, config("diLoCo", every_steps=4, fragments=2)) as ranks:
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    torch.testing.assert_close(weights(tmp_path, "job"), expected(WORLD, 4, 2, 0.7, 0.9, died=12), rtol=1e-4, atol=2e-5)


def test_fragments_hold_every_parameter_once_and_are_about_equal() -> None:
    for sizes, count in (
        ([5, 5, 5, 5], 2),
        ([100, 1, 1, 1], 3),
        ([1, 1, 1, 100], 3),
        ([3], 4),
        ([7, 2, 9, 4, 1, 8], 6),
    ):
        found = fragments(sizes, count)
        assert [i for f in found for i in f] == list(range(len(sizes)))
        assert len(found) == min(count, len(sizes))
        assert all(found)
    assert fragments([5, 5, 5, 5], 2) == [(0, 1), (2, 3)]
