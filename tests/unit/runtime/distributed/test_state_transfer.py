"""Tests splitting a state into chunks, sending it and detecting corruption."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.distributed.state_transfer import (
    CHUNK,
    LARGE_TENSOR_BYTES,
    plan_chunks,
    recv_chunks,
    recv_state,
    send_chunks,
    send_state,
)
from disttrain_runtime.errors import TransferError, is_peer_failure

pytestmark = pytest.mark.torch


@given(st.lists(st.lists(st.integers(0, 7), max_size=3), max_size=8), st.integers(1, 17), st.integers(1, 60))
def test_chunks_are_bounded_and_cover_each_element(shapes: list[list[int]], limit: int, large: int) -> None:
    tensors = [torch.zeros(shape, dtype=torch.uint8) for shape in shapes]
    for views in plan_chunks(tensors, limit, large):
        assert 0 < sum(view.nbytes for view in views) <= limit
        assert len(views) == 1 or all(view.nbytes < large for view in views)
        for view in views:
            view.add_(1)
    assert all((tensor == 1).all() for tensor in tensors)


class FakeWork:
    def __init__(self, finish: Callable[[], None] = lambda: None) -> None:
        self.wait = finish


class FakeGroup:
    """A group of two ranks in one process. With `damage`, it flips a bit in each chunk."""

    def __init__(self, damage: bool = False) -> None:
        self.messages: queue.Queue[Any] = queue.Queue()
        self.damage = damage

    def wait_for_send(self, work: FakeWork) -> None:
        work.wait()

    def send(self, tensor: Any, to: int) -> None:
        self.messages.put(tensor.clone())

    def receive(self, tensor: Any, sender: int) -> None:
        tensor.copy_(self.messages.get(timeout=20))

    def start_send(self, tensor: Any, to: int) -> FakeWork:
        copy = tensor.clone()
        if self.damage:
            copy[len(copy) // 2] ^= 1
        self.messages.put(copy)
        return FakeWork()

    def start_receive(self, tensor: Any, sender: int) -> FakeWork:
        return FakeWork(lambda: self.receive(tensor, sender))


STATE = {
    "model": {
        "large": torch.arange(CHUNK // 3, dtype=torch.float64),
        "long and turned": torch.arange(LARGE_TENSOR_BYTES // 2.0).reshape(2, -1).t(),
        "turned": torch.arange(12.0).reshape(3, 4).t(),
        "flag": torch.tensor(True),
        "empty": torch.zeros(0, 3),
        "half": torch.ones(5, dtype=torch.bfloat16),
    },
    "optimizer": {"state": {0: {"step": torch.tensor(3.0)}}, "lr": 0.1, "betas": (0.9, 0.999)},
}


def transfer(group: FakeGroup) -> dict[str, Any]:
    sender = threading.Thread(target=send_state, args=(STATE, group, 1))
    sender.start()
    try:
        return recv_state(group, 0)  # type: ignore[arg-type]
    finally:
        sender.join(20)


def test_all_tensor_kinds_arrive_intact() -> None:
    state = transfer(FakeGroup())
    for name, tensor in STATE["model"].items():  # type: ignore[union-attr]
        assert torch.equal(state["model"][name], tensor) and state["model"][name].dtype == tensor.dtype
    assert state["optimizer"]["betas"] == (0.9, 0.999) and state["optimizer"]["state"][0]["step"] == 3.0


def test_each_chunk_triggers_heartbeat_on_both_ends() -> None:
    """The agent kills a rank that sends no heartbeat for 30 s during a transfer."""
    given: list[int] = []
    received: list[int] = []
    group: Any = FakeGroup()
    large = torch.arange(CHUNK // 3, dtype=torch.float64)
    send_chunks([large], group, 1, lambda: given.append(1))
    recv_chunks([torch.empty_like(large)], group, 0, lambda: received.append(1))
    assert len(given) == len(received) > large.numel() * large.element_size() / CHUNK


def test_bit_flip_is_detected_as_peer_failure() -> None:
    with pytest.raises(TransferError, match="digests differ") as caught:
        transfer(FakeGroup(damage=True))
    assert is_peer_failure(caught.value), "the next group tries again"
