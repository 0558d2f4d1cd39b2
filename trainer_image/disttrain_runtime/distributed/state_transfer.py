"""Sends nested state or chunks of bytes from one rank to another, and packs small state into one tensor.

The state travels through host memory in bounded chunks, several of which are in flight at a time. Large tensors are
sent and received in place, and small ones are packed together. Both ends compute a digest of the stream and compare it.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TransferError
from disttrain_runtime.serialization.parts import flatten_to_bytes, split_into_chunks
from disttrain_runtime.serialization.structure import flatten_state, unflatten_state
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES, DTYPES_BY_NAME
from disttrain_runtime.system.buffers import view_bytes

CHUNK = 4 * 1024 * 1024
"""Bytes per message. Packing and hashing overlap with the transfer. Of 2 to 16 MiB, this was fastest on loopback."""
LARGE_TENSOR_BYTES = 256 * 1024
"""Tensors of this size are not packed with others, because the cost of a message is small in comparison."""
MAX_IN_FLIGHT = 4
"""Enough chunks in flight that the connection stays busy when a rank is scheduled late."""
_LENGTH_BYTES = 8
_CPU = torch.device("cpu")


def send_state(state: Mapping[str, Any], group: Group, to: int) -> None:
    """Send nested state to a rank that calls `recv_state`."""
    header, tensors = _encode_header(state)
    _send_bytes(header, group, to)
    send_chunks(tensors, group, to)


def recv_state(group: Group, src_rank: int) -> dict[str, Any]:
    """Receive nested state into new CPU memory.

    Raises:
        TransferError: The two ends computed different digests.
    """
    structure, tensors = _decode_header(_receive_bytes(group, src_rank))
    recv_chunks(_list_tensors(tensors), group, src_rank)
    return unflatten_state(structure, tensors)


def send_chunks(tensors: Iterable[Tensor], group: Group, to: int, on_chunk: Callable[[], None] = lambda: None) -> None:
    """Send tensors to a rank that calls `recv_chunks` with the same shapes, and call `on_chunk` after each chunk."""
    digest = xxhash.xxh3_128()

    def start(views: list[Tensor]) -> tuple[dist.Work, Tensor]:
        chunk = flatten_to_bytes(views[0]) if _is_direct(views) else _pack(views)
        work = group.start_send(chunk, to)
        digest.update(view_bytes(chunk))
        return work, chunk

    for _views, work, _chunk in _keep_in_flight(tensors, start):
        group.wait_for_send(work)
        on_chunk()
    _send_bytes(digest.digest(), group, to)


def recv_chunks(
    tensors: Iterable[Tensor], group: Group, src_rank: int, on_chunk: Callable[[], None] = lambda: None
) -> None:
    """Fill tensors in order, and call `on_chunk` after each chunk. Raises TransferError if the digests differ."""
    digest = xxhash.xxh3_128()

    def start(views: list[Tensor]) -> tuple[dist.Work, Tensor]:
        chunk = flatten_to_bytes(views[0]) if _is_direct(views) else _allocate_chunk(views)
        return group.start_receive(chunk, src_rank), chunk

    for views, work, chunk in _keep_in_flight(tensors, start):
        work.wait()
        digest.update(view_bytes(chunk))
        if not _is_direct(views):
            _unpack(views, chunk)
        on_chunk()
    if _receive_bytes(group, src_rank) != digest.digest():
        raise TransferError(f"state from rank {src_rank} arrived damaged: the digests differ")


def broadcast_state(state: Mapping[str, Any], group: Group, src_rank: int) -> Mapping[str, Any]:
    """Return the state of `src_rank` on every rank. Collective."""
    if group.rank == src_rank:
        header, sent = _encode_header(state)
        group.broadcast_bytes(header, src_rank)
        group.broadcast_tensors((tensor.cpu() for tensor in sent), src_rank)
        return state
    structure, tensors = _decode_header(group.broadcast_bytes(None, src_rank))
    group.broadcast_tensors(_list_tensors(tensors), src_rank)
    return unflatten_state(structure, tensors)


def split_state(state: Mapping[str, Any]) -> tuple[bytes, list[Tensor]]:
    """Return the start of the result of `pack_state`, and the tensors whose bytes follow it."""
    header, tensors = _encode_header(state)
    return len(header).to_bytes(_LENGTH_BYTES, "little") + header, tensors


def pack_state(state: Mapping[str, Any], max_bytes: int) -> Tensor | None:
    """Return small nested state as one uint8 tensor on the CPU, or None if that would exceed `max_bytes`."""
    prefix, tensors = split_state(state)
    if len(prefix) + sum(tensor.nbytes for tensor in tensors) > max_bytes:
        return None
    return _pack([torch.frombuffer(bytearray(prefix), dtype=torch.uint8), *tensors])


def unpack_state(packed: Tensor) -> dict[str, Any]:
    """Invert `pack_state`. The result shares no memory with `packed`."""
    offset = _LENGTH_BYTES + int.from_bytes(bytes(packed[:_LENGTH_BYTES].tolist()), "little")
    structure, tensors = _decode_header(bytes(packed[_LENGTH_BYTES:offset].tolist()))
    _unpack(_list_tensors(tensors), packed[offset:])
    return unflatten_state(structure, tensors)


def plan_chunks(tensors: Iterable[Tensor], max_bytes: int, large_bytes: int) -> Iterator[list[Tensor]]:
    """Yield the views that make up each chunk. They depend only on the shapes and dtypes of the tensors.

    Args:
        tensors: Dense tensors with any strides.
        max_bytes: The maximum size of a chunk.
        large_bytes: The size from which a view shares no chunk with another.
    """
    small: list[Tensor] = []
    size = 0
    for view in (view for tensor in tensors if tensor.numel() for view in split_into_chunks(tensor, max_bytes)):
        if view.nbytes >= large_bytes:
            yield [view]
            continue
        if size + view.nbytes > max_bytes:
            yield small
            small = []
            size = 0
        small.append(view)
        size += view.nbytes
    if small:
        yield small


def _keep_in_flight(
    tensors: Iterable[Tensor], start: Callable[[list[Tensor]], tuple[dist.Work, Tensor]]
) -> Iterator[tuple[list[Tensor], dist.Work, Tensor]]:
    """Start the operation of each chunk ahead of time, and yield its views, its work and its memory."""
    in_flight: deque[tuple[list[Tensor], dist.Work, Tensor]] = deque()
    for views in plan_chunks(tensors, CHUNK, LARGE_TENSOR_BYTES):
        in_flight.append((views, *start(views)))
        if len(in_flight) == MAX_IN_FLIGHT:
            yield in_flight.popleft()
    yield from in_flight


def _send_bytes(data: bytes, group: Group, to: int) -> None:
    group.send(torch.tensor([len(data)], device=_CPU), to)
    group.send(torch.frombuffer(bytearray(data), dtype=torch.uint8), to)


def _receive_bytes(group: Group, src_rank: int) -> bytes:
    length = torch.zeros(1, dtype=torch.int64, device=_CPU)
    group.receive(length, src_rank)
    data = bytearray(int(length))
    group.receive(torch.frombuffer(data, dtype=torch.uint8), src_rank)
    return bytes(data)


def _encode_header(state: Mapping[str, Any]) -> tuple[bytes, list[Tensor]]:
    """Return the header that the receiver needs first, and the tensors in the order that it lists."""
    structure, groups = flatten_state(state, merge_tied=True)
    entries = [[key, name, DTYPE_NAMES[t.dtype], t.shape] for key, named in groups.items() for name, t in named.items()]
    return json.dumps({"structure": structure.decode(), "tensors": entries}).encode(), _list_tensors(groups)


def _decode_header(header: bytes) -> tuple[bytes, dict[str, dict[str, Tensor]]]:
    """Return the structure in a header, and new CPU tensors to fill in the sender's order."""
    decoded = json.loads(header)
    tensors: dict[str, dict[str, Tensor]] = {}
    for key, name, dtype_name, shape in decoded["tensors"]:
        tensors.setdefault(key, {})[name] = torch.empty(shape, dtype=DTYPES_BY_NAME[dtype_name], device=_CPU)
    return decoded["structure"].encode(), tensors


