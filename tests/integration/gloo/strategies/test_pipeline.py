"""Behavior specific to pipeline parallelism. test_matrix.py compares its results with a single process."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import FailureClass, Finding
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.task.loop.evaluate import evaluate
from disttrain_runtime.task.strategies.parallel.pipeline.trace import Tracer
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, checkpoint_digests
from support.scenarios.jobs import (
    JOB,
    assert_bitwise_equal,
    assert_state_close,
    kill_and_recover,
    load_state,
    run_job,
    start_paused,
    with_args,
    with_pipeline,
    with_strategy,
)
from support.scenarios.meshes import MeshCase, train_case, train_with_evaluations
from support.scenarios.strategies import JoinGroup, RankTrainer, build_deterministic_task
from support.tasks.parallel import build

pytestmark = pytest.mark.torch

TWO_STAGES = with_pipeline(JOB)


def run_failing_job(folder: Path, config: RunConfig, world: int = 2) -> Ranks:
    with Ranks(folder / "logs", config, world, job_dir=folder / "job") as ranks:
        ranks.wait_for_exit()
        return ranks


def test_zero_bubble_trains_stages_that_return_views(tmp_path: Path) -> None:
    config = replace(JOB, entrypoint="support.tasks.parallel:build_views")
    run_job(tmp_path, "baseline", config, 1)
    run_job(tmp_path, "job", with_pipeline(config, "zeroBubble"), 2)
    assert_state_close(load_state(tmp_path, "job"), load_state(tmp_path, "baseline"))


def test_zero_bubble_with_activation_checkpointing_is_bitwise_equal(tmp_path: Path) -> None:
    config = with_pipeline(with_args(JOB, "--dropout=0.2"), "zeroBubble")
    run_job(tmp_path, "baseline", config, 2)
    run_job(tmp_path, "job", with_strategy(config, activation_checkpointing=True), 2)
    assert_bitwise_equal(tmp_path)


def test_ranks_restart_from_initial_model_without_any_copy(tmp_path: Path) -> None:
    config = replace(TWO_STAGES, recovers_from_memory=False)
    run_job(tmp_path, "baseline", config, 2)
    kill_and_recover(*start_paused(tmp_path, config, 2, 3 * 4, snapshot_steps=1), 1)
    assert_bitwise_equal(tmp_path)


class SlowLayer(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        time.sleep(0.05)
        return x


def get_stage_bounds(join_group: JoinGroup) -> list[tuple[int, int]]:
    model = nn.Sequential(nn.Linear(12, 512), nn.Linear(512, 2), nn.Linear(2, 2), nn.Linear(2, 2), SlowLayer())
    trainer = RankTrainer(join_group, TWO_STAGES.strategy, replace(build_deterministic_task(), model=model)).done()
    return list(trainer.strategy.layout()["bounds"])


def test_stages_are_balanced_by_time() -> None:
    """The last layer takes nearly all of the time, although it has no parameters."""
    assert run_on_ranks(2, get_stage_bounds) == [[(0, 4), (4, 5)]] * 2


def test_trains_in_bf16(tmp_path: Path) -> None:
    reports = run_job(tmp_path, "job", with_strategy(TWO_STAGES, precision="bf16"), 2).reports
    assert reports.progress.metrics["accuracy"] > 0.8


@pytest.mark.parametrize(
    ("config", "world", "message"),
    [
        (TWO_STAGES, 3, "tensor 1 × pipeline.stages 2 = 2 does not divide the world size 3"),
        (with_pipeline(JOB, split=("9",)), 2, "split names '9', but the model's layers are: 0, 1, 2, 3, 4, 5"),
        (
            replace(TWO_STAGES, entrypoint="support.tasks.basic:build", args=("--samples=50",)),
            2,
            "batch normalization in a pipeline",
        ),
        (replace(TWO_STAGES, entrypoint="support.tasks.basic:build_ledger", args=()), 2, "the model has 0 layers"),
    ],
)
def test_unsupported_model_or_mesh_is_reported(tmp_path: Path, config: RunConfig, world: int, message: str) -> None:
    ranks = run_failing_job(tmp_path, with_strategy(config, max_grad_norm=None), world)
    assert ranks.reports.all_failed_with(message), ranks.output(0)


def test_layer_error_is_reported_unwrapped(tmp_path: Path) -> None:
    config = with_pipeline(with_args(JOB, "--failing-layer=true"), split=("4",))
    failure = run_failing_job(tmp_path, config).reports.failure(1)
    assert failure.message == "ValueError: the layer failed" and "in forward" in failure.traceback


def test_nan_is_not_saved(tmp_path: Path) -> None:
    config = replace(TWO_STAGES, checkpoint=CheckpointConfig(every_steps=1, asynchronous=False))
    (finding,) = run_job(tmp_path, "job", with_args(config, "--nan-loss=true"), 2).reports.of(Finding, 1)
    assert (finding.failure_class, finding.step) == (FailureClass.NON_FINITE, 4)
    assert checkpoint_digests(tmp_path / "job", 3), "the checkpoint of the previous step is the newest"
    assert not (tmp_path / "job" / "checkpoints" / "step-00000004").exists()


def list_inferred_batch_sizes(join_group: JoinGroup) -> list[int]:
    trainer = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4)), build())
    strategy, sizes = trainer.strategy, []
    record = Tracer._record

    def count_samples(tracer: Tracer, inputs: Any, *args: Any) -> Any:
        sizes.append(len(inputs))
        return record(tracer, inputs, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Tracer, "_record", count_samples)
        model = strategy.evaluation_model()
        evaluate(trainer.task, model, trainer.group, strategy.dp_info, lambda _: None, strategy.microbatches)
    return sizes


def test_evaluation_infers_shapes_once_per_input_shape() -> None:
    """The 41 evaluation samples make ten batches of 4 and one batch of 1."""
    assert run_on_ranks(2, list_inferred_batch_sizes) == [[4, 1], [4, 1]]


@pytest.mark.parametrize(
    "synchronization",
    [
        Synchronization(method="parameterServer", max_staleness=1),
        Synchronization(method="diLoCo", every_steps=6, fragments=2),
    ],
    ids=lambda synchronization: synchronization.method,
)
def test_evaluation_of_sharded_stage_does_not_affect_training(synchronization: Synchronization) -> None:
    """Evaluation leaves FSDP's parameters gathered, and a synchronizer must not mistake them for its shard."""
    parallelism = Parallelism(stages=2, microbatches=2, split=("2",), shard="hybrid")
    config = StrategyConfig(parallelism=parallelism, synchronization=synchronization)
    case = MeshCase(4, config, 33, 16, per_worker=2, use_sgd=True, steps=5)
    assert run_on_ranks(4, train_with_evaluations, case)[0] == run_on_ranks(4, train_case, case)[0]
