"""With a sharded model in fp16, all ranks skip a step whose gradients overflow in any shard."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig
from support.harness.gloo_group import run_on_ranks
from support.scenarios.meshes import MeshCase, overflow_in_compression, overflow_in_shard

pytestmark = pytest.mark.torch

PLANS = {
    "pipeline": (2, Parallelism(stages=2, microbatches=4, split=("2",))),
    "full": (2, Parallelism(shard="full")),
    "tensor": (2, Parallelism(tensor=2)),
    "pipeline+tensor": (4, Parallelism(stages=2, microbatches=2, tensor=2)),
}


@pytest.mark.parametrize("plan", ["full", "pipeline+tensor"])
def test_overflow_in_one_shard_skips_step_and_halves_scale(plan: str) -> None:
    world, parallelism = PLANS[plan]
    case = MeshCase(world, StrategyConfig(parallelism=parallelism, precision="fp16"))
    for (initial, once, twice, restored), skipped, resumed in run_on_ranks(world, overflow_in_shard, case, world - 1):
        assert (once, twice, restored) == (initial / 2, initial / 4, initial / 2)
        assert skipped and resumed


@pytest.mark.parametrize("plan", ["pipeline", "tensor"])
def test_overflow_in_fp16_compression_skips_step(plan: str) -> None:
    """This includes the ranks of other shards, whose gradients are all small."""
    compression = Compression(method="fp16", error_feedback=False)
    case = MeshCase(4, StrategyConfig(parallelism=PLANS[plan][1], compression=compression, precision="fp16"))
    assert run_on_ranks(4, overflow_in_compression, case, 3) == [(0.5, True, True)] * 4
