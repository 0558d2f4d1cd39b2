"""Tests that a group recovers from a snapshot and ends with the bits of an undisturbed run."""

from __future__ import annotations

import re
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.numpy import load_file

from dev.overlays import ensure_overlay
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure, RecoveryReport, Restore
from disttrain_contract.strategy import StrategyConfig
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.basic import expected_ledger
from support.scenarios.jobs import list_restores, run_job, stop_ranks, with_gates
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed

pytestmark = pytest.mark.torch

PLAIN = ("--norm=false",)
"""Disables BatchNorm, whose statistics differ between ranks and depend on their number."""


def start_paused(
    folder: Path, pause_step: int, rank: int = 1, config: RunConfig = TASK, *, snapshot_steps: int
) -> tuple[Ranks, StepGate]:
    """Start a group and pause `rank` in step `pause_step`, where the others then wait for it.

    The step should be late enough that the next processes, which count their own steps, do not reach the gate again.
    """
    gate = StepGate(folder, pause_step)
    config = replace(
        config, args=(*config.args, f"--gate_dir={folder}", f"--trigger_steps=[{pause_step}]", f"--rank={rank}")
    )
    ranks = Ranks(
        folder / "logs", config, WORLD, job_dir=folder / "job", supervised=True, snapshot_steps=snapshot_steps
    )
    gate.wait_for_rank()
    return ranks, gate


def lose_rank_1(ranks: Ranks) -> None:
    """Kill and replace rank 1, and train to the end."""
    with ranks:
        ranks.kill(1)
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)


@pytest.mark.parametrize(
    ("victim", "every", "step", "extra"),
    [pytest.param(0, 5, 10, (), marks=pytest.mark.quick), (1, 1, 13, ("--width=20000",))],
)
def test_killed_rank_changes_no_bit(tmp_path: Path, victim: int, every: int, step: int, extra: tuple[str, ...]) -> None:
    """This includes rank 0, which hosts the store, reports progress and saves checkpoints, and large buffers."""
    config = replace(TASK, args=(*TASK.args, *extra))
    ranks, gate = start_paused(tmp_path, pause_step=13, rank=victim, config=config, snapshot_steps=every)
    with ranks:
        ranks.kill(victim)
        gate.remove()
        ranks.wait_for_failure(*({0, 1, 2} - {victim}))
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert {(body.failure_class, body.step) for body in ranks.reports.of(Failure)} == {(FailureClass.NETWORK, 13)}
    assert ranks.reports.restores[-1] == Restore(step=step, source="memory")
    assert not ranks.reports.of(RecoveryReport)[-1].not_restored
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


def test_default_interval_changes_no_bit(tmp_path: Path) -> None:
    gate, config = StepGate(tmp_path, 13), with_gates(TASK, tmp_path, [13], rank=1)
    ranks = Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=None)
    gate.wait_for_rank()
    gate.remove()
    lose_rank_1(ranks)
    step, source = list_restores(ranks)[-1]
    assert 1 <= step <= 13 and source == "memory"
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path)


def test_resized_cache_buffer_changes_no_bit(tmp_path: Path) -> None:
    """The previous step was the last of its epoch and had a smaller batch, so the cached mask has another size."""
    config = replace(TASK, args=(*TASK.args, "--cached=true"))
    ranks, _ = start_paused(tmp_path, pause_step=16, config=config, snapshot_steps=1)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=16, source="memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


def test_kill_between_microbatches_changes_no_bit(tmp_path: Path) -> None:
    """The gate counts calls of the loss, of which each step has two."""
    config = replace(TASK, strategy=StrategyConfig(accumulate=2))
    ranks, _ = start_paused(tmp_path, pause_step=2 * 13 + 1, config=config, snapshot_steps=1)
    lose_rank_1(ranks)
    assert ranks.reports.restores[-1] == Restore(step=13, source="memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


def test_quantized_moments_survive_kill_and_checkpoint(tmp_path: Path) -> None:
    """With float32 in place of torchao's 8-bit moments, the weights would differ from the next step on."""
    config = RunConfig(
        entrypoint="support.tasks.quantized:build",
        args=(f"--overlay={ensure_overlay('optimizers')}",),
        checkpoint=CheckpointConfig(every_steps=10, asynchronous=False),
    )
    expected = run_undisturbed(tmp_path, config)
    ranks, _ = start_paused(tmp_path, pause_step=13, config=config, snapshot_steps=1)
    lose_rank_1(ranks)
    assert checkpoint_digests(tmp_path / "job", STEPS) == expected
    shutil.rmtree(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}")
    again = run_job(tmp_path, "job", config, WORLD, incarnation=3)
    assert checkpoint_digests(tmp_path / "job", STEPS) == expected
    assert list_restores(ranks) + list_restores(again) == [(0, "none"), (13, "memory"), (20, "volume")]
    for each in (ranks, again):
        report = each.reports.of(RecoveryReport)[-1]
        assert "optimizer state" in report.checked and not report.not_restored
        assert set(re.findall(r"moments: (\w+)", each.output(1))) == {"OptimState8bit"}


def test_three_deaths_in_a_row(tmp_path: Path) -> None:
    """One rank dies during the rendezvous, so the third incarnation replaces the second."""
    early, dying = StepGate(tmp_path, 3), StepGate(tmp_path, 14)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[3,14]", "--rank=1"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        with early:
            pass
        dying.wait_for_rank()
        ranks.kill(1)
        ranks.restart(incarnation=2)
        ranks.kill(1)
        ranks.restart(incarnation=3)
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body.source == "memory")
        with early:
            ranks.kill(2)
        early.remove()
        ranks.restart(incarnation=4)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert list_restores(ranks)[1:] == [(14, "memory"), (17, "memory")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path)


