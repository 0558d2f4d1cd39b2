"""Tests that a run which resumes from a checkpoint ends with the same bytes as an undisturbed run."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Checkpoint, CheckpointProblem, Failure, Restore
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests

pytestmark = pytest.mark.torch

WORLD, STEPS = 3, 24
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(f"--steps={STEPS}",),
    checkpoint=CheckpointConfig(every_steps=5, asynchronous=False),
)


def finish(tmp_path: Path, job_dir: Path, incarnation: int = 1, world: int = WORLD, config: RunConfig = TASK) -> Ranks:
    with Ranks(
        tmp_path / f"logs-{job_dir.name}-{incarnation}", config, world, job_dir=job_dir, incarnation=incarnation
    ) as ranks:
        assert ranks.wait_for_exit() == [0] * world, ranks.output(0)
        return ranks


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The digests of the final checkpoint of an undisturbed run."""
    folder = tmp_path_factory.mktemp("undisturbed")
    finish(folder, folder / "job")
    return checkpoint_digests(folder / "job", STEPS)


def interrupt(tmp_path: Path, number: int, fault_step: int, config: RunConfig = TASK) -> Ranks:
    """Signal rank 1 while it is paused in step `fault_step`, and wait for the group to end."""
    gate = StepGate(tmp_path, fault_step)
    config = replace(config, args=(*config.args, f"--gate_dir={tmp_path}", f"--trigger_steps=[{fault_step}]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(1, number)
        gate.open()
        ranks.wait_for_exit()
        return ranks


@pytest.mark.quick
def test_resume_after_kill_is_bit_identical(tmp_path: Path, undisturbed: dict[str, str]) -> None:
    interrupt(tmp_path, signal.SIGKILL, fault_step=13)
    reports = finish(tmp_path, tmp_path / "job", incarnation=2).reports
    assert reports.restores == [Restore(step=10, source="volume", digest=reports.restores[0].digest)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed


def test_sigterm_loses_no_step_and_resumes_bit_identically(tmp_path: Path, undisturbed: dict[str, str]) -> None:
    """The signaled rank exits with 143 and reports no failure. The others name it as the cause.

    Control flags are exchanged before a short step, but after it if the machine stalls for seconds.
    """
    ranks = interrupt(tmp_path, signal.SIGTERM, fault_step=13)
    assert ranks.exit_codes == [143, 143, 143]
    saved = ranks.reports.checkpoints[-1].step
    assert saved in (14, 15), "the current step completes, and possibly the next one"
    assert ranks.reports.of(Failure, rank=1) == []
    assert "rank 1 was asked to stop" in ranks.reports.failure(2).message
    assert ranks.reports.failure(0).failure_class == "Network"
    reports = finish(tmp_path, tmp_path / "job", incarnation=2).reports
    assert reports.restores[0].step == saved
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed


def test_stop_at_committed_step_does_not_save_again(tmp_path: Path) -> None:
    ranks = interrupt(tmp_path, signal.SIGTERM, fault_step=8)
    assert [c.step for c in ranks.reports.checkpoints] in ([5, 10], [5, 9])


def test_corrupt_checkpoint_falls_back_to_previous(tmp_path: Path, undisturbed: dict[str, str]) -> None:
    interrupt(tmp_path, signal.SIGKILL, fault_step=18)
    weights = tmp_path / "job" / "checkpoints" / "step-00000015" / "model.safetensors"
    data = bytearray(weights.read_bytes())
    data[len(data) // 2] ^= 0x10
    weights.write_bytes(data)
    reports = finish(tmp_path, tmp_path / "job", incarnation=2).reports
    assert reports.restores[0].step == 10
    assert reports.restores[0].skipped == ("step 15: model.safetensors does not match its digest",)
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed


def test_finished_job_only_reports_when_restarted(tmp_path: Path) -> None:
    finish(tmp_path, tmp_path / "job")
    reports = finish(tmp_path, tmp_path / "job", incarnation=2).reports
    assert (reports.restores[0].step, reports.progress.step, reports.checkpoints) == (STEPS, STEPS, [])
    assert "accuracy" in reports.progress.metrics


def test_stale_incarnation_cannot_commit(tmp_path: Path, undisturbed: dict[str, str]) -> None:
    """Incarnation 1 is paused while incarnation 2 finishes. When it wakes up, it must not change anything."""
    gate = StepGate(tmp_path, step=7)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[7]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as zombie:
        gate.wait_for_rank()
        finish(tmp_path, tmp_path / "job", incarnation=2)
        gate.open()
        assert zombie.wait_for_exit() == [1] * WORLD
        assert "was overtaken" in zombie.reports.failure(0).message
        assert zombie.reports.failure(0).failure_class == "Network"
        assert zombie.reports.failure(0).fenced_by == 2
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed


def test_asynchronous_saves_are_bit_identical(tmp_path: Path, undisturbed: dict[str, str]) -> None:
    config = replace(TASK, checkpoint=CheckpointConfig(every_steps=1, keep=2, asynchronous=True))
    reports = finish(tmp_path, tmp_path / "job", config=config).reports
    assert not reports.of(CheckpointProblem)
    steps = [c.step for c in reports.of(Checkpoint)]
    assert steps == sorted(set(steps))
    assert steps[-1] == STEPS
    assert len(list((tmp_path / "job" / "checkpoints").iterdir())) == 2
    assert checkpoint_digests(tmp_path / "job", STEPS) == undisturbed
