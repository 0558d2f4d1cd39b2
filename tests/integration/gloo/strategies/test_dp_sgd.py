"""DP-SGD under every synchronizer that supports it: the trained weights and the privacy ledger."""

from __future__ import annotations

import copy
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from torch import Tensor, nn

from disttrain_contract.env import CheckpointConfig, EvaluationConfig, RunConfig
from disttrain_contract.messages import Progress
from disttrain_contract.strategy import Privacy, StrategyConfig, Synchronization
from disttrain_runtime.task import Task
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.privacy.accountant import Span
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key
from disttrain_runtime.task.strategies.privacy.noise import add_noise
from disttrain_runtime.task.strategies.privacy.sampling import sample_poisson
from support.harness.gloo_ranks import Ranks, checkpoint_digests
from support.scenarios.jobs import (
    assert_bitwise_equal,
    assert_succeeds,
    kill_ranks,
    list_restores,
    run_job,
    with_args,
    with_strategy,
)
from support.scenarios.privacy import (
    NONCE,
    SECRET,
    assert_recovery_is_exact,
    compute_opacus_epsilon,
    delete_checkpoints,
    load_model,
    read_spans,
    run_private_job,
    run_through_gate,
    start_private_job,
    with_gate,
)
from support.scenarios.reference import sum_clipped_gradients
from support.tasks import basic, parallel, private

pytestmark = pytest.mark.torch

STEPS, SAMPLES, BATCH_SIZE, SYNC_INTERVAL = 12, 60, 10, 5
PRIVACY = Privacy(noise_multiplier=1.1, max_grad_norm=0.5, delta=1e-3)
AVERAGING = Synchronization(method="modelAveraging", every_steps=SYNC_INTERVAL)

SIZES: dict[str, Any] = {"steps": STEPS, "samples": SAMPLES, "batch_size": BATCH_SIZE}
SIZE_ARGS = (f"--steps={STEPS}", f"--samples={SAMPLES}", f"--batch-size={BATCH_SIZE}")
JOB = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(*SIZE_ARGS, "--noise=0", "--dropout=0", "--norm=false"),
    strategy=StrategyConfig(privacy=PRIVACY),
    checkpoint=CheckpointConfig(every_steps=5, asynchronous=False),
)
build_basic_task = partial(basic.build, **SIZES, noise=0, dropout=0, norm=False)
compute_epsilon = partial(compute_opacus_epsilon, PRIVACY, BATCH_SIZE / SAMPLES)
build_sgd_task = partial(parallel.build, **SIZES, sgd=0.5)


def train_reference(
    span: Span,
    build_task: Callable[[], Task] = build_basic_task,
    *,
    secret: bytes = SECRET,
    max_grad_norm: float | None = None,
    replicas: int | None = None,
) -> dict[str, Tensor]:
    """Train in one process by the formula of DP-SGD, one sample at a time.

    Args:
        max_grad_norm: Clips the total gradient after the noise is added.
        replicas: Number of replicas that add their own noise and average their models; None for synchronous steps.
    """
    reseed(0, RngStream.BUILD, 0, 0)
    task, count = build_task(), replicas or 1
    models = [copy.deepcopy(task.model) for _ in range(count)]
    optimizers = [task.optimizer(model.parameters()) for model in models]
    assert task.schedule is not None
    schedules = [task.schedule(optimizer) for optimizer in optimizers]
    std = PRIVACY.noise_multiplier * PRIVACY.max_grad_norm
    for step in range(STEPS):
        batch = sample_poisson(secret, span, step, SAMPLES)
        for replica, model in enumerate(models):
            indices = [i for i in batch if i % count == replica]
            sums = sum_clipped_gradients(replace(task, model=model), indices, PRIVACY.max_grad_norm)
            key = derive_noise_key(secret, span, step, replica if replicas else None)
            for parameter, total in zip(model.parameters(), add_noise(sums, std, key), strict=True):
                parameter.grad = total * count / BATCH_SIZE
            if max_grad_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
            optimizers[replica].step()
            schedules[replica].step()
        if replicas and ((step + 1) % SYNC_INTERVAL == 0 or step + 1 == STEPS):
            average_([model.state_dict() for model in models])
            states = [optimizer.state_dict()["state"] for optimizer in optimizers]
            for moment in ("exp_avg", "exp_avg_sq"):
                average_([{i: entry[moment] for i, entry in state.items() if moment in entry} for state in states])
    return dict(models[0].state_dict())


def average_(states: Sequence[dict[Any, Tensor]]) -> None:
    for key in states[0]:
        mean = torch.stack([state[key] for state in states]).mean(0)
        for state in states:
            state[key].copy_(mean)


