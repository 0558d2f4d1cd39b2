"""The blocks and inputs that sequence parallelism accepts."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from torch import nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.parallel.sequence import (
    apply_sequence_parallel,
    check_sequence_input,
    list_norms,
)
from support.tasks.parallel import PLAN, Attention, Block

pytestmark = pytest.mark.torch


def test_input_must_be_one_3d_tensor() -> None:
    check_sequence_input("block", [torch.zeros(2, 6, 4)], 3)
    for inputs in ([torch.zeros(2, 6)], [torch.zeros(2, 6, 4), torch.zeros(1)], [], [None]):
        with pytest.raises(TaskError, match=r"shape \(batch, sequence, features\)"):
            check_sequence_input("block", inputs, 2)


def test_norms_of_attention_block() -> None:
    block = Attention(8)
    block.value = nn.Identity()
    assert list_norms("3", block, {"3.query": "colwise", "3.key": "colwise", "3.out": "rowwise"}) == [block.norm]


class BlockWithParameter(Block):
    def __init__(self) -> None:
        super().__init__(8, 0.0)
        self.scale = nn.Parameter(torch.ones(8))


class BlockWithSequenceNorm(Block):
    def __init__(self) -> None:
        super().__init__(8, 0.0)
        self.norm = nn.LayerNorm((6, 8))


MLP_PLAN = {"0.up": "colwise", "0.down": "rowwise"}


@pytest.mark.parametrize(
    ("block", "plan", "message"),
    [
        (Attention(8), {"0.query": "colwise"}, "does not support '0.value'"),
        (BlockWithParameter(), MLP_PLAN, r"does not support '0' \(BlockWithParameter\)"),
        (BlockWithSequenceNorm(), MLP_PLAN, "only norms over the last dimension"),
        (nn.Linear(8, 8), {"0": "colwise"}, "a top-level layer"),
        (Block(8, 0.0), {"0.up": "colwise_gather_output"}, "has the style"),
        (nn.Sequential(nn.Embedding(8, 8)), {"0.0": "rowwise"}, "of type Embedding"),
    ],
)
def test_unsupported_block_is_rejected(block: nn.Module, plan: dict[str, str], message: str) -> None:
    with pytest.raises(TaskError, match=message):
        list_norms("0", block, plan)


def test_stage_without_sharded_layers_is_unchanged() -> None:
    layer = nn.Linear(4, 4)
    apply_sequence_parallel([("0", layer)], PLAN, None, bool, None)  # type: ignore[arg-type]
    assert not layer._forward_pre_hooks