def test_all_but_one_die(tmp_path: Path) -> None:
    ranks, _ = start_paused(tmp_path, pause_step=16, snapshot_steps=1)
    with ranks:
        for rank in (1, 2):
            ranks.kill(rank)
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD
    assert list_restores(ranks)[-1] == (16, "memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path)


def test_sigterm_after_recovery_saves_checkpoint(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, pause_step=9, snapshot_steps=1)
    with ranks:
        ranks.kill(1)
        gate.open()
        ranks.restart(incarnation=2)
        with gate:
            for rank in range(WORLD):
                ranks.kill(rank, signal.SIGTERM)
        assert ranks.wait_for_exit() == [143] * WORLD, ranks.output(0)
    assert ranks.reports.checkpoints[-1].step in (19, 20)


def test_peer_death_after_sigterm_keeps_snapshot(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, pause_step=11, snapshot_steps=1)
    with ranks:
        for rank in (0, 2):
            ranks.kill(rank, signal.SIGTERM)
        ranks.kill(1)
        assert ranks.wait_for_exit()[::2] == [143, 143], ranks.output(0)
        gate.remove()
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert list_restores(ranks)[-1] == (11, "memory")


def test_shrinking_and_growing_uses_each_sample_once(tmp_path: Path) -> None:
    """Rank 2 is not replaced for a while, so two ranks share the same global batches."""
    config = replace(
        TASK, entrypoint="support.tasks.basic:build_ledger", args=(f"--gate_dir={tmp_path}", "--trigger_steps=[7]")
    )
    gate = StepGate(tmp_path, 7)
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        with gate:
            ranks.kill(2)
        ranks.restart(incarnation=2, world=2)
        gate.wait_for_rank()
        step = stop_ranks(ranks, gate)
        ranks.restart(incarnation=3, world=3)
        assert ranks.wait_for_exit() == [0] * 3, ranks.output(0)
    assert list_restores(ranks)[1:] == [(7, "memory"), (step, "memory")] and step > 14
    seen = load_file(tmp_path / "job" / "checkpoints" / "step-00000018" / "model.safetensors")["seen"]
    assert abs(seen - expected_ledger(44, 8, 18).numpy()).max() < 1e-5


def test_group_shrinks_to_one_rank_from_memory(tmp_path: Path) -> None:
    config = with_gates(TASK, tmp_path, [7], rank=1)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        with StepGate(tmp_path, 7):
            ranks.kill(1)
        ranks.restart(incarnation=2, world=1)
        assert ranks.wait_for_exit()[0] == 0, ranks.output(0)
    assert list_restores(ranks)[1:] == [(7, "memory")]


def test_single_rank_grows_without_volume(tmp_path: Path) -> None:
    """Without noise and dropout, the result does not depend on the number of ranks."""
    config = RunConfig(entrypoint=TASK.entrypoint, args=(*TASK.args, *PLAIN, "--noise=0", "--dropout=0"), elastic=True)
    gate = StepGate(tmp_path, 13)
    with Ranks(
        tmp_path / "logs", with_gates(config, tmp_path, [13], rank=0), 1, supervised=True, snapshot_steps=1
    ) as ranks:
        gate.wait_for_rank()
        step = stop_ranks(ranks, gate)
        ranks.restart(incarnation=2, world=2)
        assert ranks.wait_for_exit() == [0, 0], ranks.output(0)
    assert list_restores(ranks)[-1] == (step, "memory") and step > 13
    expected = run_job(tmp_path, "undisturbed", config, 1).reports.progress.metrics["evalLoss"]
    assert ranks.reports.progress.metrics["evalLoss"] == pytest.approx(expected, rel=1e-4)