def list_spans(folder: Path) -> list[tuple[int, int, int]]:
    return sorted((span.world_size, span.first, span.end) for span in read_spans(folder))


def test_all_reduce_matches_reference(tmp_path: Path) -> None:
    """Poisson batches leave some ranks without samples. A layer that the loss does not use gets only noise."""
    config = with_strategy(with_args(JOB, "--unused_layers=true"), accumulate=3)
    reports = run_private_job(tmp_path, config, 3).reports
    progress = reports.progress
    (span,) = read_spans(tmp_path)
    assert (span.world_size, span.first, span.end) == (3, 0, STEPS)
    expected = train_reference(span, partial(build_basic_task, unused_layers=True))
    torch.testing.assert_close(load_model(tmp_path, STEPS), expected, rtol=2e-5, atol=2e-6)
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(STEPS), rel=1e-9)
    assert progress.loss is None, "epsilon does not cover the training loss"
    records = list(reports.training_metrics.values())
    assert not any("loss" in values for values in records)
    assert len(records) == STEPS and records[-1]["epsilon"] == progress.metrics["epsilon"]


@pytest.mark.parametrize(
    "fields",
    [{"activation_checkpointing": True}, {"synchronization": Synchronization(method="parameterServer", servers=2)}],
    ids=["activation-checkpointing", "parameter-server"],
)
def test_total_gradient_is_clipped_after_noise(tmp_path: Path, fields: dict[str, Any]) -> None:
    config = replace(JOB, entrypoint="support.tasks.parallel:build", args=(*SIZE_ARGS, "--sgd=0.5"))
    progress = run_private_job(tmp_path, with_strategy(config, max_grad_norm=0.2, **fields), 3).reports.progress
    (span,) = read_spans(tmp_path)
    expected = train_reference(span, build_sgd_task, max_grad_norm=0.2)
    torch.testing.assert_close(load_model(tmp_path, STEPS), expected, rtol=2e-5, atol=2e-6)
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(STEPS), rel=1e-9)


def test_bf16_matches_reference_within_rounding(tmp_path: Path) -> None:
    # Plain SGD, because Adam's first step is the sign of the gradient, which rounding can flip.
    config = replace(JOB, entrypoint="support.tasks.parallel:build", args=(*SIZE_ARGS, "--sgd=0.5"))
    run_private_job(tmp_path, with_strategy(config, precision="bf16"), 2)
    (span,) = read_spans(tmp_path)
    actual, expected = load_model(tmp_path, STEPS), train_reference(span, build_sgd_task)
    assert any(not torch.equal(actual[name], value) for name, value in expected.items())
    torch.testing.assert_close(actual, expected, rtol=1e-2, atol=2e-3)


@pytest.mark.parametrize(("workers", "per_worker"), [(3, 1), (2, 2)])
def test_model_averaging_matches_reference(tmp_path: Path, workers: int, per_worker: int) -> None:
    """Each worker adds the full noise, and epsilon is the same as with all-reduce."""
    config, env = with_strategy(JOB, synchronization=AVERAGING), {"LOCAL_WORLD_SIZE": str(per_worker)}
    progress = run_private_job(tmp_path, config, workers * per_worker, env=env).reports.progress
    (span,) = read_spans(tmp_path)
    assert (span.first, span.end) == (0, STEPS)
    torch.testing.assert_close(
        load_model(tmp_path, STEPS), train_reference(span, replicas=workers), rtol=2e-4, atol=2e-5
    )
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(STEPS), rel=1e-9)
    assert progress.loss is None


@pytest.mark.parametrize(
    ("synchronization", "steps", "fault_step", "back_to"),
    [
        (Synchronization(), STEPS, 9, 8),
        (AVERAGING, STEPS, 8, 5),
        (Synchronization(method="parameterServer"), 24, 19, 16),
    ],
    ids=["allReduce", "modelAveraging", "parameterServer"],
)
def test_repeated_steps_are_the_same_releases(
    tmp_path: Path, synchronization: Synchronization, steps: int, fault_step: int, back_to: int
) -> None:
    config = with_strategy(with_args(JOB, f"--steps={steps}"), synchronization=synchronization)
    config = replace(config, snapshot_every_steps=4)
    epsilon = compute_epsilon(steps)
    assert_recovery_is_exact(
        tmp_path,
        config,
        2,
        victim=1,
        fault_step=fault_step,
        back_to=back_to,
        steps=steps,
        epsilon=epsilon,
        snapshot_steps=4,
    )


def recover_in_step_9(folder: Path, config: RunConfig, world: int = 2) -> Ranks:
    """Lose rank 1 of two. The only periodic snapshot is that of step 5."""
    config, gate = with_gate(config, folder, 8)
    with start_private_job(folder, config, 2, supervised=True, snapshot_steps=5) as ranks:
        gate.wait_for_rank()
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2, world=world)
        assert_succeeds(ranks)
    return ranks


