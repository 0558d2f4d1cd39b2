"""Copies replicated state from the memory of surviving ranks to ranks that are new or behind.

Training resumes at the highest step that any rank has. The state travels in bounded chunks, several of which are in
flight at a time. Large tensors are sent and received in place, and small ones are packed together. Both ends compute
a digest of the stream and compare it. Frozen parameters that the receiver already has are not sent.
"""

from __future__ import annotations

import itertools
import json
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TransferError
from disttrain_runtime.serialization.digests import flatten_to_bytes, split_into_chunks
from disttrain_runtime.serialization.frozen import FrozenTensors, digest_each, identify_view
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
_LENGTH_BYTES = 8
_CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class TransferPlan:
    """The step at which training resumes, and which rank sends its state to which."""

    step: int
    sources: Mapping[int, int]
    """The source rank for each destination rank. A destination may pass the state on inside its pod."""
    group: int = 0
    """For sharded state, the ID of the process group that computed this step (see `buddy`)."""

    def find_survivor(self, rank: int) -> int:
        """Return the rank whose replicated state reaches `rank`."""
        return self.find_survivor(self.sources[rank]) if rank in self.sources else rank


def plan_state_transfer(steps: Sequence[int], local_world_size: int = 1) -> TransferPlan | None:
    """Assign a source to each rank that is behind, so that at most one copy travels to a pod.

    Args:
        steps: The step of each rank's last sync point, or NO_STATE.
        local_world_size: The number of consecutive ranks in one pod.

    Returns:
        The plan, which is identical on all ranks, or None if no rank has state.
    """
    newest = max(steps)
    if newest == NO_STATE:
        return None
    survivors = itertools.cycle(rank for rank, step in enumerate(steps) if step == newest)
    sources = {}
    for first in range(0, len(steps), local_world_size):
        pod = range(len(steps))[first : first + local_world_size]
        holders = deque(rank for rank in pod if steps[rank] == newest)
        for rank in (rank for rank in pod if steps[rank] != newest):
            sources[rank] = holders[0] if holders else next(survivors)
            holders.rotate(-1)
            holders.append(rank)  # The number of senders doubles in each round.
    return TransferPlan(newest, sources)


def replicate_state(
    state: Mapping[str, Any], frozen: FrozenTensors, plan: TransferPlan, group: Group, on_chunk: Callable[[], None]
) -> dict[str, Any]:
    """Carry out this rank's part of a plan, over NCCL if the group has it. All ranks that the plan names must call it.

    Args:
        state: On a survivor, the nested state to send. On a destination, the live tensors to overwrite, nested in
            the same way. Their values are undefined after an error.
        frozen: Tensors that are sent only if their values differ.
        plan: The result of `plan_state_transfer`.
        group: The current process group.
        on_chunk: Runs after each chunk.

    Returns:
        The survivor's state. A tensor that had no target is new, on the kind of device that it came from.

    Raises:
        TransferError: The two ends computed different digests.
    """
    transport = group.find_transport_device()
    if (source := plan.sources.get(group.rank)) is not None:
        send_state({key: digest_each(tensors, on_chunk) for key, tensors in frozen.items()}, group, source)
        targets = _select_targets(state)
        structure, tensors = _decode_header(_receive_bytes(group, source), targets, group.device)
        _receive_tensors(_list_tensors(tensors), group, source, transport, on_chunk)
        for key, local in frozen.items():
            tensors[key] = {**local, **tensors.get(key, {})}
        state = unflatten_state(structure, tensors)
    if destinations := [rank for rank, sender in plan.sources.items() if sender == group.rank]:
        tensors = flatten_state(state, merge_tied=True)[1]
        digests = {
            key: digest_each({name: t for name, t in tensors.get(key, {}).items() if name in names}, on_chunk)
            for key, names in frozen.items()
        }
        for rank in destinations:
            theirs = recv_state(group, rank)
            equal = {
                (key, name) for key, own in digests.items() for name, _ in own.items() & theirs.get(key, {}).items()
            }
            header, sent = _encode_header(state, equal)
            _send_bytes(header, group, rank)
            _send_tensors(sent, group, rank, transport, on_chunk)
    return dict(state)


