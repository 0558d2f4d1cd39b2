"""DP-FedAvg (privacy.unit worker): the trained weights, the contents of checkpoints, and the privacy ledger."""

from __future__ import annotations

import math
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from safetensors.torch import load_file
from torch import Tensor

from disttrain_contract.checkpoint_files import RECORD_PREFIX
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Failure, Progress
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies.privacy.accountant import Span
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key
from disttrain_runtime.task.strategies.privacy.noise import add_noise
from disttrain_runtime.task.strategies.privacy.sampling import select_from_partition
from support.scenarios.jobs import assert_bitwise_equal, load_checkpoint, with_args, with_strategy
from support.scenarios.privacy import (
    REPLICA_PLANS,
    SECRET,
    assert_recovery_is_exact,
    compute_opacus_epsilon,
    load_model,
    read_spans,
    run_private_job,
    run_through_gate,
    start_private_job,
    with_gate,
)
from support.tasks.local_sgd import build

pytestmark = pytest.mark.torch

WORLD, STEPS = 3, 22
SYNC_STEPS = [4, 8, 12, 16, 20, 22]
PRIVACY = Privacy(unit="worker", noise_multiplier=0.8, max_grad_norm=0.3, delta=1e-3)
compute_epsilon = partial(compute_opacus_epsilon, PRIVACY, 1.0)


def make_job(method: str = "diLoCo", *args: str, save_every: int = 100) -> RunConfig:
    return RunConfig(
        entrypoint="support.tasks.local_sgd:build",
        args=(f"--steps={STEPS}", *args),
        checkpoint=CheckpointConfig(every_steps=save_every, asynchronous=False),
        strategy=StrategyConfig(synchronization=Synchronization(method=method, every_steps=4), privacy=PRIVACY),
    )


def train_reference(span: Span, outer_rate: float, outer_momentum: float) -> dict[str, Tensor]:
    """Train in one process by the formula of DP-FedAvg, with a new optimizer for each worker and round."""
    reseed(0, RngStream.BUILD, 0, 0)
    task, world = build(steps=STEPS), span.world_size
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    parameters = list(task.model.parameters())
    global_params = [parameter.detach().clone() for parameter in parameters]
    velocities = [torch.zeros_like(value) for value in global_params]
    std = PRIVACY.noise_multiplier * PRIVACY.max_grad_norm / math.sqrt(world)
    for release, (first, end) in enumerate(zip([0, *SYNC_STEPS], SYNC_STEPS, strict=False)):
        totals = [torch.zeros_like(value) for value in global_params]
        for rank in range(world):
            for parameter, value in zip(parameters, global_params, strict=True):
                parameter.data.copy_(value)
            optimizer = task.optimizer(parameters)
            for step in range(first, end):
                optimizer.param_groups[0]["lr"] = 0.01 * (1 + math.cos(math.pi * step / STEPS)) / 2
                indices = select_from_partition(order, step, rank, world, world).indices
                inputs, targets = zip(*(task.train_data[i] for i in indices), strict=True)
                optimizer.zero_grad()
                torch.autograd.backward(task.loss(task.model(torch.stack(inputs)), torch.stack(targets)))
                optimizer.step()
            deltas = [value - parameter.detach() for value, parameter in zip(global_params, parameters, strict=True)]
            norm = float(torch.stack([delta.square().sum() for delta in deltas]).sum().sqrt())
            clipped = [delta * min(1.0, PRIVACY.max_grad_norm / norm) for delta in deltas]
            noisy = add_noise(clipped, std, derive_noise_key(SECRET, span, release, rank))
            for total, delta in zip(totals, noisy, strict=True):
                total += delta
        for value, velocity, total in zip(global_params, velocities, totals, strict=True):
            velocity.mul_(outer_momentum).add_(total / world)
            value.sub_(outer_rate * (total / world + outer_momentum * velocity))
    return dict(zip(dict(task.model.named_parameters()), global_params, strict=True))


@pytest.fixture(scope="module")
def finished_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("finished")
    run_private_job(folder, make_job(), WORLD)
    return folder


