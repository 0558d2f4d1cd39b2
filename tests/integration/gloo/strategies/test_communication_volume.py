"""The bytes that each strategy sends, as counted by the kernel, match the formulas in docs/training."""

from __future__ import annotations

from dataclasses import replace

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.task.strategies.sync.parameter_server.synchronizer import SYNC_EVERY_STEPS
from support.harness.gloo_group import run_on_shared_ranks
from support.scenarios.strategies import measure_bytes_per_step, run_each

pytestmark = pytest.mark.torch

WIDTH = 16384
PARAMETERS = (12 + 1 + 2) * WIDTH
TENSOR = StrategyConfig(parallelism=Parallelism(tensor=2))
SERVERS = Synchronization(method="parameterServer")
BF16 = Compression(method="bf16", error_feedback=False)


def measure_total(world: int, steps: int, *configs: StrategyConfig) -> list[float]:
    """Return the bytes per step of each strategy, summed over the ranks."""
    task = {"width": WIDTH, "batch_size": 8, "samples": 48, "steps": 2 * SYNC_EVERY_STEPS}
    sent = run_on_shared_ranks(world, run_each, dict(enumerate(configs)), measure_bytes_per_step, task, steps)
    return [sum(by_rank[index] for by_rank in sent) for index in range(len(configs))]


def test_sharded_stage_gathers_once_per_step() -> None:
    """One all-gather and one reduce-scatter send as much as the all-reduce of an unsharded stage."""
    configs = {
        shard: StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4, shard=shard), max_grad_norm=0.5)
        for shard in ("none", "full")
    }
    for sent in run_on_shared_ranks(4, run_each, configs, measure_bytes_per_step, {"width": 2048}, 4):
        assert sent["full"] == pytest.approx(sent["none"], rel=0.05)


@pytest.mark.skipif(torch.__version__ < "2.15", reason="torch 2.14 gathers all parameters in fp32")
def test_fsdp_gathers_in_bf16() -> None:
    """Two gathers of half the size and one reduce-scatter in fp32 send two thirds of the bytes."""
    configs = {name: StrategyConfig(parallelism=Parallelism(shard="full"), precision=name) for name in ("fp32", "bf16")}
    sent, _ = run_on_shared_ranks(2, run_each, configs, measure_bytes_per_step, {"width": 1024}, 3)
    assert sent["bf16"] / sent["fp32"] == pytest.approx(2 / 3, rel=0.05)


@pytest.mark.parametrize(
    ("parallelism", "saved_per_rank"),
    [
        (Parallelism(tensor=2), PARAMETERS / 2 * 2),
        # FSDP pads the 2 rows of the last layer to 4.
        (Parallelism(shard="full"), 3 / 4 * (12 + 1 + 4) * WIDTH * 2),
        (Parallelism(stages=2, microbatches=4, split=("2",), shard="full"), PARAMETERS / 2),
    ],
    ids=["tensor", "full", "pipeline+full"],
)
def test_bf16_compression_halves_gradient_bytes(parallelism: Parallelism, saved_per_rank: float) -> None:
    plain = StrategyConfig(parallelism=parallelism)
    full, half = measure_total(4, 3, plain, replace(plain, compression=BF16))
    assert (full - half) / 4 == pytest.approx(saved_per_rank, rel=0.02)


def test_sharded_diloco_sends_only_at_sync_points() -> None:
    every, shard_bytes = 4, PARAMETERS / 2 * 4
    diloco = replace(TENSOR, synchronization=Synchronization(method="diLoCo", every_steps=every))
    every_step, periodic, compressed = measure_total(4, 8, TENSOR, diloco, replace(diloco, compression=BF16))
    assert (every_step - periodic) / 4 == pytest.approx(shard_bytes * (1 - 1 / every), rel=0.02)
    assert (periodic - compressed) / 4 == pytest.approx(shard_bytes / every / 2, rel=0.05)


def test_parameter_server_bytes() -> None:
    """Any number of servers sends 2 (W-1) · 4N bytes per step, and (W-1) · 4N of momentum per sync point."""
    world, servers = 3, StrategyConfig(synchronization=SERVERS)
    one_server = StrategyConfig(synchronization=replace(SERVERS, servers=1))
    one, three, half = measure_total(world, SYNC_EVERY_STEPS, one_server, servers, replace(servers, compression=BF16))
    expected = (world - 1) * 4 * (PARAMETERS + 2) * (2 + 1 / SYNC_EVERY_STEPS)
    assert [one, three] == pytest.approx([expected] * 2, rel=0.02)
    assert three - half == pytest.approx((world - 1) * 2 * PARAMETERS, rel=0.02), "only gradients are compressed"


def test_sharded_parameter_server_bytes() -> None:
    """The servers send as much as an all-reduce, plus the momentum at each sync point."""
    all_reduce, servers = measure_total(4, SYNC_EVERY_STEPS, TENSOR, replace(TENSOR, synchronization=SERVERS))
    assert servers == pytest.approx(all_reduce + 4 * PARAMETERS / SYNC_EVERY_STEPS, rel=0.01)
