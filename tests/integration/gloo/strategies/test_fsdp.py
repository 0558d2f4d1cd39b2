"""Behavior specific to FSDP. test_matrix.py compares its results with a single process."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch import nn

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.task.strategies.parallel.fsdp import make_precision_policy
from disttrain_runtime.task.strategies.parallel.reduce_scatter import AllToAllReduceScatter
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import JOB, with_parallelism
from support.scenarios.parallel import measure_state_bytes
from support.scenarios.strategies import JoinGroup

pytestmark = pytest.mark.torch


def test_parameters_gradients_and_moments_are_sharded() -> None:
    """SGD with momentum has one moment. If the rows do not divide evenly, a rank has at most one more per tensor."""
    shapes = {(16, 12), (16,), (2, 16), (2,)}
    total = 3 * 4 * sum(math.prod(shape) for shape in shapes)
    largest = 3 * 4 * sum(math.ceil(shape[0] / 3) * math.prod(shape[1:]) for shape in shapes)
    sizes = run_on_ranks(3, measure_state_bytes, StrategyConfig(parallelism=Parallelism(shard="full")))
    assert (sum(sizes), max(sizes)) == (total, largest)
    assert run_on_ranks(2, measure_state_bytes, StrategyConfig()) == [total] * 2


def test_hybrid_needs_several_ranks_per_worker(tmp_path: Path) -> None:
    with Ranks(tmp_path / "logs", with_parallelism(JOB, shard="hybrid"), 2, job_dir=tmp_path / "job") as ranks:
        ranks.wait_for_exit()
        assert ranks.reports.all_failed_with("processesPerWorker to 2 or more")


def test_only_autocast_parameters_are_gathered_in_16_bits() -> None:
    """Norms and embeddings stay in fp32, even if a linear layer is tied to them."""
    model = nn.Sequential(nn.Embedding(4, 8), nn.LayerNorm(8), nn.Linear(8, 4, bias=False), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    policy = make_precision_policy(model, torch.bfloat16)
    if torch.__version__ < "2.15":
        assert policy.param_dtype is None
        return
    get_override = policy.param_dtype_override_fn
    assert get_override is not None
    assert [name for name, p in model.named_parameters() if get_override(p) is None] == ["3.weight", "3.bias"]


def compare_reduce_scatters(join_group: JoinGroup) -> list[dict[str, Any]]:
    """Return, for SUM and AVG, the output of each implementation and the bytes that the blocking ones sent."""
    group, sockets = join_group()
    assert (world := dist.group.WORLD) is not None
    values = torch.randn(group.world_size * 50_000, generator=torch.Generator().manual_seed(group.rank))
    results = []
    for op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
        outputs = {name: torch.empty(50_000) for name in ("gloo", "blocking", "async")}
        start = sockets.sent()
        AllToAllReduceScatter()(outputs["blocking"], values, world, op)
        group.barrier()
        middle = sockets.sent()
        dist.reduce_scatter_single(outputs["gloo"], values, op=op)
        group.barrier()
        sent = {"bytes": middle - start, "gloo bytes": sockets.sent() - middle}
        assert (work := AllToAllReduceScatter()(outputs["async"], values, world, op, async_op=True)) is not None
        work.wait()
        group.barrier()
        results.append({name: output.tolist() for name, output in outputs.items()} | sent)
    return results


def test_reduce_scatter_matches_gloo_with_half_the_bytes() -> None:
    for results in run_on_ranks(3, compare_reduce_scatters):
        for result in results:
            actual, expected = torch.tensor(result["blocking"]), torch.tensor(result["gloo"])
            torch.testing.assert_close(actual, expected, rtol=1e-6, atol=1e-6)
            assert result["async"] == result["blocking"]
        assert results[-1]["bytes"] == pytest.approx(results[-1]["gloo bytes"] / 2, rel=0.05)