def _list_tensors(tensors: Mapping[str, Mapping[str, Tensor]]) -> list[Tensor]:
    return [tensor for named in tensors.values() for tensor in named.values()]


def _is_direct(views: Sequence[Tensor]) -> bool:
    """Return whether the backend can use the chunk's own memory."""
    return len(views) == 1 and views[0].is_cpu and views[0].is_contiguous()


def _allocate_chunk(views: Sequence[Tensor]) -> Tensor:
    return torch.empty(sum(view.nbytes for view in views), dtype=torch.uint8, device=_CPU)


def _pair_with_bytes(views: Sequence[Tensor], chunk: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    filled = [view for view in views if view.numel()]
    return zip(filled, torch.split(chunk, [view.nbytes for view in filled]), strict=True)


def _pack(views: Sequence[Tensor]) -> Tensor:
    chunk = _allocate_chunk(views)
    for view, data in _pair_with_bytes(views, chunk):
        data.copy_(flatten_to_bytes(view))
    return chunk


def _unpack(views: Sequence[Tensor], chunk: Tensor) -> None:
    for view, data in _pair_with_bytes(views, chunk):
        if view.is_contiguous():
            flatten_to_bytes(view).copy_(data)
        else:
            view.copy_(data.clone().view(view.dtype).view(view.shape))  # The clone is aligned for the dtype.