@pytest.mark.parametrize(
    ("world", "method", "outer_rate", "outer_momentum", "accumulate"),
    [(2, "modelAveraging", 1.0, 0.0, 1), (4, "diLoCo", 0.7, 0.9, 3)],
)
def test_matches_reference(
    tmp_path: Path, world: int, method: str, outer_rate: float, outer_momentum: float, accumulate: int
) -> None:
    """The task uses AdamW and has 50 samples, which four workers cannot divide evenly."""
    reports = run_private_job(tmp_path, with_strategy(make_job(method), accumulate=accumulate), world).reports
    progress = reports.progress
    (span,) = read_spans(tmp_path)
    assert (span.unit, span.world_size, span.sample_rate, span.first, span.end) == ("worker", world, 1.0, 0, 6)
    expected = train_reference(span, outer_rate, outer_momentum)
    torch.testing.assert_close(load_model(tmp_path, STEPS), expected, rtol=1e-4, atol=2e-5)
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(len(SYNC_STEPS)), rel=1e-9)
    assert progress.loss is None
    assert reports.training_metrics and not any("loss" in values for values in reports.training_metrics.values())


def test_ranks_of_worker_are_one_unit(tmp_path: Path) -> None:
    run_private_job(tmp_path, make_job("modelAveraging"), 4, env={"LOCAL_WORLD_SIZE": "2"})
    (span,) = read_spans(tmp_path)
    assert (span.unit, span.world_size) == ("worker", 2)
    torch.testing.assert_close(load_model(tmp_path, STEPS), train_reference(span, 1.0, 0.0), rtol=1e-4, atol=2e-5)


@pytest.mark.parametrize(("plan", "method"), [("tensor", "diLoCo"), ("pipeline", "modelAveraging")])
def test_sharded_workers_match_unsharded_workers(tmp_path: Path, plan: str, method: str) -> None:
    """A worker's delta is clipped by its norm over all shards. The noise is too small to matter."""
    config = with_strategy(make_job(method, "--optimizer=sgd"), privacy=replace(PRIVACY, noise_multiplier=1e-6))
    run_private_job(tmp_path, config, 2, "unsharded")
    progress = run_private_job(tmp_path, with_strategy(config, parallelism=REPLICA_PLANS[plan]), 4).reports.progress
    (span,) = read_spans(tmp_path)
    assert (span.unit, span.world_size, span.first, span.end) == ("worker", 2, 0, len(SYNC_STEPS))
    expected = load_model(tmp_path, STEPS, "unsharded")
    torch.testing.assert_close(load_model(tmp_path, STEPS), expected, rtol=1e-4, atol=1e-5)
    assert progress.loss is None


@pytest.mark.parametrize("plan", REPLICA_PLANS)
def test_every_shard_gets_independent_noise(tmp_path: Path, plan: str) -> None:
    """Deltas are clipped to almost zero, so a round changes the weights only by the noise."""
    strategy = StrategyConfig(
        parallelism=REPLICA_PLANS[plan],
        synchronization=Synchronization(method="modelAveraging", every_steps=1),
        privacy=replace(PRIVACY, max_grad_norm=1e-6, noise_multiplier=1e5),
    )
    config = replace(make_job(save_every=1), entrypoint="support.tasks.parallel:build", strategy=strategy)
    run_private_job(tmp_path, replace(config, args=("--steps=2", "--sgd=0.5", "--planned=true")), 4)
    before, after = load_model(tmp_path, 1), load_model(tmp_path, 2)
    noise = torch.cat([(after[name] - value).flatten() for name, value in before.items()])
    assert len(noise.unique()) > 0.99 * len(noise), "only rounding makes two values equal"
    assert float(noise.std()) == pytest.approx(0.1 / 2, rel=0.1), "σC / workers"
    assert abs(float(noise.mean())) < 4 * 0.1 / 2 / math.sqrt(len(noise))


def test_checkpoint_holds_only_noisy_state(finished_folder: Path) -> None:
    """AdamW's moments are computed from raw gradients, so they must not be saved."""
    path = finished_folder / "job" / "checkpoints" / f"step-{STEPS:08d}"
    assert {file.stem for file in path.glob("*.safetensors") if load_file(file)} == {"model", "outer"}
    text = "".join(file.read_text() for file in path.glob("*.json"))
    assert "exp_avg" not in text
    assert "rank_" not in text.replace(f"{RECORD_PREFIX}rank_", "")


