"""Tests that gradients, metrics and data order are exact in real gloo groups of any size."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.messages import Checkpoint, Progress
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios.basic import PLAIN, TASK, expected_ledger, run, weights

pytestmark = pytest.mark.torch


def test_metrics_are_exact_with_uneven_shares(tmp_path: Path) -> None:
    """Three ranks get 14, 14 and 13 of the 41 samples."""
    config = replace(TASK, args=(*PLAIN, "--steps=5"), evaluation=EvaluationConfig(every_steps=2))
    one = run(tmp_path, "one", config, 1).reports.progress
    three = run(tmp_path, "three", config, 3).reports.progress
    assert (three.step, three.total_steps, three.epoch) == (5, 5, 1)
    assert three.metrics["accuracy"] * 41 == pytest.approx(round(three.metrics["accuracy"] * 41))
    assert three.metrics["accuracy"] == one.metrics["accuracy"]
    assert three.metrics["evalLoss"] == pytest.approx(one.metrics["evalLoss"], rel=1e-5)
    assert three.loss == pytest.approx(one.loss, rel=1e-5)


def test_each_sample_counts_once_across_kills_and_resizes(tmp_path: Path) -> None:
    """The weights count the samples. There are 3 epochs of 6 steps, and two of them are interrupted."""
    ledger = RunConfig(
        entrypoint="support.tasks.basic:build_ledger", checkpoint=CheckpointConfig(every_steps=2, asynchronous=False)
    )
    for incarnation, (world, fault_step) in enumerate([(2, 7), (3, 5)], start=1):
        folder = tmp_path / str(incarnation)
        gate = StepGate(folder, fault_step)
        config = replace(ledger, args=(f"--gate_dir={folder}", f"--trigger_steps=[{fault_step}]"))
        with Ranks(folder / "logs", config, world, job_dir=tmp_path / "job", incarnation=incarnation) as ranks:
            gate.wait_for_rank()
            ranks.kill(1)
            codes = ranks.wait_for_exit()
        assert codes[1] == -9
        assert codes[0] == 1
    last = run(tmp_path, "job", ledger, 1, incarnation=3)
    assert last.reports.restores[0].step == 10, "7 → 6 committed; 6 + 5 = 11 → 10 committed"
    torch.testing.assert_close(weights(tmp_path, "job", 18)["seen"], expected_ledger(44, 8, 18), rtol=1e-5, atol=1e-5)


def test_loader_processes_load_same_batches(tmp_path: Path) -> None:
    """The noise depends only on (seed, step, rank), whichever process loads the batch."""
    for name, loaders in (("here", 0), ("ahead", 2)):
        run(tmp_path, name, replace(TASK, args=("--steps=12", f"--loaders={loaders}")), 2)
    here, ahead = weights(tmp_path, "here", 12), weights(tmp_path, "ahead", 12)
    assert all(torch.equal(here[name], ahead[name]) for name in here)


def test_exception_blames_only_its_rank(tmp_path: Path) -> None:
    config = replace(TASK, args=("--raise_error=true", "--rank=1", "--trigger_steps=[4]"))
    with Ranks(tmp_path / "logs", config, 3, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [1, 1, 1]
        culprit = ranks.reports.failure(1)
        assert (culprit.failure_class, culprit.message, culprit.step) == (
            "CodeError",
            "ValueError: the loss failed",
            4,
        )
        assert "in raise_value_error" in culprit.traceback
        assert {ranks.reports.failure(rank).failure_class for rank in (0, 2)} == {"Network"}


def test_progress_is_reported_at_first_and_last_step(tmp_path: Path) -> None:
    reports = run(tmp_path, "job", replace(TASK, args=("--steps=25",)), 2).reports
    steps = [p.step for p in reports.of(Progress, rank=0)]
    assert (steps[0], steps[-1]) == (1, 25)
    assert not reports.of(Progress, rank=1), "only rank 0 reports progress"
    assert [c.step for c in reports.of(Checkpoint)] == [10, 20, 25]
