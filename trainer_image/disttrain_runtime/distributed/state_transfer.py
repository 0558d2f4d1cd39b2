"""Copies replicated state from the memory of surviving ranks to ranks that are new or behind.

Training resumes at the highest step that any rank has. The state travels as one byte stream in chunks, several of which
are in flight at a time. Large tensors are sent and received in place, and small ones are packed together. Both ends
compute a digest of the stream and compare it. Frozen parameters that the receiver already has are not sent.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TransferError
from disttrain_runtime.serialization.frozen import FrozenTensors, digest_each
from disttrain_runtime.serialization.structure import flatten_state, unflatten_state
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES, DTYPES_BY_NAME
from disttrain_runtime.system.buffers import view_bytes

CHUNK = 4 * 1024 * 1024
"""Bytes per message. Packing and hashing overlap with the transfer. Of 2 to 16 MiB, this was fastest on loopback."""
LARGE_TENSOR_BYTES = 256 * 1024
"""Tensors of this size are not packed with others, because the cost of a message is small in comparison."""
MAX_IN_FLIGHT = 4
"""Enough chunks in flight that the connection stays busy when a rank is scheduled late."""
NO_STATE = -1
"""The step number of a rank that has no state."""
_DIGEST_BYTES, _LENGTH_BYTES = 16, 8
_PendingChunk = tuple[dist.Work, Tensor]
"""A chunk in flight and its memory."""


@dataclass(frozen=True, slots=True)
class TransferPlan:
    """The step at which training resumes, and which rank sends its state to which."""

    step: int
    sources: Mapping[int, int]
    """The source rank for each destination rank."""
    group: int = 0
    """For sharded state, the ID of the process group that computed this step (see `buddy`)."""


def plan_state_transfer(steps: Sequence[int]) -> TransferPlan | None:
    """Assign an up-to-date source rank to each rank that is behind.

    Args:
        steps: The step of each rank's last sync point, or NO_STATE.

    Returns:
        The plan, which is identical on all ranks, or None if no rank has state.
    """
    newest = max(steps)
    if newest == NO_STATE:
        return None
    holders = [rank for rank, step in enumerate(steps) if step == newest]
    behind = [rank for rank, step in enumerate(steps) if step != newest]
    return TransferPlan(newest, {rank: holders[i % len(holders)] for i, rank in enumerate(behind)})


def send_missing_state(
    state: Mapping[str, Any],
    frozen: FrozenTensors,
    group: Group,
    destinations: Sequence[int],
    on_chunk: Callable[[], None],
) -> None:
    """Send nested state to ranks that call `recv_missing_state`, without the frozen tensors that they already have."""
    _, groups = flatten_state(state, merge_tied=True)
    digests = {
        key: digest_each({name: t for name, t in groups.get(key, {}).items() if name in names}, on_chunk)
        for key, names in frozen.items()
    }
    for rank in destinations:
        theirs = recv_state(group, rank)
        equal = {
            (key, name)
            for key, named in digests.items()
            for name, digest in named.items()
            if theirs.get(key, {}).get(name) == digest
        }
        send_state(state, group, rank, on_chunk, omitted=equal)


def recv_missing_state(
    frozen: FrozenTensors, group: Group, src_rank: int, on_chunk: Callable[[], None]
) -> dict[str, Any]:
    """Receive nested state, in which the tensors of `frozen` stand in for those that have the same values."""
    send_state({key: digest_each(tensors, on_chunk) for key, tensors in frozen.items()}, group, src_rank)
    return recv_state(group, src_rank, on_chunk, substitutes=frozen)


def send_state(
    state: Mapping[str, Any],
    group: Group,
    to: int,
    on_chunk: Callable[[], None] = lambda: None,
    omitted: Collection[tuple[str, str]] = (),
) -> None:
    """Send nested state, from CPU or GPU memory, to a rank that calls `recv_state`.

    `on_chunk` runs after each chunk. `omitted` has the top-level key and the name of each tensor that is not sent.
    """
    header, tensors = _encode_header(state, omitted)
    group.send(torch.tensor([len(header)]), to)
    group.send(torch.frombuffer(bytearray(header), dtype=torch.uint8), to)
    digest = xxhash.xxh3_128()
    views = [_as_bytes(tensor) for tensor in tensors]
    in_flight: deque[_PendingChunk] = deque()
    for segments in split_into_chunks([len(v) for v in views], CHUNK, LARGE_TENSOR_BYTES):
        chunk = _view_chunk(segments, views)
        chunk = _pack(segments, views) if chunk is None else chunk
        in_flight.append((group.start_send(chunk, to), chunk))
        digest.update(view_bytes(chunk))
        if len(in_flight) == MAX_IN_FLIGHT:
            _wait_for_oldest(in_flight, on_chunk)
    while in_flight:
        _wait_for_oldest(in_flight, on_chunk)
    group.send(torch.frombuffer(bytearray(digest.digest()), dtype=torch.uint8), to)


def recv_state(
    group: Group, src_rank: int, on_chunk: Callable[[], None] = lambda: None, substitutes: FrozenTensors | None = None
) -> dict[str, Any]:
    """Receive nested state into CPU memory. `on_chunk` runs after each chunk, and omitted tensors are `substitutes`.

    Raises:
        TransferError: The two ends computed different digests.
    """
    length = torch.zeros(1, dtype=torch.int64)
    group.receive(length, src_rank)
    header = torch.zeros(int(length), dtype=torch.uint8)
    group.receive(header, src_rank)
    structure, tensors = _decode_header(bytes(view_bytes(header)))
    views = [_as_bytes(tensor) for named in tensors.values() for tensor in named.values()]
    digest = xxhash.xxh3_128()
    plan = list(split_into_chunks([len(v) for v in views], CHUNK, LARGE_TENSOR_BYTES))
    in_flight: deque[_PendingChunk] = deque()
    for number, segments in enumerate(plan):
        while number + len(in_flight) < len(plan) and len(in_flight) < MAX_IN_FLIGHT:
            in_flight.append(_start_receive(plan[number + len(in_flight)], views, group, src_rank))
        chunk = _wait_for_oldest(in_flight, on_chunk)
        digest.update(view_bytes(chunk))
        if len(segments) > 1:
            _unpack(segments, views, chunk)
    sender_digest = torch.zeros(_DIGEST_BYTES, dtype=torch.uint8)
    group.receive(sender_digest, src_rank)
    if bytes(view_bytes(sender_digest)) != digest.digest():
        raise TransferError(f"state from rank {src_rank} arrived damaged: the digests differ")
    for key, local in (substitutes or {}).items():
        tensors[key] = {**local, **tensors.get(key, {})}
    return unflatten_state(structure, tensors)


def broadcast_state(state: Mapping[str, Any], group: Group, src_rank: int) -> Mapping[str, Any]:
    """Return the state of `src_rank` on every rank. Collective."""
    if group.rank == src_rank:
        header, sent = _encode_header(state)
        group.broadcast_bytes(header, src_rank)
        group.broadcast_tensors([tensor.detach().cpu() for tensor in sent], src_rank)
        return state
    structure, tensors = _decode_header(group.broadcast_bytes(None, src_rank))
    group.broadcast_tensors([tensor for named in tensors.values() for tensor in named.values()], src_rank)
    return unflatten_state(structure, tensors)


def gather_state(state: Mapping[str, Any], group: Group) -> list[Mapping[str, Any]]:
    """Return the state of every rank on rank zero, and an empty list elsewhere. Collective."""
    if not group.is_rank_zero:
        send_state(state, group, 0)
        return []
    return [state, *(recv_state(group, rank) for rank in range(1, group.world_size))]


def pack_state(state: Mapping[str, Any], max_bytes: int) -> Tensor | None:
    """Return small nested state as one uint8 tensor on the CPU, or None if that would exceed `max_bytes`."""
    header, tensors = _encode_header(state)
    prefix = bytearray(len(header).to_bytes(_LENGTH_BYTES, "little") + header)
    if len(prefix) + sum(tensor.nbytes for tensor in tensors) > max_bytes:
        return None
    return torch.cat([torch.frombuffer(prefix, dtype=torch.uint8), *(_as_bytes(tensor).cpu() for tensor in tensors)])


def unpack_state(packed: Tensor) -> dict[str, Any]:
    """Invert `pack_state`. The result shares no memory with `packed`."""
    offset = _LENGTH_BYTES + int.from_bytes(bytes(packed[:_LENGTH_BYTES].tolist()), "little")
    structure, tensors = _decode_header(bytes(packed[_LENGTH_BYTES:offset].tolist()))
    for view in (_as_bytes(tensor) for named in tensors.values() for tensor in named.values()):
        view.copy_(packed[offset : offset + len(view)])
        offset += len(view)
    return unflatten_state(structure, tensors)


@dataclass(frozen=True, slots=True)
class ChunkSegment:
    """A range of one tensor's bytes, and its offset in a chunk."""

    tensor: int
    start: int
    offset: int
    bytes: int


