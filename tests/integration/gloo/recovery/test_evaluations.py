"""Tests evaluation, the job's history, best checkpoints and early stopping in real groups with failures."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.history import CurveBuilder, Point
from disttrain_contract.messages import BestMetric, LoggedMetrics, Restore
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.agent.reporting.history import build_history_record
from support.harness.gloo_ranks import DEADLINE, RankMessages, Ranks, StepGate
from support.scenarios.jobs import kill_and_recover, start_paused

pytestmark = pytest.mark.torch

WORLD, STEPS = 2, 24
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(f"--steps={STEPS}", "--norm=false"),
    checkpoint=CheckpointConfig(every_steps=5, keep=1, asynchronous=False),
    evaluation=EvaluationConfig(every_steps=4),
)
WORSENING = replace(TASK, entrypoint="support.tasks.basic:build_worsening", args=(f"--steps={STEPS}",))


def run(folder: Path, job_dir: Path, config: RunConfig = TASK, incarnation: int = 1) -> Ranks:
    logs = folder / f"logs-{job_dir.name}-{incarnation}"
    with Ranks(logs, config, WORLD, job_dir=job_dir, incarnation=incarnation) as ranks:
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
        return ranks


def build_history(*incarnations: RankMessages) -> dict[str, list[Point]]:
    """Return the logged metrics in the history that the agent would write for these messages."""
    builder = CurveBuilder()
    for number, reports in enumerate(incarnations):
        builder.add(filter(None, (build_history_record(body, "uid", number, 0) for _, _, body in reports.messages)))
    (curves,) = builder.get_curves()
    return curves.logged


def list_evaluations(reports: RankMessages) -> dict[int, Mapping[str, float]]:
    return {body.step: body.values for body in reports.of(LoggedMetrics) if body.is_evaluation}


def run_until_failure(folder: Path, config: RunConfig, step: int) -> RankMessages:
    """Kill rank 1 in a step."""
    gate = StepGate(folder, step)
    config = replace(config, args=(*config.args, f"--gate_dir={folder}", f"--trigger_steps=[{step}]"))
    with Ranks(folder / "logs", config, WORLD, job_dir=folder / "job") as ranks:
        with gate:
            ranks.kill(1)
        ranks.wait_for_exit()
    return ranks.reports


def wait_for_evaluation(ranks: Ranks, trigger: Path) -> None:
    deadline = time.monotonic() + DEADLINE
    while not trigger.with_suffix(".awaited").exists():
        assert time.monotonic() < deadline, ranks.stacks()
        time.sleep(0.01)


def steps_on_volume(job_dir: Path) -> list[int]:
    return sorted(int(p.name.removeprefix("step-")) for p in (job_dir / "checkpoints").iterdir())


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[Point]]:
    folder = tmp_path_factory.mktemp("undisturbed")
    return build_history(run(folder, folder / "job").reports)


def test_history_has_every_due_record(undisturbed: dict[str, list[Point]]) -> None:
    assert set(undisturbed) == {"loss", "lr", "evalLoss", "accuracy"}
    assert [step for step, _ in undisturbed["loss"]] == list(range(1, STEPS + 1)), "a short run: every step"
    rates = [rate for _, rate in undisturbed["lr"]]
    assert len(rates) == STEPS and rates == sorted(rates, reverse=True) and rates[-1] == pytest.approx(0), "a cosine"
    for name in ("evalLoss", "accuracy"):
        assert [step for step, _ in undisturbed[name]] == [4, 8, 12, 16, 20, 24]


def test_missing_evaluation_is_repeated_after_restart(tmp_path: Path, undisturbed: dict[str, list[Point]]) -> None:
    """The checkpoint of step 20 exists but its evaluation does not, as after a crash between the two."""
    first = run_until_failure(tmp_path, TASK, 21)
    evaluation = [body for body in first.of(LoggedMetrics) if body.is_evaluation and body.step == 20]
    first.messages = [message for message in first.messages if message[2] not in evaluation]
    second = run(tmp_path, tmp_path / "job", incarnation=2).reports
    assert second.restores[0].step == 20
    assert build_history(first, second) == undisturbed


@pytest.mark.parametrize("step", [11, 12])
def test_history_has_repeated_steps_once(tmp_path: Path, undisturbed: dict[str, list[Point]], step: int) -> None:
    """Rank 0 is lost after step 14, and the evaluation of step 12 is repeated."""
    ranks, gate = start_paused(tmp_path, TASK, WORLD, 14, rank=0, snapshot_steps=step)
    kill_and_recover(ranks, gate, 0)
    assert ranks.reports.restores[-1] == Restore(step=step, source="memory")
    assert build_history(ranks.reports) == undisturbed


def test_kill_in_final_evaluation_loses_no_step_without_volume(
    tmp_path: Path, undisturbed: dict[str, list[Point]]
) -> None:
    trigger = tmp_path / "begun"
    config = RunConfig(entrypoint=TASK.entrypoint, args=(*TASK.args, f"--eval_wait_file={trigger}"))
    with Ranks(tmp_path / "logs", config, WORLD, supervised=True, snapshot_steps=1) as ranks:
        wait_for_evaluation(ranks, trigger)
        ranks.kill(0)
        trigger.touch()
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=STEPS, source="memory")
    assert build_history(ranks.reports)["evalLoss"] == undisturbed["evalLoss"][-1:]


def test_best_checkpoint_is_retained(tmp_path: Path) -> None:
    """The model only gets worse, so retention keeps the first evaluation besides the latest checkpoint."""
    evaluation = EvaluationConfig(every_steps=4, metric="evalLoss")
    config = replace(WORSENING, evaluation=evaluation)
    reports = run(tmp_path, tmp_path / "job", config).reports
    assert reports.progress.best is not None
    assert reports.progress.best.step == 4
    assert reports.progress.best.value == list_evaluations(reports)[4]["evalLoss"]
    assert steps_on_volume(tmp_path / "job") == [4, STEPS]


def test_final_evaluation_counts_after_job_is_extended(tmp_path: Path) -> None:
    """No checkpoint holds the result of the final evaluation."""
    config = replace(WORSENING, args=("--steps=3",), evaluation=EvaluationConfig(metric="evalLoss"))
    best = run(tmp_path, tmp_path / "job", config).reports.progress.best
    longer = replace(config, args=("--steps=12",), checkpoint=replace(config.checkpoint, resume="Always"))
    assert run(tmp_path, tmp_path / "job", longer, incarnation=2).reports.progress.best == best
    assert steps_on_volume(tmp_path / "job") == [3, 12]


@pytest.mark.parametrize(("shard", "source"), [("none", "volume"), ("full", "memory")])
def test_early_stop_is_unchanged_by_recovery(tmp_path: Path, shard: str, source: str) -> None:
    """No later evaluation gains `min_delta`. The third is that of step 12, and rank 0 is lost before the fourth."""
    config = replace(
        TASK,
        evaluation=EvaluationConfig(every_steps=4, metric="evalLoss", mode="max", patience=3, min_delta=100),
        strategy=StrategyConfig(parallelism=Parallelism(shard=shard)),
        snapshot_every_steps=11,
    )
    if source == "volume":
        first = run_until_failure(tmp_path, config, 14)
        reports = run(tmp_path, tmp_path / "job", config, incarnation=2).reports
    else:
        gate = StepGate(tmp_path, 14)
        config = replace(config, args=(*config.args, f"--gate_dir={tmp_path}", "--trigger_steps=[14]"))
        with Ranks(
            tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=11
        ) as ranks:
            with gate:
                ranks.kill(0)
            ranks.restart(incarnation=2)
            assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
        first = reports = ranks.reports
    assert reports.restores[-1].source == source
    assert reports.progress.ended is not None and reports.progress.step == 16
    assert reports.progress.best == BestMetric(metric="evalLoss", value=list_evaluations(first)[4]["evalLoss"], step=4)
    assert steps_on_volume(tmp_path / "job") == [4, 16]


def test_early_stop_succeeds_with_reason(tmp_path: Path) -> None:
    evaluation = EvaluationConfig(every_steps=4, metric="evalLoss", patience=2)
    config = replace(WORSENING, evaluation=evaluation)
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


def test_sigterm_reports_no_early_termination(tmp_path: Path) -> None:
    gate = StepGate(tmp_path, 9)
    config = replace(TASK, args=(*TASK.args, f"--gate_dir={tmp_path}", "--trigger_steps=[9]"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(0, signal.SIGTERM)
        gate.open()
        ranks.wait_for_exit()
    assert ranks.reports.progress.ended is None


def test_checkpoint_does_not_wait_for_evaluation(tmp_path: Path) -> None:
    """An evaluation may outlast the grace period."""
    saved = tmp_path / "job" / "checkpoints" / "step-00000010"
    config = replace(
        TASK, args=(*TASK.args, f"--eval_wait_file={saved}"), evaluation=EvaluationConfig(every_steps=10),
        checkpoint=CheckpointConfig(every_steps=10, keep=3),
    )  # fmt: skip
    run(tmp_path, tmp_path / "job", config)


@pytest.mark.parametrize("world", [1, WORLD])
def test_sigterm_cancels_evaluation_and_saves(tmp_path: Path, world: int) -> None:
    """The evaluation may outlast the grace period, and no checkpoint was due at its step."""
    trigger = tmp_path / "begun"
    config = replace(
        TASK, args=(*TASK.args, f"--eval_wait_file={trigger}"), evaluation=EvaluationConfig(every_steps=10),
        checkpoint=CheckpointConfig(every_steps=100),
    )  # fmt: skip
    with Ranks(tmp_path / "logs", config, world, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        wait_for_evaluation(ranks, trigger)
        for rank in range(world):
            ranks.kill(rank, signal.SIGTERM)
        trigger.touch()
        assert ranks.wait_for_exit() == [143] * world, ranks.output(0)
    assert steps_on_volume(tmp_path / "job") == [10]
    assert not list_evaluations(ranks.reports)


def test_on_end_may_change_one_replica(tmp_path: Path) -> None:
    config = RunConfig(entrypoint="support.tasks.basic:build_with_final_change", args=("--ranks=[0]",))
    ranks = run(tmp_path, tmp_path / "job", config)
    assert "final weight 4.00" in ranks.output(0) and "final weight 2.00" in ranks.output(1)


def test_change_in_on_end_is_not_recovered_as_the_result(tmp_path: Path) -> None:
    trigger = tmp_path / "begun"
    args = ("--ranks=[0,1]", f"--wait_file={trigger}")
    config = RunConfig(entrypoint="support.tasks.basic:build_with_final_change", args=args)
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        wait_for_evaluation(ranks, trigger)
        while "final weight" not in ranks.output(0):
            time.sleep(0.01)
        ranks.kill(1)
        trigger.touch()
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1].source == "memory"
    assert re.findall(r"final weight (\S+)", ranks.output(0)) == ["4.00", "4.00"]
