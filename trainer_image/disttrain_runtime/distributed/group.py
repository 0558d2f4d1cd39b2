"""`Group`, the runtime's handle on the default process group, and the function that leaves a group.

`Group` offers the small collectives that recovery and checkpoints need. It avoids torch's object collectives, which use
pickle: anything that is not a tensor travels as a dataclass in JSON (`serialization.records`), or as bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import cast
from weakref import WeakMethod

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.distributed.authentication import authenticate_peers
from disttrain_runtime.distributed.links import Links
from disttrain_runtime.distributed.other_streams import OTHER_STREAMS
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.serialization.records import RecordT, decode_record, encode_record
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads
from disttrain_runtime.torch_compat.devices import list_used_gpus
from disttrain_runtime.torch_compat.groups import list_cuda_backends, list_process_groups

CHUNK = 64 * 1024 * 1024
"""Bytes per broadcast. This is large enough for full bandwidth, and small enough that no rank needs the state twice."""


@dataclass(frozen=True, slots=True)
class Group:
    """The ranks of one incarnation.

    Except for sends and receives, all ranks must call each method in the same order.
    """

    rank: int
    world_size: int
    device: torch.device
    local_world_size: int = 1
    """The number of ranks in one pod."""
    channel: dist.ProcessGroup | None = None
    """A separate process group for sends and receives, or None to use the default group."""

    @property
    def is_rank_zero(self) -> bool:
        """Whether this is the rank that reports progress and commits checkpoints."""
        return self.rank == 0

    def open_channel(self) -> Group:
        """Return the same group for messages that must not mix with the messages of this one. Collective.

        With gloo, only sends and receives are kept apart.
        """
        return replace(self, channel=new_p2p_group())

    def all_gather(self, record: RecordT) -> list[RecordT]:
        """Return the dataclass of each rank. See `encode_record` for the types of its fields. Collective."""
        return [decode_record(type(record), data) for data in self.all_gather_bytes(encode_record(record))]

    def gather(self, record: RecordT) -> list[RecordT]:
        """Return the dataclass of each rank on rank zero. The other ranks may get an empty list. Collective."""
        return [decode_record(type(record), data) for data in self.gather_bytes(encode_record(record))]

    def broadcast(self, record: RecordT | None, kind: type[RecordT] | None = None) -> RecordT:
        """Return the dataclass of rank zero on every rank. Collective.

        Args:
            record: This rank's own record. The other ranks may pass None.
            kind: The class of the record, which is required if a rank passes None.
        """
        assert record is not None or (kind is not None and not self.is_rank_zero)
        data = self.broadcast_bytes(encode_record(record) if self.is_rank_zero else None)
        return decode_record(kind or cast("type[RecordT]", type(record)), data)

    def all_reduce_max(self, values: Sequence[int]) -> list[int]:
        """Return the maximum of each value over all ranks. Collective."""
        return self.all_reduce_max_async(values)()

    def all_reduce_max_async(self, values: Sequence[int]) -> Callable[[], list[int]]:
        """Start `all_reduce_max`, and return a function that waits for the result. Collective."""
        rows, work = all_gather_async(torch.tensor(values, dtype=torch.int64))

        def wait() -> list[int]:
            work.wait()
            return [int(v) for v in rows.amax(0).tolist()]

        return wait

    def all_gather_int(self, value: int) -> list[int]:
        """Return the value of each rank. Collective."""
        return [row[0] for row in self.all_gather_ints([value])]

    def all_gather_ints(self, row: Sequence[int]) -> list[list[int]]:
        """Return the values of each rank, which must all pass the same number of them. Collective."""
        gathered: list[list[int]] = self.all_gather_tensor(torch.tensor(row, dtype=torch.int64)).tolist()
        return gathered

    def all_gather_tensor(self, row: Tensor) -> Tensor:
        """Return a small CPU tensor of shape (n,) from each rank, as one of shape (world_size, n). Collective."""
        rows, work = all_gather_async(row)
        work.wait()
        return rows

    def all_gather_bytes(self, message: bytes) -> list[bytes]:
        """Return the message of each rank. The lengths may differ. Collective."""
        lengths = self.all_gather_int(len(message))
        table = self.all_gather_tensor(torch.frombuffer(bytearray(message.ljust(max(1, *lengths))), dtype=torch.uint8))
        return [bytes(view_bytes(row)[:length]) for row, length in zip(table, lengths, strict=True)]

    def gather_bytes(self, message: bytes) -> list[bytes]:
        """Return the message of each rank on rank zero. The other ranks may get an empty list. Collective."""
        return self.gather_bytes_async(message)()

    def gather_bytes_async(self, message: bytes) -> Callable[[], list[bytes]]:
        """Start `gather_bytes`, and return a function that waits for the result. Collective."""
        return self.all_gather_bytes(message).copy

    def subscribe(self, receive: Callable[[int], None]) -> Callable[[int], None]:
        """Return a function with which any rank passes a number to `receive` on all ranks. See `Links.publish`."""
        raise NotImplementedError("gloo cannot reach a rank that does not wait for a message")

    def reduce_bytes_async(self, message: bytes, merge: Callable[[Sequence[bytes]], bytes]) -> Callable[[], bytes]:
        """Start combining the messages of all ranks, and return a function that waits for the result. Collective."""
        merged = merge(self.all_gather_bytes(message))
        return lambda: merged

    def send(self, tensor: Tensor, to: int) -> None:
        """Send a CPU tensor to the rank `to`."""
        self.wait_for_send(require_work(dist.isend(tensor, dst=to, group=self.channel)))

    def receive(self, tensor: Tensor, src_rank: int) -> None:
        """Receive into a CPU tensor."""
        dist.recv(tensor, src=src_rank, group=self.channel)

    def start_send(self, tensor: Tensor, to: int) -> dist.Work:
        """Start sending a CPU tensor, which must not change until the work completes."""
        return require_work(dist.isend(tensor, dst=to, group=self.channel))

    def wait_for_send(self, work: dist.Work) -> None:
        """Wait for the result of `start_send`."""
        work.wait()

    def start_receive(self, tensor: Tensor, src_rank: int) -> dist.Work:
        """Start receiving into a CPU tensor."""
        return require_work(dist.irecv(tensor, src=src_rank, group=self.channel))

    def sum_floats(self, values: Sequence[float] | Tensor) -> list[float]:
        """Return the sum of each value over all ranks, in double precision. Collective."""
        return [float(v) for v in self.all_gather_floats(values).sum(0).tolist()]

    def all_gather_floats(self, values: Sequence[float] | Tensor) -> Tensor:
        """Return the values of all ranks as a float64 tensor of shape (world_size, len(values)). Collective."""
        return self.all_gather_tensor(torch.as_tensor(values, dtype=torch.float64).cpu())

    def broadcast_bytes(self, data: bytes | None, src_rank: int = 0) -> bytes:
        """Return the bytes of `src_rank` on every rank. Collective."""
        length = torch.tensor([len(data) if data is not None else 0], dtype=torch.int64)
        dist.broadcast(length, src=src_rank)
        buffer = bytearray(data) if self.rank == src_rank and data is not None else bytearray(int(length.item()))
        if buffer:
            flat = torch.frombuffer(buffer, dtype=torch.uint8)
            for start in range(0, len(buffer), CHUNK):
                dist.broadcast(flat[start : start + CHUNK], src=src_rank)
        return bytes(buffer)

    def broadcast_tensors(self, tensors: Iterable[Tensor], src_rank: int = 0) -> None:
        """Overwrite the tensors with the tensors of `src_rank`. Collective.

        They travel as bytes, because gloo does not support every dtype.
        """
        for tensor in tensors:
            flat = tensor.detach().contiguous()
            if flat.numel():
                dist.broadcast(flat.view(-1).view(torch.uint8), src=src_rank)
            if flat.data_ptr() != tensor.data_ptr():
                tensor.detach().copy_(flat)

    def wait_for_device(self) -> None:
        """Wait for the GPUs of this process, before the results of their kernels and collectives are saved.

        Raises:
            PeerGoneError: NCCL has failed. Those results are undefined, and torch ends the process only later.
        """
        if self.device.type == "cuda":
            for index in list_used_gpus():
                torch.cuda.current_stream(index).synchronize()
            OTHER_STREAMS.wait()
            if error := find_backend_error():
                raise PeerGoneError(error)

    def barrier(self) -> None:
        """Wait for all ranks. Collective."""
        self.all_reduce_max([0])


class SoloGroup(Group):
    """The only rank of a program that has no process group. It cannot send, receive or broadcast tensors."""

    @override
    def open_channel(self) -> Group:
        return self

    @override
    def all_gather_bytes(self, message: bytes) -> list[bytes]:
        return [message]

    @override
    def subscribe(self, receive: Callable[[int], None]) -> Callable[[int], None]:
        method = WeakMethod(receive)  # The subscriber keeps the result, which must not form a reference cycle.
        return lambda number: (method() or (lambda _: None))(number)

    @override
    def all_reduce_max_async(self, values: Sequence[int]) -> Callable[[], list[int]]:
        return lambda: [int(value) for value in values]

    @override
    def all_gather_tensor(self, row: Tensor) -> Tensor:
        return row.unsqueeze(0)

    @override
    def broadcast_bytes(self, data: bytes | None, src_rank: int = 0) -> bytes:
        return data or b""


@dataclass(frozen=True, slots=True)
class WorkerGroups:
    """The groups of a rank whose worker has further ranks with the same values.

    A collective over this pair has one participant per worker. The first rank of `inside` communicates over `between`,
    and then passes the result on, so each value leaves a worker only once.

    Attributes:
        inside: The ranks of this worker that hold the same shard of the model.
        between: The ranks that have this rank's position in their workers.
    """

    inside: dist.ProcessGroup
    between: dist.ProcessGroup

    @property
    def is_sender(self) -> bool:
        """Whether this rank communicates for its worker."""
        return self.inside.rank() == 0

    def start_broadcast(self, result: Tensor) -> dist.Work:
        """Start to overwrite a tensor with that of the sender. Collective within the worker."""
        return require_work(dist.broadcast(result, group=self.inside, group_src=0, async_op=True))


Peers = dist.ProcessGroup | WorkerGroups | None
"""The participants of a collective. None stands for the default group."""


def count_peers(over: Peers) -> int:
    """Return the number of participants, including this one."""
    return dist.get_world_size(over.between if isinstance(over, WorkerGroups) else over)


def all_reduce_async(message: Tensor, over: Peers = None) -> dist.Work:
    """Start to sum a tensor in place. Collective. Between workers, the sender waits for the sum."""
    if not isinstance(over, WorkerGroups):
        return require_work(dist.all_reduce(message, group=over, async_op=True))
    if over.is_sender:
        dist.all_reduce(message, group=over.between)
    return over.start_broadcast(message)


def all_gather_async(message: Tensor, over: Peers = None) -> tuple[Tensor, dist.Work]:
    """Start an all-gather of a small tensor. Collective.

    gloo's all-gather uses a ring, in which N - 1 messages wait for each other, and its all-reduce needs twice as many.
    On a CPU this function sends to every rank directly, which takes the time of one message on a slow link.

    Args:
        message: A tensor of shape (n,), with the same n on all ranks.
        over: The participants.

    Returns:
        A tensor of shape (ranks, n), which is filled when the work completes, and the work.
    """
    ranks = count_peers(over)
    if isinstance(over, WorkerGroups) and over.is_sender:
        rows, gathering = all_gather_async(message, over.between)
        gathering.wait()
        return rows, over.start_broadcast(rows)
    rows = message.new_empty(ranks, message.numel())
    if isinstance(over, WorkerGroups):
        return rows, over.start_broadcast(rows)
    if message.device.type == "cpu":
        work = dist.all_to_all_single(rows, message.expand(ranks, -1).contiguous(), group=over, async_op=True)
    else:
        work = dist.all_gather_into_tensor(rows.view(-1), message, group=over, async_op=True)
    return rows, require_work(work)


SMALL_MESSAGE_BYTES = 256 * 1024
"""The most bytes that a rank sends to avoid the ring. They take 0.2 ms at 10 Gbit/s.