def send_state(state: Mapping[str, Any], group: Group, to: int, on_chunk: Callable[[], None] = lambda: None) -> None:
    """Send nested state over gloo to a rank that calls `recv_state`. `on_chunk` runs after each chunk."""
    header, tensors = _encode_header(state)
    _send_bytes(header, group, to)
    _send_tensors(tensors, group, to, _CPU, on_chunk)


def recv_state(group: Group, src_rank: int, on_chunk: Callable[[], None] = lambda: None) -> dict[str, Any]:
    """Receive nested state into new CPU memory. `on_chunk` runs after each chunk.

    Raises:
        TransferError: The two ends computed different digests.
    """
    structure, tensors = _decode_header(_receive_bytes(group, src_rank))
    _receive_tensors(_list_tensors(tensors), group, src_rank, _CPU, on_chunk)
    return unflatten_state(structure, tensors)


def send_chunks(chunks: Iterable[Tensor], group: Group, to: int, on_chunk: Callable[[], None]) -> None:
    """Send uint8 CPU tensors of `CHUNK` bytes, or fewer in the last one, to a rank that calls `recv_chunks`."""
    _send_tensors(chunks, group, to, _CPU, on_chunk)


def recv_chunks(chunks: Iterable[Tensor], group: Group, src_rank: int, on_chunk: Callable[[], None]) -> None:
    """Fill such tensors in order, and call `on_chunk` after each. Raises TransferError if the digests differ."""
    _receive_tensors(chunks, group, src_rank, _CPU, on_chunk)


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
    return _pack([torch.frombuffer(prefix, dtype=torch.uint8), *tensors], _CPU)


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


def _select_targets(state: Mapping[str, Any]) -> FrozenTensors:
    """Return the tensors that can be overwritten. Of those that overlap, only one can, as the sender's may differ."""
    spans = [
        (tensor.data_ptr(), key, name, tensor)
        for key, named in flatten_state(state, merge_tied=True)[1].items()
        for name, tensor in named.items()
        if type(tensor) is Tensor and identify_view(tensor) and _find_strides(tensor) in (None, tensor.stride())
    ]
    targets: dict[str, dict[str, Tensor]] = {}
    end = 0
    for start, key, name, tensor in sorted(spans):
        if start >= end and not tensor.is_inference():
            targets.setdefault(key, {})[name] = tensor
            end = start + tensor.nbytes
    return targets


def _send_tensors(
    tensors: Iterable[Tensor], group: Group, to: int, transport: torch.device, on_chunk: Callable[[], None]
) -> None:
    digest = xxhash.xxh3_128()

    def start(views: list[Tensor]) -> tuple[dist.Work, Tensor]:
        chunk = flatten_to_bytes(views[0]) if _is_direct(views, transport) else _pack(views, transport)
        work = group.start_send(chunk, to)
        _update_digest(digest, chunk)
        return work, chunk

    for _, work, chunk in _keep_in_flight(tensors, start):
        if chunk.is_cpu:
            group.wait_for_send(work)
        else:
            work.wait()
            group.wait_for_device()
        on_chunk()
    _send_bytes(digest.digest(), group, to)


def _receive_tensors(
    tensors: Iterable[Tensor], group: Group, src_rank: int, transport: torch.device, on_chunk: Callable[[], None]
) -> None:
    digest = xxhash.xxh3_128()

    def start(views: list[Tensor]) -> tuple[dist.Work, Tensor]:
        chunk = flatten_to_bytes(views[0]) if _is_direct(views, transport) else _allocate_chunk(views, transport)
        return group.start_receive(chunk, src_rank), chunk

    for views, work, chunk in _keep_in_flight(tensors, start):
        work.wait()
        if not chunk.is_cpu:
            group.wait_for_device()
        _update_digest(digest, chunk)
        if not _is_direct(views, transport):
            _unpack(views, chunk)
        on_chunk()
    if _receive_bytes(group, src_rank) != digest.digest():
        raise TransferError(f"state from rank {src_rank} arrived damaged: the digests differ")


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


def _update_digest(digest: xxhash.xxh3_128, chunk: Tensor) -> None:
    if not chunk.is_cpu:  # Fetching the whole chunk would take longer than sending it, so only a sum is fetched.
        end = len(chunk) // 8 * 8
        words = (chunk.clone() if chunk.storage_offset() % 8 else chunk)[:end].view(torch.int64)
        chunk = torch.cat([words.sum(0, keepdim=True).view(torch.uint8), chunk[end:]]).cpu()
    digest.update(view_bytes(chunk))