def with_own_state(kind: str) -> RunConfig:
    return replace(JOB, entrypoint="support.tasks.private:build_with_own_state", args=(f"--kind={kind}",))


@pytest.mark.parametrize(("config", "world", "rate"), [(with_own_state("generator"), 2, 0.2), (JOB, 3, 1 / 6)])
def test_repeated_steps_that_may_differ_count_twice(tmp_path: Path, config: RunConfig, world: int, rate: float) -> None:
    ranks = recover_in_step_9(tmp_path, config, world)
    assert list_restores(ranks)[-1] == (5, "memory")
    (_, _, reserved), repeated = list_spans(tmp_path)
    assert reserved in (8, 9) and repeated == (world, 5, STEPS)
    expected = compute_opacus_epsilon(PRIVACY, rate, reserved + STEPS - 5)
    assert ranks.reports.progress.metrics["epsilon"] == pytest.approx(expected, rel=1e-9)


def test_evaluated_steps_are_not_repeated(tmp_path: Path) -> None:
    ranks = recover_in_step_9(tmp_path, replace(JOB, evaluation=EvaluationConfig(every_steps=7)))
    assert list_restores(ranks)[-1] == (7, "memory")
    assert list_spans(tmp_path) == [(2, 0, STEPS)]


@pytest.mark.parametrize("kind", ["attribute", "extra_state"])
def test_snapshot_has_no_sample(tmp_path: Path, kind: str) -> None:
    config, gate = with_gate(with_own_state(kind), tmp_path, 3)
    with start_private_job(tmp_path, config, 2, supervised=True, snapshot_steps=1) as ranks:
        with gate:
            paths = [path for pod in ranks._memory.values() for path in pod.get_paths(1).split(":")]
            memory = b"".join(Path(path).read_bytes() for path in paths)
        assert_succeeds(ranks)
    assert not any(point.numpy().tobytes() in memory for point in private.make_random_labels()[0])
    assert (b"lineage" in memory) == (kind == "attribute")
    assert ("snapshots are off" in ranks.output(0)) == (kind == "extra_state")


def test_restore_is_exact_and_epsilon_never_falls(tmp_path: Path) -> None:
    config, gate = with_gate(JOB, tmp_path, 8)
    run_through_gate(tmp_path, config, 2, gate, "baseline", kill=False)
    run_through_gate(tmp_path, config, 2, gate, kill=True)
    assert read_spans(tmp_path)[0].end == 9, "a step is recorded when it begins"
    reports = run_private_job(tmp_path, config, 2, incarnation=2).reports
    assert reports.restores[0].step == 5
    first = reports.of(Progress)[0]
    assert first.step < 9
    assert first.metrics["epsilon"] == pytest.approx(compute_epsilon(9), rel=1e-9), "the lost steps still count"
    assert reports.progress.metrics["epsilon"] == pytest.approx(compute_epsilon(STEPS), rel=1e-9)
    assert_bitwise_equal(tmp_path, STEPS)


def test_returning_world_size_with_other_weights_draws_new_noise(tmp_path: Path) -> None:
    """Two ranks run steps 10 and 11 twice, from different weights. Equal noise would cancel in the difference."""
    run_private_job(tmp_path, JOB, 2)
    original = checkpoint_digests(tmp_path / "job", STEPS)
    delete_checkpoints(tmp_path, 10, STEPS)
    run_private_job(tmp_path, JOB, 1, incarnation=2)
    delete_checkpoints(tmp_path, STEPS)
    reports = run_private_job(tmp_path, JOB, 2, incarnation=3).reports
    assert reports.restores[0].step == 10
    assert list_spans(tmp_path) == [(1, 5, STEPS), (2, 0, STEPS), (2, 10, STEPS)]
    assert reports.progress.metrics["epsilon"] == pytest.approx(compute_epsilon(STEPS + 7 + 2), rel=1e-9)
    delete_checkpoints(tmp_path, 10, STEPS)
    run_private_job(tmp_path, JOB, 2, incarnation=4)
    assert checkpoint_digests(tmp_path / "job", STEPS) != original, "a finished run has destroyed its secret"
    assert (2, 5, STEPS) in list_spans(tmp_path)


@pytest.mark.parametrize(("configured", "reported", "warns"), [(None, 0.1 / SAMPLES, False), (0.5, 0.5, True)])
def test_delta_default_and_warning(tmp_path: Path, configured: float | None, reported: float, warns: bool) -> None:
    ranks = run_job(tmp_path, "job", with_strategy(JOB, privacy=replace(PRIVACY, delta=configured)), 1)
    assert ranks.reports.progress.metrics["delta"] == pytest.approx(reported)
    assert ("delta is 0.5, but the number of samples is 60" in ranks.output(0)) is warns


