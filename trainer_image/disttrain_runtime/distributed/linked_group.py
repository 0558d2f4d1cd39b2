"""`LinkedGroup`: the runtime's handle on the process group of a script, which communicates over `Links`."""

from __future__ import annotations

import json
import os
import socket
import struct
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract import env
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.authentication import authenticate_peers
from disttrain_runtime.distributed.group import Group, SoloGroup
from disttrain_runtime.distributed.links import Links, Merge, receive_into, send_all
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.groups import get_default_store

_ROW = struct.Struct("=qq")
"""The rank and the length of a gathered message."""
_POLL_SECONDS = (0.001, 0.05)
"""The first and the longest interval at which the store is asked for the parent's address."""
_links: weakref.WeakKeyDictionary[dist.ProcessGroup, Links] = weakref.WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class _Listener:
    """Where a rank accepts the connections of its peers."""

    address: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class _Work:
    wait: Callable[[], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkedGroup(Group):
    """A group that has its own connections. It sends only CPU tensors, and a send may wait for its receiver."""

    links: Links
    channel_id: int

    @override
    def open_channel(self) -> LinkedGroup:
        return replace(self, channel_id=self.links.create_channel())

    @override
    def reduce_bytes_async(self, message: bytes, merge: Merge) -> Callable[[], bytes]:
        return self.links.start_reduce(message, merge, self.channel_id)

    @override
    def all_reduce_max_async(self, values: Sequence[int]) -> Callable[[], list[int]]:
        row = struct.Struct(f"={len(values)}q")
        wait = self.reduce_bytes_async(
            row.pack(*values), lambda rows: row.pack(*map(max, zip(*map(row.unpack, rows), strict=True)))
        )
        return lambda: list(row.unpack(wait()))

    @override
    def all_gather_tensor(self, row: Tensor) -> Tensor:
        table = bytearray(b"".join(self.all_gather_bytes(bytes(view_bytes(row.contiguous())))))
        return torch.frombuffer(table, dtype=row.dtype).view(self.world_size, -1)

    @override
    def all_gather_bytes(self, message: bytes) -> list[bytes]:
        return self._start_gather(message, to_all=True)()

    @override
    def gather_bytes_async(self, message: bytes) -> Callable[[], list[bytes]]:
        return self._start_gather(message, to_all=False)

    def _start_gather(self, message: bytes, *, to_all: bool) -> Callable[[], list[bytes]]:
        row = _ROW.pack(self.rank, len(message)) + message
        wait = self.links.start_reduce(row, b"".join, self.channel_id, to_all=to_all)
        return lambda: _split_rows(wait())

    @override
    def subscribe(self, receive: Callable[[int], None]) -> Callable[[int], None]:
        self.links.subscribe(self.channel_id, receive)
        return partial(self.links.publish, self.channel_id)

    @override
    def broadcast_bytes(self, data: bytes | None, src_rank: int = 0) -> bytes:
        return self.reduce_bytes_async(data if data and self.rank == src_rank else b"", b"".join)()

    @override
    def send(self, tensor: Tensor, to: int) -> None:
        send_all(self.links.connect(to, self.channel_id), view_bytes(tensor))

    @override
    def receive(self, tensor: Tensor, src_rank: int) -> None:
        receive_into(self.links.accept(src_rank, self.channel_id), view_bytes(tensor))

    @override
    def start_send(self, tensor: Tensor, to: int) -> Any:
        self.send(tensor, to)

    @override
    def wait_for_send(self, work: dist.Work) -> None:
        pass

    @override
    def start_receive(self, tensor: Tensor, src_rank: int) -> Any:
        return _Work(partial(self.receive, tensor, src_rank))


def _split_rows(table: bytes) -> list[bytes]:
    rows = {}
    end = 0
    while end < len(table):
        rank, size = _ROW.unpack_from(table, end)
        end += _ROW.size + size
        rows[rank] = table[end - size : end]
    return [rows[rank] for rank in sorted(rows)]


def link_ranks(device: torch.device) -> Group:
    """Return a new handle on the current default group, whoever created it. Collective.

    Args:
        device: The device on which this rank trains.

    Raises:
        PeerGoneError: A rank has died, or does not have the job's secret.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return SoloGroup(0, 1, device)
    world = dist.group.WORLD
    assert world is not None
    local_world_size = RankInfo.from_env(os.environ).local_world_size
    attach = partial(LinkedGroup, dist.get_rank(), dist.get_world_size(), device, local_world_size)
    if world not in _links:
        if "cpu:gloo" in dist.get_backend_config():
            authenticate_peers()  # The script's own messages use these connections.
        links = _links[world] = _connect_tree()
        weakref.finalize(world, links.close)
        listeners = attach(links=links, channel_id=links.create_channel()).all_gather(_Listener(links.address))
        links.addresses = {rank: listener.address for rank, listener in enumerate(listeners)}
    return attach(links=_links[world], channel_id=_links[world].create_channel())


def _connect_tree() -> Links:
    rank = dist.get_rank()
    links = Links(rank, dist.get_world_size(), *_find_own_host(), os.environ.get(env.JOB_SECRET, ""))
    store = get_default_store()
    attempt = store.add(f"disttrain/links/{rank}", 1)  # A script may create several groups with one store.
    store.set(f"disttrain/links/{rank}/{attempt}", json.dumps(links.address))
    if links.parent is not None:
        key = f"disttrain/links/{links.parent}/{attempt}"
        seconds, longest = _POLL_SECONDS
        while not store.check([key]):  # `get` would not notice a broken tree.
            if links.is_broken:
                raise PeerGoneError(f"rank {links.parent} has not joined")
            time.sleep(seconds)
            seconds = min(seconds * 1.2, longest)
        links.addresses[links.parent] = tuple(json.loads(store.get(key)))
    links.join_tree()
    return links


def _find_own_host() -> tuple[socket.AddressFamily, str]:
    """Return the address of the interface through which this pod reaches rank zero."""
    first = os.environ.get(env.ASSIGNED_ADDRESS) or os.environ.get("MASTER_ADDR", "127.0.0.1")
    try:
        family, kind, _, _, address = socket.getaddrinfo(first, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # This sends nothing.
            return family, probe.getsockname()[0]
    except OSError as error:
        raise PeerGoneError(f"rank 0 cannot be reached at {first} ({error})") from None