def _send_bytes(data: bytes, group: Group, to: int) -> None:
    group.send(torch.tensor([len(data)], device=_CPU), to)
    group.send(torch.frombuffer(bytearray(data), dtype=torch.uint8), to)


def _receive_bytes(group: Group, src_rank: int) -> bytes:
    length = torch.zeros(1, dtype=torch.int64, device=_CPU)
    group.receive(length, src_rank)
    data = bytearray(int(length))
    group.receive(torch.frombuffer(data, dtype=torch.uint8), src_rank)
    return bytes(data)


def _encode_header(state: Mapping[str, Any], omitted: Collection[tuple[str, str]] = ()) -> tuple[bytes, list[Tensor]]:
    """Return the header that the receiver needs first, and the tensors in the order that it lists."""
    structure, groups = flatten_state(state, merge_tied=True)
    named = [
        (key, name, t) for key, tensors in groups.items() for name, t in tensors.items() if (key, name) not in omitted
    ]
    entries = [[key, name, DTYPE_NAMES[t.dtype], t.shape] for key, name, t in named]
    layouts = [[_find_strides(tensor), tensor.is_cuda] for *_, tensor in named]
    header = json.dumps({"structure": structure.decode(), "tensors": entries, "layouts": layouts}).encode()
    return header, [tensor for *_, tensor in named]


def _find_strides(tensor: Tensor) -> tuple[int, ...] | None:
    """Return the strides of a dense copy, unless they are the default. Fused optimizers need those of a parameter."""
    return None if tensor.is_contiguous() else torch.empty_like(tensor, device="meta").stride()


def _decode_header(
    header: bytes, targets: FrozenTensors | None = None, device: torch.device = _CPU
) -> tuple[bytes, dict[str, dict[str, Tensor]]]:
    """Return the structure in a header, and the tensors to fill in the sender's order.

    Without `targets`, all of them are new and contiguous. New tensors that come from a GPU are on `device`.
    """
    decoded = json.loads(header)
    tensors: dict[str, dict[str, Tensor]] = {}
    for index, (key, name, dtype_name, shape) in enumerate(decoded["tensors"]):
        strides, is_on_gpu = decoded["layouts"][index] if targets is not None else (None, False)
        dtype = DTYPES_BY_NAME[dtype_name]
        tensor = (targets or {}).get(key, {}).get(name)
        if tensor is None or (tensor.dtype, list(tensor.shape), tensor.is_cuda) != (dtype, shape, is_on_gpu):
            tensor = torch.empty(shape, dtype=dtype, device=device if is_on_gpu else _CPU)
            if strides is not None:
                tensor = tensor.as_strided(shape, strides)
        tensors.setdefault(key, {})[name] = tensor
    return decoded["structure"].encode(), tensors


def _list_tensors(tensors: FrozenTensors) -> list[Tensor]:
    return [tensor for named in tensors.values() for tensor in named.values()]


def _is_direct(views: Sequence[Tensor], transport: torch.device) -> bool:
    """Return whether the backend can use the chunk's own memory."""
    return len(views) == 1 and views[0].device == transport and views[0].is_contiguous()


def _allocate_chunk(views: Sequence[Tensor], device: torch.device) -> Tensor:
    return torch.empty(sum(view.nbytes for view in views), dtype=torch.uint8, device=device)


def _pair_with_bytes(views: Sequence[Tensor], chunk: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    filled = [view for view in views if view.numel()]
    return zip(filled, torch.split(chunk, [view.nbytes for view in filled]), strict=True)


def _pack(views: Sequence[Tensor], device: torch.device) -> Tensor:
    chunk = _allocate_chunk(views, device)
    for view, data in _pair_with_bytes(views, chunk):
        data.copy_(flatten_to_bytes(view))
    return chunk


def _unpack(views: Sequence[Tensor], chunk: Tensor) -> None:
    for view, data in _pair_with_bytes(views, chunk):
        if view.is_contiguous():
            flatten_to_bytes(view).copy_(data)
        else:
            view.copy_(data.clone().view(view.dtype).view(view.shape))  # The clone is aligned for the dtype.
