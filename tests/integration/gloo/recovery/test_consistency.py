"""Tests that a group with NaN or diverged replicas fails before it saves them, and blames the right rank."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Failure
from support.harness.gloo_ranks import Ranks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def run_until_failure(tmp_path: Path, world: int, *args: str, every: int = 10) -> Ranks:
    checkpoint = CheckpointConfig(every_steps=every, asynchronous=False)
    run = RunConfig(entrypoint="support.tasks.faulty:build", args=args, checkpoint=checkpoint)
    with Ranks(tmp_path / "logs", run, world, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [1] * world, ranks.output(0)
        return ranks


def list_failure_classes(ranks: Ranks) -> list[str]:
    return [str(ranks.reports.failure(rank).failure_class) for rank in range(ranks.world)]


def test_nan_loss_fails_only_its_rank(tmp_path: Path) -> None:
    ranks = run_until_failure(tmp_path, 3, "--fault=nan", "--rank=1", "--trigger_step=34")
    assert list_failure_classes(ranks) == ["Network", "NonFinite", "Network"]
    failure = ranks.reports.failure(1)
    assert failure.step == 34 and "the loss of rank 1 is nan in step 34" in failure.message
    assert [c.step for c in ranks.reports.checkpoints] == [10, 20, 30]


@pytest.mark.parametrize("rank", [0, 2])
def test_majority_identifies_diverged_replica(tmp_path: Path, rank: int) -> None:
    ranks = run_until_failure(tmp_path, 3, "--fault=flip", f"--rank={rank}", "--trigger_step=37")
    expected = ["Network"] * 3
    expected[rank] = "Divergence"
    assert list_failure_classes(ranks) == expected
    assert f"the replica of rank {rank} differs from the 2 that agree" in ranks.reports.failure(rank).message
    assert rank != 0 or all(c.step < 38 for c in ranks.reports.checkpoints), "rank 0 never saves a diverged replica"


def test_two_diverged_ranks_have_no_majority(tmp_path: Path) -> None:
    ranks = run_until_failure(tmp_path, 2, "--fault=flip", "--rank=1", "--trigger_step=37")
    assert list_failure_classes(ranks) == ["Divergence", "Divergence"]
    assert "no majority" in ranks.reports.of(Failure)[0].message


def test_nan_parameters_are_never_saved(tmp_path: Path) -> None:
    """The loss is finite, but its gradient is not."""
    ranks = run_until_failure(tmp_path, 2, "--fault=nan_gradient", "--rank=1", "--trigger_step=29", every=10)
    assert "NonFinite" in list_failure_classes(ranks)
    assert [c.step for c in ranks.reports.checkpoints] == [10, 20]
