"""PowerSGD alone: the numbers are torch's, what a rank has left to send stays small, and no direction is lost for good."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from disttrain_contract.strategy import Compression
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.strategies.compression import make_compressor, names_of, power_sgd
from disttrain_runtime.strategies.compression.bucket_view import Shown
from disttrain_runtime.strategies.compression.power_sgd import PowerSGD
from support.harness.gloo_group import run_on_ranks
from support.scenarios.strategies import JoinGroup

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

STEPS = 100


def test_power_sgd_says_what_torchs_hook_says_in_two_messages() -> None:
    """Three of one shape, one alone, a bias; a rank for each of both ways to orthogonalise. The second step starts warm."""
    for rank in (2, 4):
        for ours, torchs, messages in run_on_ranks(2, beside_torchs, rank):
            assert messages == 2
            for mine, theirs in zip(ours, torchs, strict=True):
                torch.testing.assert_close(torch.tensor(mine), torch.tensor(theirs), rtol=1e-4, atol=1e-6)


def test_what_sets_a_rank_apart_leaves_its_residual_and_is_no_burst_when_its_peer_dies() -> None:
    """Gradients that differ in the same way in every step. In the mean that cancels; in the residual of each rank it would add up."""
    for residual, burst in run_on_ranks(2, set_apart):
        assert residual < 30, "gradients, and not one for each step"
        assert burst < 10


def set_apart(join_group: JoinGroup) -> tuple[float, float]:
    """In lengths of a gradient: this rank's residual in the end, and the largest mean behind the death of rank 1, whose successor has none."""
    group, _ = join_group()
    layer = torch.nn.Linear(16, 12, bias=False)
    compressor = make_compressor(Compression(method="powerSGD"), names_of(layer))
    assert compressor is not None
    generator = torch.Generator().manual_seed(0)
    apart = torch.randn(12 * 16, generator=generator) * (1 - 2 * group.rank)

    def sent() -> float:
        values = apart + 0.1 * torch.randn(12 * 16, generator=generator)
        compressor.hook(Shown(0, values, [layer.weight])).wait()
        compressor.taken()
        return float(values.norm() / apart.norm())

    for _ in range(STEPS):
        sent()
    residual = float(compressor.rank_local_state()["residual"]["weight"].norm() / apart.norm())
    if group.rank == 1:
        compressor.load_rank_local_state([], rank=1, world_size=2)
    return residual, max(sent() for _ in range(5))


def test_a_second_direction_is_said_as_soon_as_there_is_one() -> None:
    """The gradient of one word, and then of two. What rounding leaves of a second column is no direction, and no start for the next step."""
    words = torch.nn.Embedding(16, 16)
    compressor = make_compressor(Compression(method="powerSGD", rank=2, error_feedback=False), names_of(words))
    assert compressor is not None
    one, two = (torch.diag(torch.tensor([1.0] * n + [0.0] * (16 - n))) for n in (1, 2))
    with single_rank_group():
        for gradient in (one, one, two):
            values = gradient.reshape(-1).clone()
            compressor.hook(Shown(0, values, [words.weight])).wait()
            compressor.taken()
            torch.testing.assert_close(values.view(16, 16), gradient)


def beside_torchs(join_group: JoinGroup, rank: int) -> tuple[list[list[float]], list[list[float]], int]:
    """Means of two steps by both hooks, and the messages of a step of ours."""
    group, _ = join_group()
    model = torch.nn.Sequential(*(torch.nn.Linear(24, 24, bias=False) for _ in range(3)), torch.nn.Linear(24, 40))
    compressor = make_compressor(Compression(method="powerSGD", rank=rank, error_feedback=False), names_of(model))
    state = PowerSGDState(None, rank, start_powerSGD_iter=2, use_error_feedback=False, orthogonalization_epsilon=1e-8)
    state.iter = 2
    assert isinstance(compressor, PowerSGD)
    shapes = [compressor._sorted(compressor.pieces(OneBucket(model, 0)))[0]]  # type: ignore[arg-type]
    starts = [compressor._start(piece.name, alike) for alike in shapes[0] for piece in alike.pieces]
    state.q_memory_dict[0] = torch.cat([start.reshape(-1) for start in starts])
    state.p_memory_dict[0] = torch.empty(sum(a.rows * a.rank * len(a.pieces) for a in shapes[0]))
    ours, torchs, messages = [], [], 0
    for step in range(2):
        for found, hook in ((ours, compressor.hook), (torchs, lambda bucket: powerSGD_hook(state, bucket))):
            bucket = OneBucket(model, 10 * step + group.rank)
            with counting() as count:
                hook(bucket).wait()  # type: ignore[arg-type]
            found.append(bucket.buffer().tolist())
            if found is ours:
                compressor.taken()
                messages = count()
    return ours, torchs, messages


class OneBucket:
    """Gradients of a model, drawn anew, as DDP would show them to a hook."""

    def __init__(self, model: torch.nn.Module, seed: int) -> None:
        self._parameters = list(model.parameters())
        sizes = [p.numel() for p in self._parameters]
        self._buffer = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(seed))
        self._parts = torch.split(self._buffer, sizes)

    def index(self) -> int:
        return 0

    def is_last(self) -> bool:
        return True

    def buffer(self) -> torch.Tensor:
        return self._buffer

    def parameters(self) -> list[torch.nn.Parameter]:
        return self._parameters

    def gradients(self) -> list[torch.Tensor]:
        return [part.view(p.shape) for part, p in zip(self._parts, self._parameters, strict=True)]


@contextmanager
def counting() -> Iterator[Callable[[], int]]:
    """Sums over all ranks made inside."""
    with patch.object(power_sgd, "all_reduce_sum", wraps=power_sgd.all_reduce_sum) as made:
        yield lambda: made.call_count
