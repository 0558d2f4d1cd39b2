"""All-reduce with compressed gradients: bytes sent, accuracy, and the residual across failures and restores."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Compression, StrategyConfig
from disttrain_runtime.distributed.group import SMALL_MESSAGE_BYTES, all_reduce_sum
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies.compression import CODECS
from support.harness.gloo_group import run_on_ranks
from support.scenarios.jobs import (
    assert_bitwise_equal,
    kill_and_recover,
    run_job,
    start_paused,
)
from support.scenarios.strategies import (
    JoinGroup,
    build_deterministic_task,
    measure_bytes_per_step,
    overflow_one_step,
    run_each,
    train_and_get_weights,
    train_with_restart,
)

pytestmark = pytest.mark.torch

METHODS = sorted(CODECS)
WIDTH = 16384
WIDE_TASK = {"width": WIDTH, "batch_size": 8, "samples": 48, "steps": 20}
"""Large enough to dwarf Gloo's framing, which is a few hundred bytes per step."""
THREE_CLASSES: dict[str, Any] = {"classes": 3}
"""The gradients of two classes have equal magnitudes, so rounding would decide which is among the largest."""


def make_configs(rank: int | None = 1, **fields: Any) -> dict[str, StrategyConfig]:
    """Return a strategy for each compression method. PowerSGD's default rank would not compress the small models."""
    compressions = (Compression(method=method, rank=rank if method == "powerSGD" else None) for method in METHODS)
    return {each.method: StrategyConfig(compression=each, **fields) for each in compressions}


def make_job(method: str, steps: int, *args: str, save_every: int = 100, error_feedback: bool = True) -> RunConfig:
    return RunConfig(
        entrypoint="support.tasks.basic:build",
        args=(f"--steps={steps}", *args),
        checkpoint=CheckpointConfig(every_steps=save_every, asynchronous=False),
        strategy=StrategyConfig(compression=Compression(method=method, error_feedback=error_feedback)),
    )


def compute_expected_bytes(ranks: int) -> dict[str, float]:
    """Return the documented bytes per rank and step. PowerSGD compresses only the first of the four parameters."""
    sizes = (12 * WIDTH, WIDTH, 2 * WIDTH, 2)
    total, ring = sum(sizes), 2 * (ranks - 1) / ranks
    return {
        "none": ring * 4 * total,
        "accumulate": ring * 4 * total,
        "fp16": ring * 2 * total,
        "bf16": ring * 2 * total,
        "topK": (ranks - 1) * 8 * math.ceil(0.01 * total),
        "powerSGD": ring * 4 * (4 * (12 + WIDTH) + sum(sizes[1:])),
    }


def test_bytes_sent_match_formulas() -> None:
    """The mean over the ranks is compared, because the chunks of a ring of three differ in size."""
    configs = {"none": StrategyConfig(), "accumulate": StrategyConfig(accumulate=3), **make_configs(rank=None)}
    sent = run_on_ranks(3, run_each, configs, measure_bytes_per_step, WIDE_TASK, 10)
    for name, expected in compute_expected_bytes(3).items():
        assert sum(by_name[name] for by_name in sent) / 3 == pytest.approx(expected, rel=0.02), name


def test_nearly_lossless_compression_matches_single_rank() -> None:
    """With 44 samples in batches of 8, the last batch of an epoch has only 4."""
    tolerances = {"fp16": 1e-4, "bf16": 2e-3, "powerSGD": 1e-5, "topK": 1e-5}
    lossless: dict[str, Any] = {"powerSGD": {"rank": 16}, "topK": {"ratio": 1.0}}
    configs = {
        (method, accumulate): StrategyConfig(
            compression=Compression(method=method, **lossless.get(method, {})), accumulate=accumulate
        )
        for method in tolerances
        for accumulate in (1, 3)
    }
    (expected,) = run_on_ranks(1, train_and_get_weights, StrategyConfig(), {}, 15)
    for by_config in run_on_ranks(3, run_each, configs, train_and_get_weights, {}, 15):
        for key, weights in by_config.items():
            tolerance = tolerances[key[0]]
            assert torch.allclose(torch.tensor(weights), torch.tensor(expected), rtol=tolerance, atol=tolerance), key


def test_replicas_stay_bitwise_equal() -> None:
    configs = make_configs(accumulate=2, max_grad_norm=0.5, precision="bf16")
    first, *others = run_on_ranks(3, run_each, configs, train_and_get_weights, {}, 12)
    assert all(by_method == first for by_method in others)
    assert all(math.isfinite(weight) for weights in first.values() for weight in weights)


