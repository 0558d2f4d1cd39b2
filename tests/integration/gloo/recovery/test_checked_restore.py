"""Tests that a task compares the live state after every restore, and says what is not exact."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, RecoveryReport
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_ranks import Ranks, checkpoint_digests
from support.scenarios.jobs import (
    assert_bitwise_equal,
    kill_and_recover,
    kill_ranks,
    list_restores,
    load_state,
    run_job,
    start_paused,
    with_args,
)

pytestmark = pytest.mark.torch

CHECKPOINT = CheckpointConfig(every_steps=4, asynchronous=False)
LOSSY = RunConfig(entrypoint="support.tasks.lossy:build", checkpoint=CHECKPOINT)
REPLICATED = StrategyConfig()
SHARDED = StrategyConfig(parallelism=Parallelism(shard="full"))


def restart_and_fail(folder: Path, config: RunConfig, incarnation: int) -> Failure:
    with Ranks(folder / "logs", config, 2, job_dir=folder / "job", incarnation=incarnation) as ranks:
        assert 0 not in ranks.wait_for_exit()
    return next(failure for failure in ranks.reports.of(Failure) if failure.failure_class != FailureClass.NETWORK)


@pytest.mark.parametrize("strategy", [REPLICATED, SHARDED])
def test_restart_skips_checkpoint_that_one_rank_loads_wrongly(tmp_path: Path, strategy: StrategyConfig) -> None:
    config = replace(with_args(LOSSY, "--fault=weights"), strategy=strategy)
    run_job(tmp_path, "job", config, 2)
    expected = checkpoint_digests(tmp_path / "job", 8)
    assert restart_and_fail(tmp_path, config, 2).failure_class == FailureClass.RECOVERY

    reports = run_job(tmp_path, "job", config, 2, incarnation=3).reports
    (restore,) = reports.restores
    assert restore.step == 4
    assert restore.skipped[0].startswith("step 8: it was rejected after loading") and "0.weight" in restore.skipped[0]
    report = reports.of(RecoveryReport)[-1]
    assert {"weights and buffers", "optimizer state"} <= set(report.checked)
    assert not report.not_restored
    assert checkpoint_digests(tmp_path / "job", 8) == expected


def test_optimizer_state_that_a_checkpoint_does_not_restore_is_given_up(tmp_path: Path) -> None:
    """The model is sharded, because only then does a load call the optimizer's faulty `load_state_dict`."""
    config = replace(with_args(LOSSY, "--fault=optimizer"), strategy=SHARDED)
    run_job(tmp_path, "job", config, 2)
    assert "optimizer.state.0.exp_avg" in restart_and_fail(tmp_path, config, 2).incomplete.cause


@pytest.mark.parametrize("fault", ["save", "load"])
def test_job_fails_if_no_checkpoint_restores_the_weights(tmp_path: Path, fault: str) -> None:
    config = replace(with_args(LOSSY, f"--fault={fault}"), checkpoint=replace(CHECKPOINT, every_steps=8))
    run_job(tmp_path, "job", config, 2)
    assert restart_and_fail(tmp_path, config, 2).failure_class == FailureClass.RECOVERY
    failure = restart_and_fail(tmp_path, config, 3)
    assert failure.failure_class == FailureClass.INEXACT
    assert "0.bias" in failure.message
    assert checkpoint_digests(tmp_path / "job", 8)


@pytest.mark.parametrize(
    ("fault", "strategy", "words"),
    [("load", REPLICATED, "0.bias"), ("optimizer", SHARDED, "lacks optimizer.state")],
)
def test_replacement_refuses_wrong_state(tmp_path: Path, fault: str, strategy: StrategyConfig, words: str) -> None:
    ranks, gate = start_paused(
        tmp_path, replace(with_args(LOSSY, f"--fault={fault}"), strategy=strategy), 2, 6, snapshot_steps=1
    )
    with ranks:
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2)
        failure = ranks.wait_for(lambda rank, body: rank == 1 and isinstance(body, Failure))
    assert failure.failure_class == FailureClass.RECOVERY
    assert words in failure.message


@pytest.mark.parametrize(
    ("strategy", "victim", "world", "not_restored", "unchecked"),
    [
        (StrategyConfig(compression=Compression(method="topK")), 1, 2, "", ""),
        (StrategyConfig(compression=Compression(method="topK")), 1, 3, "error feedback", ""),
        (SHARDED, 0, 2, "", ""),
        (REPLICATED, 1, 1, "", "after a resize"),
        (SHARDED, 1, 3, "", "another layout"),
        (
            StrategyConfig(synchronization=Synchronization(method="parameterServer", max_staleness=2)),
            1,
            2,
            "",
            "timing",
        ),
    ],
)
def test_report_names_what_is_not_exact(
    tmp_path: Path, strategy: StrategyConfig, victim: int, world: int, not_restored: str, unchecked: str
) -> None:
    config = replace(LOSSY, entrypoint="support.tasks.basic:build", args=("--steps=24",), strategy=strategy)
    ranks, gate = start_paused(tmp_path, config, 2, 18, rank=victim, snapshot_steps=1)
    with ranks:
        kill_ranks(ranks, gate, victim)
        ranks.restart(incarnation=2, world=world)
        assert ranks.wait_for_exit()[:world] == [0] * world, ranks.output(0)
    report = ranks.reports.of(RecoveryReport)[-1]
    assert ("weights and buffers" in report.checked) == (unchecked != "another layout")
    assert unchecked in "; ".join(report.unchecked)
    assert not_restored in "; ".join(report.not_restored)
    assert bool(not_restored) == bool(report.not_restored)
    if not (not_restored or unchecked):
        run_job(tmp_path, "baseline", config, 2)
        torch.testing.assert_close(
            load_state(tmp_path, "job", 24), load_state(tmp_path, "baseline", 24), rtol=0, atol=0
        )


def test_rank_zero_gets_its_own_buffers_back(tmp_path: Path) -> None:
    strategy = StrategyConfig(parallelism=Parallelism(shard="hybrid"))
    config = replace(LOSSY, entrypoint="support.tasks.basic:build", args=("--steps=8",), strategy=strategy)
    ranks, gate = start_paused(tmp_path, config, 4, 5, env={"LOCAL_WORLD_SIZE": "2"}, snapshot_steps=1)
    kill_and_recover(ranks, gate, 0)
    assert list_restores(ranks)[-1] == (6, "memory")
    run_job(tmp_path, "baseline", config, 4, env={"LOCAL_WORLD_SIZE": "2"})
    assert_bitwise_equal(tmp_path, 8)
