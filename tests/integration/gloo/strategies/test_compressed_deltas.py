"""Local training methods with compressed deltas: bytes sent, accuracy, and recovery."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Compression, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios.jobs import (
    assert_bitwise_equal,
    kill_and_recover,
    run_job,
    start_paused,
    with_strategy,
)
from support.scenarios.local_sgd import SLOW_RING, STEPS, WORLD, config, weights
from support.scenarios.strategies import measure_bytes_per_step, run_each
from support.scenarios.sync_references import (
    simulate_async_ring,
    simulate_diloco,
    simulate_gossip,
    simulate_round_robin,
)

pytestmark = pytest.mark.torch

DELTA_METHODS = ["diLoCo", "roundRobin", "asyncRing"]
TOP_TENTH = Compression(method="topK", ratio=0.1)
WIDE_TASK = {"width": 16384, "batch_size": 8, "samples": 48, "steps": 36}
"""It has more steps than are measured, because the last one sends the remaining deltas uncompressed."""


def make_job(method: str, compression: Compression, *args: str, **fields: Any) -> RunConfig:
    job = with_strategy(config(method, *args, **fields), compression=compression)
    # In the slow ring, results arrive as late as allowed, and not whenever they are ready.
    return replace(job, entrypoint=SLOW_RING) if method == "asyncRing" else job


def train(folder: Path, name: str, job: RunConfig) -> Tensor:
    run_job(folder, name, job, WORLD)
    return weights(folder, name)


def keep_largest_tenth(delta: Tensor) -> Tensor:
    indices = delta.abs().topk(max(1, math.ceil(0.1 * delta.numel()))).indices
    return torch.zeros_like(delta).index_copy_(0, indices, delta[indices])


def test_16_bit_deltas_halve_the_bytes() -> None:
    def make_config(method: str, compression: Compression) -> StrategyConfig:
        # The ring needs a sync point at the end of the measurement, or some bytes would still be in flight.
        interval = 12 if method == "asyncRing" else None
        synchronization = Synchronization(method=method, every_steps=2, global_sync_every_steps=interval)
        return StrategyConfig(synchronization=synchronization, compression=compression)

    compressions = Compression(), Compression(method="bf16", error_feedback=False)
    configs = {(method, c.method): make_config(method, c) for method in DELTA_METHODS for c in compressions}
    sent = run_on_ranks(3, run_each, configs, measure_bytes_per_step, WIDE_TASK, 12)
    for method in DELTA_METHODS:
        full, half = (sum(by_config[method, name] for by_config in sent) for name in ("none", "bf16"))
        assert half / full == pytest.approx(0.5, rel=0.03), method


RING = {"max_staleness": 3, "global_sync_every_steps": 8}


@pytest.mark.parametrize(
    ("method", "fields", "train_reference"),
    [
        # Compressed model averaging is DiLoCo with an outer step of 1, no momentum, and its own default interval.
        ("modelAveraging", {}, partial(simulate_diloco, 3, 8, 1, 1.0, 0.0)),
        ("diLoCo", {"every_steps": 4, "fragments": 2}, partial(simulate_diloco, 3, 4, 2, 0.7, 0.9)),
        ("roundRobin", {"every_steps": 2}, partial(simulate_round_robin, 3, 2)),
        ("asyncRing", {"every_steps": 1, **RING}, partial(simulate_async_ring, 3, 1, 3, 8)),
        ("gossip", {"global_sync_every_steps": 6}, partial(simulate_gossip, 3, 6)),
    ],
    ids=["modelAveraging", "diLoCo-fragments", "roundRobin", "asyncRing", "gossip"],
)
def test_top_k_matches_reference(
    tmp_path: Path, method: str, fields: dict[str, Any], train_reference: Callable[..., Tensor]
) -> None:
    """The last batch of an epoch has 2 samples, so the ranks' weights differ, and one of them is zero."""
    actual = train(tmp_path, "job", make_job(method, TOP_TENTH, **fields))
    torch.testing.assert_close(actual, train_reference(compress=keep_largest_tenth), rtol=1e-3, atol=1e-4)


def test_gossip_recovery_is_exact(tmp_path: Path) -> None:
    """With plain SGD, the failed rank has no state of its own. Its replacement needs the last sync point's weights."""
    job = make_job("gossip", TOP_TENTH, "--optimizer=sgd", global_sync_every_steps=4)
    run_job(tmp_path, "baseline", job, WORLD)
    kill_and_recover(*start_paused(tmp_path, job, WORLD, 13, rank=1, snapshot_steps=1), 1)
    assert_bitwise_equal(tmp_path, STEPS)