def test_unfinished_job_stores_no_secret_and_counts_new_noise(tmp_path: Path) -> None:
    """The same job has another secret if the operator's key is replaced. A later job always has one."""
    config, gate = with_gate(JOB, tmp_path, 8)
    run_through_gate(tmp_path, config, 2, gate, kill=True)
    for path in filter(Path.is_file, (tmp_path / "job").rglob("*")):
        assert SECRET not in path.read_bytes() and SECRET.hex().encode() not in path.read_bytes()
    reports = run_private_job(tmp_path, config, 2, incarnation=2, job_secret="another").reports
    (_, _, reserved), repeated = list_spans(tmp_path)
    assert reserved >= 8 and repeated == (2, 5, STEPS)
    assert reports.progress.metrics["epsilon"] == pytest.approx(compute_epsilon(reserved + STEPS - 5), rel=1e-9)


def test_finished_job_does_not_keep_the_secret_of_its_noise(tmp_path: Path) -> None:
    config = with_args(JOB, "--steps=3")
    run_private_job(tmp_path, config, 1)
    job_dir = tmp_path / "job"
    assert NONCE.hex() not in (job_dir / "privacy.json").read_text()

    # The same steps now get other noise, so they spend the budget again.
    shutil.rmtree(job_dir / "checkpoints")
    progress = run_private_job(tmp_path, config, 1, incarnation=2).reports.progress
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(6), rel=1e-2)


def test_training_ends_at_target_epsilon(tmp_path: Path) -> None:
    config = with_strategy(JOB, privacy=replace(PRIVACY, target_epsilon=compute_epsilon(8) * 1.0001))
    reports = run_private_job(tmp_path, config, 2).reports
    assert reports.progress.step == reports.progress.total_steps == 8
    assert reports.progress.metrics["epsilon"] == pytest.approx(compute_epsilon(8), rel=1e-9)
    assert reports.progress.ended is not None
    assert reports.progress.ended.reason == "TargetEpsilonReached"
    assert reports.checkpoints[-1].step == 8
    rerun = run_private_job(tmp_path, config, 2, incarnation=2).reports
    assert (rerun.restores[0].step, rerun.progress.step, rerun.checkpoints) == (8, 8, [])


def test_model_averaging_ends_at_last_affordable_sync_point(tmp_path: Path) -> None:
    privacy = replace(PRIVACY, target_epsilon=(compute_epsilon(8) + compute_epsilon(9)) / 2)
    config = with_strategy(JOB, privacy=privacy, synchronization=AVERAGING)
    progress = run_private_job(tmp_path, config, 2).reports.progress
    assert progress.step == SYNC_INTERVAL
    assert progress.metrics["epsilon"] == pytest.approx(compute_epsilon(SYNC_INTERVAL), rel=1e-9)


@pytest.mark.parametrize(
    ("args", "has_volume", "message"),
    [
        (JOB.args[:-1], True, "does not support batch normalization"),
        ((*JOB.args, "--running_mean=true"), True, "the buffer '0.mean' changes in training"),
        ((*JOB.args, "--batch-size=70"), True, "Choose a smaller batch_size"),
        (JOB.args, False, "needs a checkpoint volume"),
    ],
)
def test_unsupported_job_is_rejected(tmp_path: Path, args: tuple[str, ...], has_volume: bool, message: str) -> None:
    config = replace(JOB, args=args, checkpoint=CheckpointConfig())
    with Ranks(tmp_path / "logs", config, 1, job_dir=tmp_path / "job" if has_volume else None) as ranks:
        assert ranks.wait_for_exit() == [64]
    assert message in ranks.reports.failure(0).message


def test_non_private_model_cannot_become_private(tmp_path: Path) -> None:
    run_job(tmp_path, "job", with_strategy(with_args(JOB, "--steps=5"), privacy=None), 1)
    with start_private_job(tmp_path, JOB, 1, incarnation=2) as ranks:
        assert ranks.wait_for_exit() == [64]
    assert "privacy.json is missing" in ranks.reports.failure(0).message


def test_non_private_steps_in_between_are_rejected(tmp_path: Path) -> None:
    run_private_job(tmp_path, with_args(JOB, "--steps=5"), 1)
    run_private_job(tmp_path, with_strategy(with_args(JOB, "--steps=10"), privacy=None), 1, incarnation=2)
    with start_private_job(tmp_path, JOB, 1, incarnation=3) as ranks:
        assert ranks.wait_for_exit() == [64]
    assert "trained up to step 10 without strategy.privacy" in ranks.reports.failure(0).message
