"""Tests evaluation, the metrics history, best checkpoints and early stopping in real groups with failures."""

from __future__ import annotations

import json
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.messages import Restore
from support.harness.gloo_ranks import DEADLINE, Ranks, StepGate

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

WORLD, STEPS = 2, 24
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(f"--steps={STEPS}", "--norm=false"),
    checkpoint=CheckpointConfig(every_steps=5, keep=1, asynchronous=False),
    evaluation=EvaluationConfig(every_steps=4),
)


def run(folder: Path, job_dir: Path, config: RunConfig = TASK, incarnation: int = 1) -> Ranks:
    logs = folder / f"logs-{job_dir.name}-{incarnation}"
    with Ranks(logs, config, WORLD, job_dir=job_dir, incarnation=incarnation) as ranks:
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
        return ranks


def read_history(job_dir: Path) -> list[dict[str, Any]]:
    """Return the history without its timestamps."""
    records = [json.loads(line) for line in (job_dir / "metrics.jsonl").read_text().splitlines()]
    return [{k: v for k, v in line.items() if k != "time"} for line in records]


def steps_on_volume(job_dir: Path) -> list[int]:
    return sorted(int(p.name.removeprefix("step-")) for p in (job_dir / "checkpoints").iterdir())


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    folder = tmp_path_factory.mktemp("undisturbed")
    run(folder, folder / "job")
    return read_history(folder / "job")


@pytest.mark.more
def test_history_has_every_due_record(undisturbed: list[dict[str, Any]]) -> None:
    assert [line["step"] for line in undisturbed if "loss" in line] == list(range(1, STEPS + 1)), (
        "a short run: every step"
    )
    rates = [line["training"]["lr"] for line in undisturbed if "training" in line]
    assert len(rates) == STEPS and rates == sorted(rates, reverse=True) and rates[-1] == pytest.approx(0), "a cosine"
    evaluations = [line for line in undisturbed if "evaluation" in line]
    assert [line["step"] for line in evaluations] == [4, 8, 12, 16, 20, 24]
    assert set(evaluations[0]["evaluation"]) == {"evalLoss", "accuracy"}


@pytest.mark.more
@pytest.mark.parametrize("fault_step", [12, 14])
def test_history_is_unchanged_by_restart_from_checkpoint(
    tmp_path: Path, undisturbed: list[dict[str, Any]], fault_step: int
) -> None:
    """With fault_step=12, a rank dies just after an evaluation. The latest checkpoint is of step 10."""
    gate = StepGate(tmp_path, fault_step)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", f"--trigger_steps=[{fault_step}]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(1)
        gate.open()
        ranks.wait_for_exit()
    assert read_history(tmp_path / "job")[-1]["step"] == fault_step
    reports = run(tmp_path, tmp_path / "job", incarnation=2).reports
    assert reports.restores[0].step == 10
    assert read_history(tmp_path / "job") == undisturbed


def test_missing_evaluation_is_repeated_after_restart(tmp_path: Path, undisturbed: list[dict[str, Any]]) -> None:
    """The checkpoint of step 20 exists but its evaluation does not, as after a crash between the two."""
    gate = StepGate(tmp_path, 21)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[21]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(1)
        gate.open()
        ranks.wait_for_exit()
    file = tmp_path / "job" / "metrics.jsonl"
    kept = [
        line
        for line in file.read_text().splitlines(keepends=True)
        if not ('"evaluation"' in line and '"step": 20' in line)
    ]
    file.write_text("".join(kept))
    assert run(tmp_path, tmp_path / "job", incarnation=2).reports.restores[0].step == 20
    assert read_history(tmp_path / "job") == undisturbed


