"""Tests the runtime's own connections, between ranks that are threads."""

from __future__ import annotations

import socket

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.distributed import links as module
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.recovery.sync.comparison import Comparison, start_comparison
from disttrain_runtime.recovery.sync.coordinator import StepCoordinator
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("size", [1, 2, 5, 6, 21, 22, 40])
def test_collectives(size: int) -> None:
    messages = [bytes([rank]) * rank for rank in range(size)]
    records = [FileEntry("file", rank, "") for rank in range(size)]

    def run(group: LinkedGroup) -> None:
        rank = group.rank
        assert group.all_reduce_max([rank, -rank, -(2**62)]) == [size - 1, 0, -(2**62)]
        assert group.all_gather_bytes(messages[rank]) == messages
        assert group.gather_bytes(messages[rank]) == ([] if rank else messages)
        assert group.all_gather_ints([rank, 7]) == [[peer, 7] for peer in range(size)]
        assert group.sum_floats([rank / 2]) == [size * (size - 1) / 4]
        assert group.broadcast_bytes(messages[rank], size - 1) == messages[-1]
        assert group.broadcast_bytes(None if rank else b"first") == b"first"
        assert group.all_gather(records[rank]) == records
        assert group.gather(records[rank]) == ([] if rank else records)
        assert group.broadcast(records[rank]) == group.broadcast(None if rank else records[0], FileEntry) == records[0]

    with link_threads(size) as groups:
        run_ranks(groups, run)


def test_messages_may_exceed_socket_buffers() -> None:
    """Results go down the tree while the inputs of another channel go up."""
    message = bytes(8 * 1024 * 1024)

    def run(group: LinkedGroup) -> list[int]:
        channels = [group.open_channel() for _ in range(3)]
        waits = [channel.reduce_bytes_async(message, max) for channel in channels]
        return [len(wait()) for wait in waits]

    with link_threads(6) as groups:
        assert run_ranks(groups, run) == [[len(message)] * 3] * 6


def test_channels_are_independent() -> None:
    def run(group: LinkedGroup) -> list[list[int]]:
        starts = [(group, 100), (group.open_channel(), 200)]
        order = starts if group.rank % 2 else starts[::-1]
        waits = {base + i: g.all_reduce_max_async([base + i * group.rank]) for g, base in order for i in (1, 2)}
        return [waits[key]() for key in (201, 101, 102, 202)]

    with link_threads(7) as groups:
        assert run_ranks(groups, run) == [[[206], [106], [112], [212]]] * 7


def test_tensor_reaches_its_receiver() -> None:
    sent, received = torch.arange(5), torch.zeros(5, dtype=torch.int64)
    with link_threads(7) as groups:
        groups[6].send(sent, 2)
        groups[2].receive(received, 6)
    assert received.tolist() == sent.tolist()


@pytest.mark.parametrize("num_shards", [1, 2, 6])
def test_comparison_covers_only_replicas(num_shards: int) -> None:
    def run(group: LinkedGroup) -> Comparison:
        rank = group.rank
        checksums = {"equal": "a", "shard": rank % 2, "last": rank == 5} | ({"missing": 1} if rank != 3 else {})
        return start_comparison(group, [rank, rank == 4], checksums, num_shards)()

    differing = {1: {"shard", "last", "missing"}, 2: {"last", "missing"}, 6: set()}[num_shards]
    with link_threads(6) as groups:
        assert run_ranks(groups, run) == [Comparison([5, 1], frozenset(differing))] * 6


@pytest.mark.parametrize("dead", [0, 1, 21], ids=["root", "inner", "leaf"])
def test_all_ranks_learn_of_a_death(dead: int) -> None:
    def run(group: LinkedGroup) -> None:
        if group.rank == dead:
            group.links.close()
        with pytest.raises(PeerGoneError):
            group.barrier()
        with pytest.raises(PeerGoneError):
            group.open_channel().receive(torch.zeros(1), dead)
        assert group.links.is_broken

    with link_threads(22) as groups:
        run_ranks(groups, run)


@pytest.mark.parametrize("attempt", range(5))
def test_result_arrives_although_peers_exit(attempt: int) -> None:
    def run(group: LinkedGroup) -> list[int]:
        result = group.all_reduce_max([group.rank])
        group.links.close()
        return result

    with link_threads(22) as groups:
        assert run_ranks(groups, run) == [[21]] * 22


def measure_step(size: int, monkeypatch: pytest.MonkeyPatch) -> tuple[int, int]:
    """Return the most connections that a rank has, and the most bytes that one sends at a barrier."""
    sent: list[tuple[socket.socket, int]] = []
    send_all = module.send_all

    def count(connection: socket.socket, data: bytes) -> None:
        sent.append((connection, len(data)))
        send_all(connection, data)

    def run_barrier(group: LinkedGroup) -> None:
        if group.is_rank_zero:
            coordinators[0].request()
        group.barrier()
        assert coordinators[group.rank].advance()
        start_comparison(group, [0] * 9, {"": "0123456789abcdef"})()

    with link_threads(size, 2) as groups, monkeypatch.context() as patches:
        coordinators = list(map(StepCoordinator, groups))
        patches.setattr(module, "send_all", count)
        run_ranks(groups, run_barrier)
        sockets = [group.links._sockets for group in groups]
        return max(map(len, sockets)), max(sum(n for used, n in sent if used in own) for own in sockets)


def test_cost_per_rank_does_not_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only from 9 ranks on does the tree have a rank with a parent and four children."""
    connections, sent = measure_step(10, monkeypatch)
    assert measure_step(64, monkeypatch) == (connections, sent)
    assert connections == 5
    assert sent < 1024
