"""Tests planning a state transfer, splitting it into chunks and detecting corruption."""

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
    NO_STATE,
    TransferPlan,
    plan_state_transfer,
    recv_missing_state,
    recv_state,
    send_missing_state,
    send_state,
    split_into_chunks,
)
from disttrain_runtime.errors import TransferError, is_peer_failure

pytestmark = pytest.mark.torch


def test_plan_sends_latest_state_to_ranks_that_are_behind() -> None:
    assert plan_state_transfer([7, NO_STATE, 7, 6]) == TransferPlan(7, {1: 0, 3: 2}), "two holders share the work"
    assert plan_state_transfer([0, NO_STATE]) == TransferPlan(0, {1: 0}), "an untrained state is a state, too"
    assert plan_state_transfer([5, 5]) == TransferPlan(5, {})
    assert plan_state_transfer([NO_STATE, NO_STATE]) is None


@given(st.lists(st.integers(0, 50), max_size=12), st.integers(1, 17), st.integers(1, 60))
def test_chunks_cover_every_byte_in_order(sizes: list[int], chunk: int, large: int) -> None:
    plan = list(split_into_chunks(sizes, chunk, large))
    seen = [(p.tensor, p.start + i) for segments in plan for p in segments for i in range(p.bytes)]
    assert seen == [(tensor, i) for tensor, size in enumerate(sizes) for i in range(size)]
    for segments in plan:
        assert 0 < sum(p.bytes for p in segments) <= chunk
        assert [p.offset for p in segments] == [sum(q.bytes for q in segments[:i]) for i in range(len(segments))]
        assert len(segments) == 1 or all(sizes[p.tensor] < large for p in segments), (
            "a large tensor is never packed with others"
        )


@given(st.lists(st.integers(0, 9), max_size=12), st.integers(10, 17))
def test_small_tensors_fill_chunks(sizes: list[int], chunk: int) -> None:
    assert all(sum(p.bytes for p in segments) == chunk for segments in list(split_into_chunks(sizes, chunk, 10))[:-1])


class FakeWork:
    def __init__(self, finish: Callable[[], None] = lambda: None) -> None:
        self.wait = finish


class FakeGroup:
    """A group of two ranks in one process. With `damage`, it flips a bit in each chunk."""

    def __init__(self, damage: bool = False) -> None:
        self.messages: queue.Queue[Any] = queue.Queue()
        self.damage = damage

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


def transfer(
    group: FakeGroup, given: Callable[[], None] = lambda: None, received: Callable[[], None] = lambda: None
) -> dict[str, Any]:
    sender = threading.Thread(target=send_state, args=(STATE, group, 1, given))
    sender.start()
    try:
        return recv_state(group, 0, received)  # type: ignore[arg-type]
    finally:
        sender.join(20)


def test_all_tensor_kinds_arrive_intact() -> None:
    state = transfer(FakeGroup())
    for name, tensor in STATE["model"].items():  # type: ignore[union-attr]
        assert torch.equal(state["model"][name], tensor) and state["model"][name].dtype == tensor.dtype
    assert state["optimizer"]["betas"] == (0.9, 0.999) and state["optimizer"]["state"][0]["step"] == 3.0


def test_equal_frozen_tensors_are_not_sent() -> None:
    model = {"same": torch.ones(4), "other": torch.ones(4), "trained": torch.ones(4)}
    own = {"same": torch.ones(4), "other": torch.zeros(4)}
    sender, receiver = FakeGroup(), FakeGroup()
    sender.receive, receiver.receive = receiver.receive, sender.receive  # type: ignore[method-assign]
    frozen = {"model": {name: model[name] for name in own}}
    thread = threading.Thread(target=send_missing_state, args=({"model": model}, frozen, sender, [1], lambda: None))
    thread.start()
    state = recv_missing_state({"model": own}, receiver, 0, lambda: None)  # type: ignore[arg-type]
    thread.join(20)
    assert state["model"]["same"] is own["same"]
    assert all(torch.equal(state["model"][name], tensor) for name, tensor in model.items())


def test_each_chunk_triggers_heartbeat_on_both_ends() -> None:
    """The agent kills a rank that sends no heartbeat for 30 s during a transfer."""
    given: list[int] = []
    received: list[int] = []
    transfer(FakeGroup(), lambda: given.append(1), lambda: received.append(1))
    large = STATE["model"]["large"]  # type: ignore[index]
    assert len(given) == len(received) > large.numel() * large.element_size() / CHUNK


def test_bit_flip_is_detected_as_peer_failure() -> None:
    with pytest.raises(TransferError, match="digests differ") as caught:
        transfer(FakeGroup(damage=True))
    assert is_peer_failure(caught.value), "the next group tries again"
