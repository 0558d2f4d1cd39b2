"""Tests that a task reports NaN and differing replicas, and saves neither."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import DAMAGED_STEP, HEARTBEAT_FILE, CheckpointConfig, RunConfig
from disttrain_contract.messages import Failure, Finding
from disttrain_runtime.rank.heartbeat import HeartbeatPage
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import run_job

pytestmark = pytest.mark.torch


def run_until_failure(tmp_path: Path, world: int, *args: str, every: int = 10) -> Ranks:
    checkpoint = CheckpointConfig(every_steps=every, asynchronous=False)
    run = RunConfig(entrypoint="support.tasks.faulty:build", args=args, checkpoint=checkpoint)
    with Ranks(tmp_path / "logs", run, world, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [1] * world, ranks.output(0)
        return ranks


def list_failure_classes(ranks: Ranks) -> list[str]:
    return [str(ranks.reports.failure(rank).failure_class) for rank in range(ranks.world)]


def run_with_nan(tmp_path: Path, fault: str, step: int, damaged_step: int = 0) -> tuple[Finding, list[int]]:
    """Return the finding and the saved steps."""
    args = (f"--fault={fault}", "--rank=1", f"--trigger_step={step}", "--steps=50")
    checkpoint = CheckpointConfig(every_steps=10, asynchronous=False)
    run = RunConfig(entrypoint="support.tasks.faulty:build", args=args, checkpoint=checkpoint)
    reports = run_job(tmp_path, "job", run, 3, env={DAMAGED_STEP: str(damaged_step)}).reports
    (finding,) = reports.of(Finding, 0)
    assert not finding.is_waiting and reports.progress.verified_step == finding.verified_step <= step
    return finding, [checkpoint.step for checkpoint in reports.checkpoints]


def test_nan_loss_is_reported(tmp_path: Path) -> None:
    finding, saved = run_with_nan(tmp_path, "nan", 34)
    assert "the loss of rank 1 was not finite in step 35" in finding.message and saved == [10, 20, 30]


@pytest.mark.parametrize(("is_stopped", "codes"), [(True, [143, 143]), (False, [0, 0])], ids=["stopped", "tolerated"])
def test_wait_ends_without_a_save(tmp_path: Path, is_stopped: bool, codes: list[int]) -> None:
    args = ("--fault=nan_gradient", "--trigger_step=14", "--steps=30")
    run = RunConfig(entrypoint="support.tasks.faulty:build", args=args, checkpoint=CheckpointConfig(every_steps=10))
    pages = [HeartbeatPage(), HeartbeatPage()]
    for page in pages:
        page.set_tolerated(())
    env = {rank: {HEARTBEAT_FILE: page.path} for rank, page in enumerate(pages)}
    with Ranks(tmp_path / "logs", run, 2, job_dir=tmp_path / "job", rank_env=env) as ranks:
        finding = ranks.wait_for(lambda _, body: isinstance(body, Finding) and body.is_waiting)
        ranks.kill(1, signal.SIGTERM) if is_stopped else pages[1].set_tolerated([finding.failure_class])
        assert ranks.wait_for_exit() == codes, ranks.output(0)
    assert ranks.reports.of(Finding, 0)[-1].is_waiting == is_stopped
    assert [checkpoint.step for checkpoint in ranks.reports.checkpoints] == [10]


def test_majority_identifies_diverged_replica(tmp_path: Path) -> None:
    ranks = run_until_failure(tmp_path, 3, "--fault=flip", "--rank=0", "--trigger_step=37")
    assert list_failure_classes(ranks) == ["Divergence", "Network", "Network"]
    assert "most replicas disagree with the weights of rank 0" in ranks.reports.failure(0).message
    assert all(c.step < 38 for c in ranks.reports.checkpoints), "rank 0 never saves a diverged replica"


def test_two_diverged_ranks_have_no_majority(tmp_path: Path) -> None:
    ranks = run_until_failure(tmp_path, 2, "--fault=flip", "--rank=1", "--trigger_step=37")
    assert list_failure_classes(ranks) == ["Divergence", "Divergence"]
    assert "no majority" in ranks.reports.of(Failure)[0].message


@pytest.mark.parametrize(("damaged_step", "suspects"), [(0, ()), (30, (1,))], ids=["first", "repeated"])
def test_nan_parameters_are_never_saved(tmp_path: Path, damaged_step: int, suspects: tuple[int, ...]) -> None:
    """The loss is finite, but its gradient is not."""
    finding, saved = run_with_nan(tmp_path, "nan_gradient", 29, damaged_step)
    assert (finding.failure_class, finding.ranks, saved) == ("NonFinite", suspects, [10, 20])
