"""Common recipes train as a plain loop does, and their state survives restarts and failures."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime import load_extra_state
from disttrain_runtime.task.sampler import SampleOrder
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import (
    kill_and_recover,
    list_restores,
    load_checkpoint,
    run_job,
    start_paused,
    with_args,
)
from support.tasks.recipes import BATCH_SIZE, SAMPLES, STEPS, build, read_events

pytestmark = pytest.mark.torch

JOB = RunConfig(
    entrypoint="support.tasks.recipes:build",
    checkpoint=CheckpointConfig(every_steps=6, asynchronous=False),
    evaluation=EvaluationConfig(every_steps=3),
    snapshot_every_steps=2,
)
STRATEGIES = {
    "allReduce": StrategyConfig(),
    "shard": StrategyConfig(parallelism=Parallelism(shard="full")),
    "tensor": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "pipeline": StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2)),
}
ONE_WORKER = {"LOCAL_WORLD_SIZE": "2"}


def make_job(strategy: str, *, averages: bool) -> RunConfig:
    """Return the job with this strategy. Only a model that is not partitioned can have an average."""
    return with_args(replace(JOB, strategy=STRATEGIES[strategy]), f"--averages={str(averages).lower()}")


@cache
def train_reference(interval: int = 3, *, evaluates: bool = True) -> dict[str, Any]:
    """Train the recipe in a plain loop. The result of the last evaluation comes after the final checkpoint."""
    task: Any = build()
    model, average, (inputs, targets) = task.model, task.extra_state["average"], task.train_data.tensors
    optimizers = task.optimizer(model.parameters())
    schedules = [task.schedule(optimizer) for optimizer in optimizers]
    order, losses = SampleOrder(seed=0, samples=SAMPLES, batch_size=BATCH_SIZE), []
    for step in range(1, STEPS + 1):
        rows = list(order.global_batch(step - 1))
        model.zero_grad()
        losses.append(cross_entropy(model(inputs[rows]), targets[rows]))
        torch.autograd.backward(losses[-1])
        for optimizer in optimizers:
            optimizer.step()
        average.update_parameters(model)
        if step % interval == 0 and not (evaluates and step == STEPS):
            metric = cross_entropy(model(inputs), targets) if evaluates else torch.stack(losses[-interval:]).mean()
            for schedule in schedules:
                schedule.step(metric.item())
    return {
        "model": model.state_dict(),
        "average": average.state_dict(),
        "losses": [loss.item() for loss in losses],
        "schedules": [(s.last_epoch, s.get_last_lr()[0], s.best) for s in schedules],
    }


def assert_matches(folder: Path, expected: dict[str, Any], *, averages: bool = True) -> None:
    """Compare the final checkpoint with the reference. Muon computes in bf16, which amplifies rounding errors."""
    saved = load_checkpoint(folder, "job")
    torch.testing.assert_close(saved["model"], dict(expected["model"]), rtol=0, atol=1e-3)
    extra_state = load_extra_state(folder / "job" / "checkpoints" / f"step-{STEPS:08d}")
    assert extra_state["history"]["losses"].tolist() == pytest.approx(expected["losses"], rel=1e-3)
    if averages:
        torch.testing.assert_close(extra_state["average"], dict(expected["average"]), rtol=0, atol=1e-3)
    groups, schedules = saved["optimizer"]["param_groups"], saved["schedule"]["schedules"]
    for group, schedule, values in zip(groups, schedules, expected["schedules"], strict=True):
        assert (schedule["last_epoch"], group["lr"], schedule["best"]) == pytest.approx(values, rel=1e-3)


@pytest.mark.parametrize(
    ("first", "second"),
    [("allReduce", "allReduce"), ("allReduce", "shard"), ("shard", "pipeline"), ("pipeline", "tensor")],
)
def test_recipe_resumes_under_any_strategy(tmp_path: Path, first: str, second: str) -> None:
    """The checkpoint of step 6 precedes the evaluation of that step, which the schedule must see once."""
    averages = first == second == "allReduce"
    run_job(tmp_path, "job", with_args(make_job(first, averages=first == "allReduce"), "--steps=6"), 2, env=ONE_WORKER)
    with Ranks(
        tmp_path / "logs", make_job(second, averages=averages), 2, job_dir=tmp_path / "job", env=ONE_WORKER
    ) as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output(0) + ranks.output(1)
    assert_matches(tmp_path, train_reference(), averages=averages)
    for output in map(ranks.output, range(2)):
        losses = {step: metrics["loss"] for step, metrics in read_events(output, "step")}
        assert losses == pytest.approx(dict(list(enumerate(train_reference()["losses"], 1))[6:]), rel=1e-3)
        assert [step for step, _ in read_events(output, "evaluation")] == [6, 9, 12]
        assert read_events(output, "end") == read_events(output, "evaluation")[-1:]


@pytest.mark.parametrize(("strategy", "call", "step"), [("allReduce", 9, 8), ("allReduce", 7, 6), ("shard", 8, 8)])
def test_recipe_recovers_from_killed_rank(tmp_path: Path, strategy: str, call: int, step: int) -> None:
    """The evaluation of step 6 or 9 is repeated, and the schedules must see it once."""
    averages = strategy == "allReduce"
    ranks, gate = start_paused(tmp_path, make_job(strategy, averages=averages), 2, call, snapshot_steps=2)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks)[-1] == (step, "memory")
    assert_matches(tmp_path, train_reference(), averages=averages)


def test_schedule_follows_training_loss_of_each_epoch(tmp_path: Path) -> None:
    """The job restarts in the middle of the second epoch."""
    job = with_args(replace(JOB, evaluation=EvaluationConfig()), "--evaluates=false")
    run_job(tmp_path, "job", with_args(job, "--steps=6"), 2)
    run_job(tmp_path, "job", job, 2)
    assert_matches(tmp_path, train_reference(SAMPLES // BATCH_SIZE, evaluates=False))


def test_average_in_optimizer_hook_continues(tmp_path: Path) -> None:
    job = RunConfig(entrypoint="support.tasks.recipes:build_hooked_averages")
    for steps in (6, 8):
        run_job(tmp_path, "job", with_args(job, f"--steps={steps}"), 1)
    saved = load_file(tmp_path / "job" / "checkpoints" / "step-00000008" / "extra_state.safetensors")
    assert saved["closure.n_averaged"] == saved["partial.n_averaged"] == 8


@pytest.mark.parametrize("name", ["partial", "closure"])
def test_unregistered_average_is_refused(tmp_path: Path, name: str) -> None:
    job = RunConfig(
        entrypoint="support.tasks.recipes:build_hooked_averages", args=("--steps=6", f"--unregistered={name}")
    )
    with Ranks(tmp_path, job, 1) as ranks:
        assert ranks.wait_for_exit() == [ExitCode.USER_ERROR]
        assert "an AveragedModel is updated but is not in extra_state" in ranks.output()


def test_gan_is_referred_to_resumable_loops(tmp_path: Path) -> None:
    with Ranks(tmp_path, RunConfig(entrypoint="support.tasks.recipes:build_gan"), 1) as ranks:
        assert ranks.wait_for_exit() == [ExitCode.USER_ERROR]
        assert "loss must return a scalar" in ranks.output() and "--resume-loops" in ranks.output()
