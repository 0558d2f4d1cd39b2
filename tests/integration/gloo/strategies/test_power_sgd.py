"""PowerSGD on two ranks: it matches PyTorch's hook, and each rank's residual stays bounded."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from disttrain_contract.strategy import Compression
from disttrain_runtime.distributed.group import all_reduce_sum
from disttrain_runtime.task.strategies.compression import RESIDUAL, make_compressor, power_sgd
from disttrain_runtime.task.strategies.compression.segments import make_segments
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import JoinGroup

pytestmark = pytest.mark.torch


class FakeGradBucket:
    """Random gradients for all parameters of a model, with the interface of DDP's `GradBucket`."""

    def __init__(self, model: nn.Module, seed: int) -> None:
        self._parameters = list(model.parameters())
        self._sizes = [parameter.numel() for parameter in self._parameters]
        self._buffer = torch.randn(sum(self._sizes), generator=torch.Generator().manual_seed(seed))

    def index(self) -> int:
        return 0

    def is_last(self) -> bool:
        return True

    def buffer(self) -> Tensor:
        return self._buffer

    def parameters(self) -> list[nn.Parameter]:
        return self._parameters

    def gradients(self) -> list[Tensor]:
        chunks = torch.split(self._buffer, self._sizes)
        return [chunk.view(parameter.shape) for chunk, parameter in zip(chunks, self._parameters, strict=True)]


def run_both_hooks(join_group: JoinGroup, rank: int) -> list[tuple[list[float], list[float], int]]:
    """Return for each of two steps our result, PyTorch's result, and our number of all-reduces."""
    group, _ = join_group()
    model = nn.Sequential(*(nn.Linear(24, 24, bias=False) for _ in range(3)), nn.Linear(24, 40))
    params = dict(model.named_parameters())
    compressor = make_compressor(Compression(method="powerSGD", rank=rank, error_feedback=False), params)
    assert compressor is not None and isinstance(codec := compressor.codec, power_sgd.PowerSGDCodec)

    # Start PyTorch's hook past its uncompressed steps, and from our initial Q.
    state = PowerSGDState(None, rank, start_powerSGD_iter=2, use_error_feedback=False, orthogonalization_epsilon=1e-8)
    state.iter = 2
    batches, _ = codec._group_by_shape(make_segments((name, param.shape) for name, param in params.items()))
    state.q_memory_dict[0] = torch.cat([codec._get_q(s.name, b).flatten() for b in batches for s in b.segments])
    state.p_memory_dict[0] = torch.empty(sum(b.rows * b.rank * len(b.segments) for b in batches))

    results = []
    for step in range(2):
        bucket: Any = FakeGradBucket(model, 10 * step + group.rank)
        torch_bucket: Any = FakeGradBucket(model, 10 * step + group.rank)
        with patch.object(power_sgd, "all_reduce_sum", wraps=all_reduce_sum) as all_reduce:
            compressor.ddp_hook(bucket).wait()
        compressor.commit()
        powerSGD_hook(state, torch_bucket).wait()
        results.append((bucket.buffer().tolist(), torch_bucket.buffer().tolist(), all_reduce.call_count))
    return results


@pytest.mark.parametrize("rank", [2, 4], ids=["gram-schmidt", "qr"])
def test_matches_pytorch_with_two_all_reduces(rank: int) -> None:
    """The model has three matrices of one shape, one of another, and a bias. The second step is warm-started."""
    for steps in run_on_ranks(2, run_both_hooks, rank):
        for actual, expected, all_reduces in steps:
            assert all_reduces == 2
            torch.testing.assert_close(torch.tensor(actual), torch.tensor(expected), rtol=1e-4, atol=1e-6)


def send_opposite_gradients(join_group: JoinGroup) -> tuple[float, float]:
    """Return the residual's norm after 100 steps, and the largest mean after rank 1 has lost its residual.

    Both are in units of a gradient's norm.
    """
    group, _ = join_group()
    compressor = make_compressor(Compression(method="powerSGD", rank=1), {"weight": torch.empty(12, 16)})
    assert compressor is not None
    generator = torch.Generator().manual_seed(0)
    bias = torch.randn(12 * 16, generator=generator) * (1 - 2 * group.rank)

    def step() -> float:
        mean = compressor.start_average(bias + 0.1 * torch.randn(12 * 16, generator=generator), ["weight"]).wait()
        compressor.commit()
        return float(mean.norm() / bias.norm())

    for _ in range(100):
        step()
    residual = float(compressor.rank_local_state_dict()[RESIDUAL]["weight"].norm() / bias.norm())
    if group.rank == 1:
        compressor.load_rank_local_state_dict([], rank=1, world_size=2)
    return residual, max(step() for _ in range(5))


def test_differences_between_ranks_do_not_accumulate() -> None:
    """They cancel in the mean, so they could grow unnoticed in the residuals and cause a spike when a rank dies."""
    for residual, spike in run_on_ranks(2, send_opposite_gradients):
        assert residual < 30
        assert spike < 10