A ring of four ranks needs a dozen consecutive messages instead.
"""


def all_reduce_sum(message: Tensor, over: Peers = None) -> None:
    """Sum a tensor of shape (n,) in place over the group `over`, with identical bits on all ranks. Collective."""
    num_peers = count_peers(over) - 1
    if message.device.type != "cpu" or num_peers * message.numel() * message.element_size() > SMALL_MESSAGE_BYTES:
        all_reduce_async(message, over).wait()
        return
    rows, work = all_gather_async(message, over)
    work.wait()
    torch.sum(rows, 0, out=message)


def new_p2p_group() -> dist.ProcessGroup:
    """Create a gloo group for background threads, so that their messages never mix with the loop's. Collective."""
    with batch_scheduled_threads():
        group = dist.new_group(backend="gloo")
    assert isinstance(group, dist.ProcessGroup), "every rank is in it"
    authenticate_peers(group)  # Its connections are new, and their addresses came through the store.
    return group


def require_work(work: dist.Work | None) -> dist.Work:
    """Return `work`, which torch sets to None only for a rank outside the group."""
    if work is None:
        raise RuntimeError("this rank is not in the group")
    return work


def find_backend_error() -> str:
    """Return the error that NCCL has recorded for any group, or an empty string."""
    for backend in (backend for group in list_process_groups() for backend in list_cuda_backends(group)):
        with suppress(AttributeError, RuntimeError):  # The backend does not record errors.
            if (name := backend.get_error().name) != "SUCCESS":
                return f"NCCL has reported {name} for a collective. Set NCCL_DEBUG to WARN to log the cause"
    return ""


_left_groups: list[dist.ProcessGroup] = []
"""The groups that this rank has left. They are never released, because gloo's destructor waits for pending work, and
work whose completion was lost with a connection never ends (docs/design/0018)."""


def leave_group() -> None:
    """Unregister all process groups, but keep the objects alive until the process ends."""
    if dist.is_initialized():
        if Links.latest is not None:
            Links.latest.close()
        _left_groups.extend(list_process_groups())
        dist.destroy_process_group()