def split_into_chunks(sizes: Sequence[int], chunk: int, large: int) -> Iterator[list[ChunkSegment]]:
    """Split tensors of the given byte sizes into chunks, in order and without gaps.

    Args:
        sizes: The size of each tensor.
        chunk: The maximum size of a chunk.
        large: The size from which a tensor shares no chunk with another.
    """
    segments: list[ChunkSegment] = []
    offset = 0
    for tensor, size in enumerate(sizes):
        start = 0
        if size >= large and segments:
            yield segments
            segments, offset = [], 0
        while start < size:
            count = min(size - start, chunk - offset)
            segments.append(ChunkSegment(tensor, start, offset, count))
            start, offset = start + count, offset + count
            if offset == chunk or (size >= large and start == size):
                yield segments
                segments, offset = [], 0
    if segments:
        yield segments


def _encode_header(state: Mapping[str, Any], omitted: Collection[tuple[str, str]] = ()) -> tuple[bytes, list[Tensor]]:
    """Return the header that the receiver needs first, and the tensors in the order that it lists."""
    structure, groups = flatten_state(state, merge_tied=True)
    named = [
        (key, name, t) for key, tensors in groups.items() for name, t in tensors.items() if (key, name) not in omitted
    ]
    entries = [[key, name, DTYPE_NAMES[tensor.dtype], list(tensor.shape)] for key, name, tensor in named]
    header = json.dumps({"structure": structure.decode(), "tensors": entries}).encode()
    return header, [tensor for *_, tensor in named]


