"""Round robin matches its formula, also when a rank is replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.task.strategies import make_strategy
from support.scenarios.jobs import list_restores
from support.scenarios.local_sgd import WORLD, config, kill_rank_before_step_13, run, weights
from support.scenarios.strategies import build_deterministic_task
from support.scenarios.sync_references import simulate_round_robin

pytestmark = pytest.mark.torch


def test_matches_formula(tmp_path: Path) -> None:
    """After the last step, all ranks take their turn at once."""
    run(tmp_path, "job", config("roundRobin", accumulate=3, every_steps=2), 4)
    torch.testing.assert_close(weights(tmp_path, "job"), simulate_round_robin(4, 2), rtol=1e-4, atol=1e-5)


def test_killed_rank_keeps_progress_since_its_turn(tmp_path: Path) -> None:
    """All ranks return to step 12. The killed rank's last turn was after step 10."""
    with kill_rank_before_step_13(tmp_path, config("roundRobin", every_steps=2)) as ranks:
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert list_restores(ranks)[-1] == (12, "memory")
    torch.testing.assert_close(weights(tmp_path, "job"), simulate_round_robin(WORLD, 2), rtol=1e-4, atol=1e-5)


def test_single_rank_equals_plain_training(tmp_path: Path) -> None:
    run(tmp_path, "plain", config("allReduce"), 1)
    run(tmp_path, "job", config("roundRobin", every_steps=3), 1)
    torch.testing.assert_close(weights(tmp_path, "job"), weights(tmp_path, "plain"), rtol=1e-5, atol=1e-6)


def test_local_parameters_are_checked_for_nan() -> None:
    """A replica's turn may be many steps away, and every checkpoint until then would contain its NaNs."""
    options = StrategyConfig(synchronization=Synchronization(method="roundRobin"))
    strategy = make_strategy(options, build_deterministic_task(), torch.device("cpu"))
    assert {id(p) for p in strategy.rank_local_tensors()} == {id(p) for p in strategy.model.parameters()}
