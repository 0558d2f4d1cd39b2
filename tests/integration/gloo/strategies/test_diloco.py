"""DiLoCo matches its formula, also when a rank is replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from support.scenarios.jobs import list_restores
from support.scenarios.local_sgd import WORLD, config, kill_rank_before_step_13, run, weights
from support.scenarios.sync_references import simulate_diloco

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("world", "every", "fragments", "rate", "momentum", "accumulate"),
    [(2, 6, 3, 0.7, 0.9, 1), (4, 6, 1, 0.7, 0.9, 3)],
)
def test_matches_formula(
    tmp_path: Path, world: int, every: int, fragments: int, rate: float, momentum: float, accumulate: int
) -> None:
    fields = {"fragments": fragments, "outer_learning_rate": rate, "outer_momentum": momentum}
    run(tmp_path, "job", config("diLoCo", accumulate=accumulate, every_steps=every, **fields), world)
    expected = simulate_diloco(world, every, fragments, rate, momentum)
    torch.testing.assert_close(weights(tmp_path, "job"), expected, rtol=1e-4, atol=2e-5)


def test_killed_rank_keeps_its_unsynced_fragments(tmp_path: Path) -> None:
    """All ranks return to step 12, where the second fragment was exchanged. The first was exchanged at step 10."""
    with kill_rank_before_step_13(tmp_path, config("diLoCo", every_steps=4, fragments=2)) as ranks:
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert list_restores(ranks)[-1] == (12, "memory")
    expected = simulate_diloco(WORLD, 4, 2, 0.7, 0.9)
    torch.testing.assert_close(weights(tmp_path, "job"), expected, rtol=1e-4, atol=2e-5)