def _decode_header(header: bytes) -> tuple[bytes, dict[str, dict[str, Tensor]]]:
    """Return the structure in a header, and uninitialized tensors in the sender's order."""
    decoded = json.loads(header)
    tensors: dict[str, dict[str, Tensor]] = {}
    for key, name, dtype, shape in decoded["tensors"]:
        tensors.setdefault(key, {})[name] = torch.empty(shape, dtype=DTYPES_BY_NAME[dtype])
    return decoded["structure"].encode(), tensors


def _get_chunk_size(segments: Sequence[ChunkSegment]) -> int:
    return segments[-1].offset + segments[-1].bytes


def _view_chunk(segments: Sequence[ChunkSegment], views: Sequence[Tensor]) -> Tensor | None:
    """Return the chunk as a view of its tensor, if it is a single range of CPU memory."""
    first = segments[0]
    view = views[first.tensor]
    return view[first.start : first.start + first.bytes] if len(segments) == 1 and view.device.type == "cpu" else None


def _pack(segments: Sequence[ChunkSegment], views: Sequence[Tensor]) -> Tensor:
    buffer = torch.empty(_get_chunk_size(segments), dtype=torch.uint8)
    for p in segments:
        buffer[p.offset : p.offset + p.bytes].copy_(views[p.tensor][p.start : p.start + p.bytes])
    return buffer


def _start_receive(
    segments: Sequence[ChunkSegment], views: Sequence[Tensor], group: Group, src_rank: int
) -> _PendingChunk:
    chunk = _view_chunk(segments, views)
    chunk = torch.empty(_get_chunk_size(segments), dtype=torch.uint8) if chunk is None else chunk
    return group.start_receive(chunk, src_rank), chunk


def _wait_for_oldest(in_flight: deque[_PendingChunk], on_chunk: Callable[[], None]) -> Tensor:
    """Wait for the oldest chunk in flight and return it."""
    work, chunk = in_flight.popleft()
    work.wait()
    on_chunk()
    return chunk


def _unpack(segments: Sequence[ChunkSegment], views: Sequence[Tensor], chunk: Tensor) -> None:
    for p in segments:
        views[p.tensor][p.start : p.start + p.bytes].copy_(chunk[p.offset : p.offset + p.bytes])


def _as_bytes(tensor: Tensor) -> Tensor:
    """Return a tensor's bytes, as a view if the tensor is contiguous."""
    flat = tensor.detach().contiguous().reshape(-1)
    return flat.view(torch.uint8) if prod(tensor.shape) else flat.new_empty(0, dtype=torch.uint8)
