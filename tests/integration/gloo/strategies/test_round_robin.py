"""Round-robin: one rank after the other brings its progress into the common model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch
from tests.integration.gloo.strategies.test_local_recovery import killed_at_13

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.strategies import make_strategy
from support.scenarios.local_sgd import STEPS, WORLD, config, run, weights
from support.scenarios.strategies import build_deterministic_task
from support.tasks.local_sgd import SimulatedReplicas

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def expected(
    world: int,
    every: int,
    steps: int = STEPS,
    died: int = 0,
    told: Callable[[torch.Tensor], torch.Tensor] = lambda change: change,
) -> torch.Tensor:
    """The formula, plainly: x_r = c + what r has learnt since its last turn.

    `died`: after so many steps rank 1 has a successor, which has learnt nothing. `told`: what arrives of what a rank tells in its turn; it keeps
    the rest.
    """
    group = SimulatedReplicas(world)
    common = group.parameters(0)
    for step in range(steps):
        group.step(step)
        finished = step + 1
        if finished % every and finished != steps:
            continue
        last = finished == steps
        turns = range(world) if last else [(finished // every - 1) % world]
        shares = group.counts[:, 0] / group.counts[:, 1]
        learnt = {r: group.parameters(r) - common for r in turns}
        heard = {r: d if last else told(shares[r] * d) / shares[r] for r, d in learnt.items()}
        change = sum(shares[r] * d for r, d in heard.items())
        new = common + change
        for rank in range(world):
            rest = learnt[rank] - heard[rank] if rank in turns else group.parameters(rank) - common
            group.put(rank, new + rest)
        for rank in turns:
            group.counts[rank] = 0
        common = new
        if finished == died:
            group.succeed(1, common)
    return common


@pytest.mark.parametrize(("world", "every", "accumulate"), [(3, 2, 1), (2, 5, 1), (4, 2, 3)])
def test_it_is_the_formula(tmp_path: Path, world: int, every: int, accumulate: int) -> None:
    """The last step is nobody's turn by number: then all take theirs."""
    run(tmp_path, "job", config("roundRobin", accumulate=accumulate, every_steps=every), world)
    torch.testing.assert_close(weights(tmp_path, "job"), expected(world, every), rtol=1e-4, atol=1e-5)


def test_a_killed_rank_takes_along_what_it_has_learnt_since_its_turn_and_nothing_else(tmp_path: Path) -> None:
    """All go back to step 12; its last turn was after step 10."""
    with killed_at_13(tmp_path, config("roundRobin", every_steps=2)) as ranks:
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    torch.testing.assert_close(weights(tmp_path, "job"), expected(WORLD, 2, died=12), rtol=1e-4, atol=1e-5)


def test_alone_it_is_plain_training(tmp_path: Path) -> None:
    run(tmp_path, "plain", config("allReduce"), 1)
    run(tmp_path, "job", config("roundRobin", every_steps=3), 1)
    torch.testing.assert_close(weights(tmp_path, "job"), weights(tmp_path, "plain"), rtol=1e-5, atol=1e-6)


def test_a_replica_that_is_no_number_is_saved_by_nobody() -> None:
    """Its turn may come many steps later, and every checkpoint until then would have it."""
    chosen = StrategyConfig(synchronization=Synchronization(method="roundRobin"))
    strategy = make_strategy(chosen, build_deterministic_task(), torch.device("cpu"))
    assert {id(p) for p in strategy.rank_local_tensors()} == {id(p) for p in strategy.model.parameters()}  # type: ignore[attr-defined]