def test_sharded_checkpoint_holds_only_noisy_state(tmp_path: Path) -> None:
    run_private_job(tmp_path, with_strategy(make_job(), parallelism=REPLICA_PLANS["tensor"]), 4)
    _, tensors = flatten_state(load_checkpoint(tmp_path, "job", STEPS))
    assert {key for key, named in tensors.items() if named} == {"model", "outer"}


@pytest.mark.parametrize(
    ("method", "parallelism", "world", "victim"),
    [
        ("diLoCo", Parallelism(), WORLD, 1),
        ("modelAveraging", REPLICA_PLANS["hybrid"], 4, 2),
    ],
    ids=["diLoCo", "hybrid"],
)
def test_repeated_round_is_the_same_release(
    tmp_path: Path, method: str, parallelism: Parallelism, world: int, victim: int
) -> None:
    config, epsilon = with_strategy(make_job(method), parallelism=parallelism), compute_epsilon(len(SYNC_STEPS))
    assert_recovery_is_exact(
        tmp_path,
        config,
        world,
        victim=victim,
        fault_step=13,
        back_to=12,
        steps=STEPS,
        epsilon=epsilon,
        snapshot_steps=1,
    )


def test_restore_is_exact_and_epsilon_never_falls(tmp_path: Path) -> None:
    """The job saves after step 8 and is killed after the release at step 12, which then counts exactly once."""
    config, gate = with_gate(make_job(save_every=8), tmp_path, 15)
    run_through_gate(tmp_path, config, WORLD, gate, "baseline", kill=False)
    run_through_gate(tmp_path, config, WORLD, gate, kill=True)
    assert [span.end for span in read_spans(tmp_path)] == [3]
    reports = run_private_job(tmp_path, config, WORLD, incarnation=2).reports
    assert reports.restores[0].step == 8
    first = reports.of(Progress)[0]
    assert first.step == 12
    assert first.metrics["epsilon"] == pytest.approx(compute_epsilon(3), rel=1e-9)
    assert reports.progress.metrics["epsilon"] == pytest.approx(compute_epsilon(len(SYNC_STEPS)), rel=1e-9)
    assert_bitwise_equal(tmp_path, STEPS)
    assert read_spans(tmp_path) == read_spans(tmp_path, "baseline")


def test_training_ends_at_target_epsilon(tmp_path: Path) -> None:
    config = with_strategy(make_job(), privacy=replace(PRIVACY, target_epsilon=compute_epsilon(3) * 1.0001))
    progress = run_private_job(tmp_path, config, WORLD).reports.progress
    assert progress.step == progress.total_steps == 12
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(3), rel=1e-9)
    assert progress.ended is not None
    assert progress.ended.reason == "TargetEpsilonReached"
    rerun = run_private_job(tmp_path, config, WORLD, incarnation=2).reports
    assert (rerun.restores[0].step, rerun.progress.step, rerun.checkpoints) == (12, 12, [])


def test_changed_number_of_workers_is_rejected(tmp_path: Path, finished_folder: Path) -> None:
    shutil.copytree(finished_folder / "job", tmp_path / "job")
    with start_private_job(tmp_path, with_args(make_job(), "--steps=30"), 2, incarnation=2) as ranks:
        assert set(ranks.wait_for_exit()) == {64}
    assert ranks.reports.all_failed_with("number of workers is 2, but this job's privacy ledger was written with 3")


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (make_job("diLoCo", "--norm=true"), "the buffer '1.running_mean' changes in training"),
        (make_job("diLoCo", "--batch-size=1"), "Both must be at least 2"),
        (make_job("gossip"), "privacy.unit worker cannot be combined with gossip"),
    ],
)
def test_unsupported_job_is_rejected(tmp_path: Path, config: RunConfig, message: str) -> None:
    with start_private_job(tmp_path, config, 2) as ranks:
        assert 64 in ranks.wait_for_exit()
    assert any(message in failure.message for failure in ranks.reports.of(Failure)), ranks.output(0)