@pytest.mark.more
def test_new_rank_zero_continues_history(tmp_path: Path, undisturbed: list[dict[str, Any]]) -> None:
    gate = StepGate(tmp_path, 13)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[13]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", reconfigurable=True) as ranks:
        gate.wait_for_rank()
        ranks.kill(0)
        gate.open()
        ranks.reconfigure(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.of(Restore)[-1].source == "survivor"
    assert read_history(tmp_path / "job") == undisturbed


def test_best_checkpoint_is_retained(tmp_path: Path) -> None:
    """The model only gets worse, so retention keeps the first evaluation besides the latest checkpoint."""
    evaluation = EvaluationConfig(every_steps=4, metric="evalLoss")
    config = replace(
        TASK, entrypoint="support.tasks.basic:build_worsening", args=(f"--steps={STEPS}",), evaluation=evaluation
    )
    reports = run(tmp_path, tmp_path / "job", config).reports
    assert reports.progress.best is not None
    assert reports.progress.best.step == 4
    assert reports.progress.best.value == read_evaluation(tmp_path / "job", 4)["evalLoss"]
    assert steps_on_volume(tmp_path / "job") == [4, STEPS]


def read_evaluation(job_dir: Path, step: int) -> dict[str, float]:
    (records,) = (line["evaluation"] for line in read_history(job_dir) if line["step"] == step and "evaluation" in line)
    return dict(records)


def test_early_stop_succeeds_with_reason(tmp_path: Path) -> None:
    evaluation = EvaluationConfig(every_steps=4, metric="evalLoss", patience=2)
    config = replace(
        TASK, entrypoint="support.tasks.basic:build_worsening", args=(f"--steps={STEPS}",), evaluation=evaluation
    )
    reports = run(tmp_path, tmp_path / "job", config).reports
    assert (reports.progress.step, reports.progress.total_steps) == (12, 12)
    assert reports.progress.ended is not None
    assert reports.progress.ended.reason == "EarlyStop"
    assert reports.checkpoints[-1].step == 12, "the result is saved"
    again = run(tmp_path, tmp_path / "job", config, incarnation=2).reports
    assert (again.progress.step, again.checkpoints) == (12, []), "a restarted job stays finished"
    assert again.progress.ended == reports.progress.ended


def test_unknown_metric_is_refused(tmp_path: Path) -> None:
    config = replace(TASK, evaluation=EvaluationConfig(metric="bleu"))
    with Ranks(tmp_path / "logs", config, 1, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [64]
    assert "evaluation.metric is 'bleu', but the task has evalLoss, accuracy" in ranks.reports.failure(0).message


@pytest.mark.more
def test_sigterm_reports_no_early_termination(tmp_path: Path) -> None:
    gate = StepGate(tmp_path, 9)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[9]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(0, signal.SIGTERM)
        gate.open()
        ranks.wait_for_exit()
    assert ranks.reports.progress.ended is None


@pytest.mark.more
def test_checkpoint_does_not_wait_for_evaluation(tmp_path: Path) -> None:
    """An evaluation may outlast the grace period."""
    saved = tmp_path / "job" / "checkpoints" / "step-00000010"
    config = replace(
        TASK, args=(*TASK.args, f"--eval_wait_file={saved}"), evaluation=EvaluationConfig(every_steps=10),
        checkpoint=CheckpointConfig(every_steps=10, keep=3),
    )  # fmt: skip
    run(tmp_path, tmp_path / "job", config)


@pytest.mark.more
def test_sigterm_cancels_evaluation_and_saves(tmp_path: Path) -> None:
    """The evaluation may outlast the grace period, and no checkpoint was due at its step."""
    trigger = tmp_path / "begun"
    config = replace(
        TASK, args=(*TASK.args, f"--eval_wait_file={trigger}"), evaluation=EvaluationConfig(every_steps=10),
        checkpoint=CheckpointConfig(every_steps=100),
    )  # fmt: skip
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", reconfigurable=True) as ranks:
        deadline = time.monotonic() + DEADLINE
        while not trigger.with_suffix(".awaited").exists():
            assert time.monotonic() < deadline, ranks.stacks()
            time.sleep(0.01)
        for rank in range(WORLD):
            ranks.kill(rank, signal.SIGTERM)
        trigger.touch()
        assert ranks.wait_for_exit() == [143] * WORLD, ranks.output(0)
    assert steps_on_volume(tmp_path / "job") == [10]
    assert not [line for line in read_history(tmp_path / "job") if "evaluation" in line]