def test_error_feedback_brings_weights_closer_to_uncompressed() -> None:
    options: dict[str, Any] = {"powerSGD": {"rank": 1}, "topK": {"ratio": 0.05}}
    configs = {
        (method, feedback): StrategyConfig(compression=Compression(method=method, error_feedback=feedback, **fields))
        for method, fields in options.items()
        for feedback in (True, False)
    }
    weights, _ = run_on_ranks(
        2, run_each, {"none": StrategyConfig(), **configs}, train_and_get_weights, {"learning_rate": 0.01}, 100
    )
    distances = {key: math.dist(weights[key], weights["none"]) for key in configs}
    for method in options:
        assert distances[method, True] < 0.6 * distances[method, False], distances


def keep_largest_tenth(values: list[Tensor]) -> list[Tensor]:
    magnitudes = torch.cat([value.flatten() for value in values]).abs()
    threshold = magnitudes.topk(math.ceil(0.1 * len(magnitudes))).values[-1]
    return [value * (value.abs() >= threshold) for value in values]


def train_reference(world: int, steps: int) -> Tensor:
    """Simulate all ranks in one process: v = g + e, send C(v), e ← v - C(v), and apply the mean of C(v)."""
    task = build_deterministic_task(**THREE_CLASSES)
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    parameters = list(task.model.parameters())
    optimizer = task.optimizer(parameters)
    assert task.schedule is not None
    schedule = task.schedule(optimizer)
    residuals_by_rank = [[torch.zeros_like(p) for p in parameters] for _ in range(world)]
    for step in range(steps):
        means = [torch.zeros_like(p) for p in parameters]
        for rank, residuals in enumerate(residuals_by_rank):
            batch = order.batch_slice(step, rank, world)
            inputs, targets = zip(*(task.train_data[i] for i in batch.indices), strict=True)
            loss = batch.weight(world) * task.loss(task.model(torch.stack(inputs)), torch.stack(targets))
            values = [g + e for g, e in zip(torch.autograd.grad(loss, parameters), residuals, strict=True)]
            for mean, residual, value, sent in zip(means, residuals, values, keep_largest_tenth(values), strict=True):
                residual.copy_(value - sent)
                mean += sent / world
        for parameter, mean in zip(parameters, means, strict=True):
            parameter.grad = mean
        optimizer.step()
        schedule.step()
    return torch.cat([p.detach().flatten() for p in parameters])


def test_top_k_matches_reference() -> None:
    """The eight steps include the short last batch of an epoch."""
    expected = train_reference(3, 8)
    compression = Compression(method="topK", ratio=0.1)
    configs = {accumulate: StrategyConfig(compression=compression, accumulate=accumulate) for accumulate in (1, 3)}
    for by_config in run_on_ranks(3, run_each, configs, train_and_get_weights, THREE_CLASSES, 8):
        for weights in by_config.values():
            torch.testing.assert_close(torch.tensor(weights), expected, rtol=1e-5, atol=1e-6)


def test_restart_keeps_residual() -> None:
    for by_method in run_on_ranks(2, run_each, make_configs(), train_with_restart, 5, 9):
        for method, (expected, actual) in by_method.items():
            assert actual == expected, method


def test_overflow_skips_step_and_keeps_residual() -> None:
    for by_method in run_on_ranks(2, run_each, make_configs(precision="fp16"), overflow_one_step, 6):
        for method, (scale_fell, weights_unchanged, residual_unchanged) in by_method.items():
            assert scale_fell and weights_unchanged and residual_unchanged, method


def run_with_and_without_failure(folder: Path, config: RunConfig) -> None:
    """Run "job", in which rank 1 of 3 is replaced in step 13, and an undisturbed "baseline"."""
    ranks, gate = start_paused(folder, config, 3, 13, rank=1, snapshot_steps=1)
    kill_and_recover(ranks, gate, 1)
    assert ranks.reports.restores[-1] == Restore(step=13, source="memory")
    run_job(folder, "baseline", config, 3)


def test_recovery_without_error_feedback_is_exact(tmp_path: Path) -> None:
    """The replacement receives PowerSGD's warm start from the snapshot."""
    run_with_and_without_failure(tmp_path, make_job("powerSGD", 24, error_feedback=False))
    assert_bitwise_equal(tmp_path, 24)


def draw_values(rank: int, numel: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(rank))


def sum_values(join_group: JoinGroup, numel: int) -> list[float]:
    group, _ = join_group()
    values = draw_values(group.rank, numel)
    all_reduce_sum(values)
    return values.tolist()


@pytest.mark.parametrize("size", [SMALL_MESSAGE_BYTES // 4, SMALL_MESSAGE_BYTES], ids=["direct", "ring"])
def test_all_reduce_sum_is_bitwise_equal_on_all_ranks(size: int) -> None:
    first, *others = run_on_ranks(3, sum_values, size // 4)
    assert all(other == first for other in others)
    torch.testing.assert_close(torch.tensor(first), sum(draw_values(rank, size // 4) for rank in range(3)))
