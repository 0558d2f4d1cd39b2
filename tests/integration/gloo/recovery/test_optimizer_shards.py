"""Each rank's own optimizer state is copied exactly, and the checksums show whether the ranks have the same."""

from __future__ import annotations

import os
import sys

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import Replicate

from dev.overlays import ensure_overlay
from disttrain_runtime.errors import RecoveryError
from support.harness.gloo_group import run_on_ranks
from support.optimizers.trial import Run, send_through_buffer

pytestmark = pytest.mark.torch


def adamw(model):
    return torch.optim.AdamW(model.parameters())


def zero(model):
    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)


def zero_with_buckets(model):
    return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, parameters_as_bucket_view=True, lr=0.01)


def fsdp(model):
    return adamw(fully_shard(model))


def fsdp_with_other_placements(model):
    def add_sums(optimizer, *_):
        for parameter, state in optimizer.state.items():
            state["sums"] = state.get("sums", 0) + parameter.grad.sum(0).redistribute(placements=[Replicate()])
            state["partial"] = parameter.grad.sum()
            parameter.detach().mul_(1 - state["sums"].full_tensor().sum().item() / 100)

    optimizer = fsdp(model)
    optimizer.register_step_post_hook(add_sums)
    return optimizer


def fsdp_8bit(model):
    from torchao.optim import AdamW8bit

    model.mlp = torch.nn.Linear(16, 512)  # A smaller shard would not be quantized.
    return AdamW8bit(fully_shard(model).parameters())


def muon(model):
    from muon import Muon

    return Muon([model.mlp.weight])


def distributed_muon(model):
    from pytorch_optimizer import DistributedMuon

    return DistributedMuon([{"params": [p], "use_muon": p.ndim == 2} for p in model.parameters()])


def copy_own_state(join_group, factory, overlay):
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    sys.path[:0] = overlay
    join_group()
    first, second = Run(factory), Run(factory)
    state, second_state = first.track(), second.track()
    first.train(0, 7)
    second.model.load_state_dict(first.model.state_dict())
    second_state.load_state_dict(send_through_buffer(state.state_dict()))
    checksums = state.compute_checksums()
    assert state.find_problems() == [] and second_state.compute_checksums() == checksums
    assert second.train(7, 15) == first.train(7, 15)
    return checksums, state.is_plain


@pytest.mark.parametrize(
    ("factory", "is_per_rank", "is_plain"),
    [
        (zero, True, False),
        (fsdp, True, True),
        (adamw, False, True),
        (zero_with_buckets, True, False),
        (fsdp_with_other_placements, True, True),
        (fsdp_8bit, True, False),
        (muon, True, True),
        (distributed_muon, True, False),
    ],
)
def test_own_state_is_exact(factory, is_per_rank, is_plain):
    overlay = [str(ensure_overlay("optimizers"))] if factory in (fsdp_8bit, muon, distributed_muon) else []
    first, second = run_on_ranks(2, copy_own_state, factory, overlay)
    assert (first[0] != second[0], first[1] and second[1]) == (is_per_rank, is_plain)


def load_first_shard(join_group):
    group, _ = join_group()
    run = Run(fsdp)
    state = run.track()
    run.train(0, 1)
    saved = state.state_dict()
    saved["pieces"] = group.broadcast_bytes(saved["pieces"].encode()).decode()
    try:
        state.load_state_dict(send_through_buffer(saved))
    except RecoveryError:
        return "refused"
    return "loaded"


def test_shard_of_another_rank_is_refused():
    assert run_on_ranks(2, load_first_shard) == ["loaded", "refused"]
