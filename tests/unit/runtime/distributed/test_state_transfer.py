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

from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.group import Group, abort_group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.distributed.state_transfer import (
    CHUNK,
    LARGE_TENSOR_BYTES,
    NO_STATE,
    TransferPlan,
    plan_chunks,
    plan_state_transfer,
    recv_state,
    replicate_state,
    send_state,
)
from disttrain_runtime.errors import PeerGoneError, TransferError, is_peer_failure

pytestmark = pytest.mark.torch


def test_plan_sends_latest_state_to_ranks_that_are_behind() -> None:
    assert plan_state_transfer([7, NO_STATE, 7, 6]) == TransferPlan(7, {1: 0, 3: 2}), "two holders share the work"
    assert plan_state_transfer([0, NO_STATE]) == TransferPlan(0, {1: 0}), "an untrained state is a state, too"
    assert plan_state_transfer([5, 5]) == TransferPlan(5, {})
    assert plan_state_transfer([NO_STATE, NO_STATE]) is None


def test_replaced_pod_gets_one_copy() -> None:
    plan = plan_state_transfer([7] * 4 + [NO_STATE] * 4, 4)
    assert plan == TransferPlan(7, {4: 0, 5: 4, 6: 4, 7: 5})
    assert plan.find_survivor(7) == 0


def test_survivor_in_same_pod_is_preferred() -> None:
    assert plan_state_transfer([7, 7, NO_STATE, 7], 2) == TransferPlan(7, {2: 3})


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
        self.rank = 0
        self.device = torch.device("cpu")

    def find_transport_device(self) -> torch.device:
        return self.device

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


def replicate(state: Any, targets: Any, frozen: Any) -> dict[str, Any]:
    sender = FakeGroup()
    receiver = FakeGroup()
    receiver.rank = 1
    sender.receive, receiver.receive = receiver.receive, sender.receive  # type: ignore[method-assign]
    plan = TransferPlan(1, {1: 0})
    thread = threading.Thread(target=replicate_state, args=(state, frozen, plan, sender, lambda: None))
    thread.start()
    try:
        return replicate_state(targets, frozen, plan, receiver, lambda: None)  # type: ignore[arg-type]
    finally:
        thread.join(20)


def test_equal_frozen_tensors_are_not_sent() -> None:
    model = {"same": torch.ones(4), "other": torch.ones(4), "trained": torch.ones(4)}
    own = {"same": torch.ones(4), "other": torch.zeros(4)}
    state = replicate({"model": model}, {}, {"model": own})
    assert state["model"]["same"] is own["same"]
    assert all(torch.equal(state["model"][name], tensor) for name, tensor in model.items())


def test_state_arrives_in_live_tensors() -> None:
    live = {name: torch.zeros_like(tensor) for name, tensor in STATE["model"].items()}
    state = replicate(STATE, {"model": live}, {})
    torch.testing.assert_close(live, STATE["model"], rtol=0, atol=0)
    assert all(state["model"][name].data_ptr() == tensor.data_ptr() for name, tensor in live.items())


def test_unsuitable_targets_are_replaced() -> None:
    sent = {name: {"x": torch.randn(4)} for name in "abcde"}
    shared = torch.zeros(6)
    live = [shared[:4], shared[2:], torch.zeros(1).expand(4), torch.zeros(3), torch.zeros(4).half()]
    state = replicate(sent, {name: {"x": tensor} for name, tensor in zip(sent, live, strict=True)}, {})
    torch.testing.assert_close(state, sent, rtol=0, atol=0)


def test_memory_format_is_kept() -> None:
    sent = {"moment": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last)}
    torch.testing.assert_close(replicate(sent, {}, {}), sent, rtol=0, atol=0, check_stride=True)


def test_abort_ends_wait_for_lost_send() -> None:
    never = threading.Event()
    with single_rank_group(), pytest.raises(PeerGoneError, match="during a send"):
        abort_group(GroupSockets())
        Group(0, 1, torch.device("cpu")).wait_for_send(FakeWork(lambda: never.wait(20)))
    never.set()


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
