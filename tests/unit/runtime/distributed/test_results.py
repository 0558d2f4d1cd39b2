"""Tests that the checked methods of `Tensor` behave like the original ones while nothing fails."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.distributed.results import ResultGuard
from disttrain_runtime.errors import PeerGoneError

pytestmark = pytest.mark.torch


def test_reads_are_unchanged_and_restored() -> None:
    before = dict(vars(torch.Tensor))
    item = torch.Tensor.item
    with ResultGuard().protect(bool, bool):
        one = torch.tensor(1)
        assert [one.item(), one.tolist(), one.numpy(force=True), bool(one), float(one), [0, 1][one]] == [1] * 6
        assert torch.Tensor.item is item
    assert vars(torch.Tensor).keys() == before.keys()


@pytest.mark.more
@pytest.mark.parametrize("fullgraph", [False, True])
def test_compiled_code_can_read_tensors(fullgraph: bool) -> None:
    def scale(x: torch.Tensor, factor: torch.Tensor) -> torch.Tensor:
        y = x * factor.item() + torch.from_numpy(x.numpy())
        return y if fullgraph or y.sum() > 0 else -y

    torch.compiler.reset()
    with ResultGuard().protect(bool, bool):
        compiled = torch.compile(scale, backend="eager", fullgraph=fullgraph)
        assert [compiled(torch.ones(1), torch.tensor(n)).item() for n in (2, 3)] == [3, 4]


@pytest.mark.more
def test_read_at_graph_break_raises_after_abort() -> None:
    torch.compiler.reset()
    guard = ResultGuard()
    with guard.protect(lambda: True, bool):
        compiled = torch.compile(lambda x: (x + 1).item(), backend="eager")
        assert compiled(torch.ones(1)) == 2
        guard._finish_collective(torch.device("cuda"))
        guard.abort_reason = "aborted"
        with pytest.raises(PeerGoneError):
            compiled(torch.ones(1))
