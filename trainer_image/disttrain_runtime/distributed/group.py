"""`Group`, the runtime's handle on the default process group, and the functions that abort and leave a group.

`Group` offers the small collectives that recovery and checkpoints need. It avoids torch's object collectives, which use
pickle: anything that is not a tensor travels as bytes.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.authentication import authenticate_peers
from disttrain_runtime.distributed.links import Links
from disttrain_runtime.distributed.results import RESULTS
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads
from disttrain_runtime.torch_compat.groups import get_cuda_backend, list_process_groups

CHUNK = 64 * 1024 * 1024
"""Bytes per broadcast. This is large enough for full bandwidth, and small enough that no rank needs the state twice."""
_LENGTH = struct.Struct("=q")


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
    _row_bytes: dict[str, int] = field(default_factory=dict, init=False, repr=False, compare=False)
    """The room that `all_gather_bytes` provides for each kind of message."""

    @property
    def is_rank_zero(self) -> bool:
        """Whether this is the rank that reports progress and commits checkpoints."""
        return self.rank == 0

    def open_channel(self) -> Group:
        """Return the same group for messages that must not mix with those of this one. Collective.

        With gloo, only sends and receives are kept apart.
        """
        return replace(self, channel=new_p2p_group())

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
        gathered: list[list[int]] = self.all_gather(torch.tensor(row, dtype=torch.int64)).tolist()
        return gathered

    def all_gather(self, row: Tensor) -> Tensor:
        """Return a small CPU tensor of shape (n,) from each rank, as one of shape (world_size, n). Collective."""
        rows, work = all_gather_async(row)
        work.wait()
        return rows

    def all_gather_bytes(self, message: bytes, kind: str = "") -> list[bytes]:
        """Return the message of each rank. The lengths may differ. Collective.

        This takes one round, and a second one if a message is much longer than the previous ones of the same `kind`.
        """
        while True:
            room = self._row_bytes.get(kind, 0)
            row = bytearray(_LENGTH.pack(len(message)) + message[:room].ljust(room, b"\0"))
            table = self.all_gather(torch.frombuffer(row, dtype=torch.uint8))
            rows = [bytes(view_bytes(received)) for received in table]
            lengths = [_LENGTH.unpack_from(received)[0] for received in rows]
            self._row_bytes[kind] = max(lengths) + max(lengths) // 8
            if max(lengths) <= room:
                return [data[_LENGTH.size :][:length] for data, length in zip(rows, lengths, strict=True)]

    def gather_bytes(self, message: bytes) -> list[bytes]:
        """Return the message of each rank on rank zero. The other ranks may get an empty list. Collective."""
        return self.all_gather_bytes(message)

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
        """Wait for a send of a CPU tensor.

        gloo can lose a send whose receiver has died, and nothing ends the wait for it (docs/design/0018). So a thread
        waits, which is left behind in that case.

        Raises:
            PeerGoneError: The group was aborted.
        """
        world = dist.group.WORLD
        errors: list[Exception] = []

        def wait() -> None:
            try:
                work.wait()
            except Exception as error:
                errors.append(error)

        thread = threading.Thread(target=wait, name="gloo-send", daemon=True)
        thread.start()
        while thread.is_alive():
            thread.join(MONITOR_SECONDS)
            if thread.is_alive() and world in _aborted_worlds:
                raise PeerGoneError("the process group was aborted during a send")
        if errors:
            raise errors.pop()

    def start_receive(self, tensor: Tensor, src_rank: int) -> dist.Work:
        """Start receiving into a CPU tensor."""
        return require_work(dist.irecv(tensor, src=src_rank, group=self.channel))

    def sum_floats(self, values: Sequence[float] | Tensor) -> list[float]:
        """Return the sum of each value over all ranks, in double precision. Collective."""
        return [float(v) for v in self.all_gather_floats(values).sum(0).tolist()]

    def all_gather_floats(self, values: Sequence[float] | Tensor) -> Tensor:
        """Return the values of all ranks as a float64 tensor of shape (world_size, len(values)). Collective."""
        return self.all_gather(torch.as_tensor(values, dtype=torch.float64).cpu())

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
        """Overwrite the tensors with those of `src_rank`. Collective.

        They travel as bytes, because gloo does not support every dtype.
        """
        for tensor in tensors:
            flat = tensor.detach().contiguous()
            if flat.is_cuda and self.rank != src_rank:
                flat = torch.empty_like(flat)  # An aborted broadcast must not overwrite the tensor.
            if flat.numel():
                dist.broadcast(flat.view(-1).view(torch.uint8), src=src_rank)
            if flat.data_ptr() != tensor.data_ptr():
                self.confirm_collectives()
                tensor.detach().copy_(flat)
        self.wait_for_device()

    def wait_for_device(self) -> None:
        """Wait for the collectives on the current CUDA stream. Call this before their results become part of the state.

        On a CPU this does nothing, because every collective is waited for and raises its own errors.

        Raises:
            PeerGoneError: The group was aborted. torch does not report that, and would continue with partial results.
        """
        if self.device.type == "cuda":
            RESULTS.confirm(self.device)

    def confirm_collectives(self) -> None:
        """Like `wait_for_device`, but only if a GPU collective has started since the last wait."""
        if RESULTS.has_unconfirmed():
            self.wait_for_device()

    def barrier(self) -> None:
        """Wait for all ranks. Collective."""
        self.all_reduce_max([0])


class SoloGroup(Group):
    """The only rank of a program that has no process group. It supports the gathers and `broadcast_bytes`."""

    @override
    def open_channel(self) -> Group:
        return self

    @override
    def all_gather_bytes(self, message: bytes, kind: str = "") -> list[bytes]:
        return [message]

    @override
    def all_reduce_max_async(self, values: Sequence[int]) -> Callable[[], list[int]]:
        return lambda: [int(value) for value in values]

    @override
    def all_gather(self, row: Tensor) -> Tensor:
        return row.unsqueeze(0)

    @override
    def broadcast_bytes(self, data: bytes | None, src_rank: int = 0) -> bytes:
        return data or b""


def all_gather_async(message: Tensor, over: dist.ProcessGroup | None = None) -> tuple[Tensor, dist.Work]:
    """Start an all-gather of a small tensor. Collective.

    gloo's all-gather uses a ring, in which N - 1 messages wait for each other, and its all-reduce needs twice as many.
    On a CPU this function sends to every rank directly, which takes the time of one message on a slow link.

    Args:
        message: A tensor of shape (n,), with the same n on all ranks.
        over: The process group, or None for the default group.

    Returns:
        A tensor of shape (ranks, n), which is filled when the work completes, and the work.
    """
    ranks = dist.get_world_size(over)
    rows = message.new_empty(ranks, message.numel())
    if message.device.type == "cpu":
        work = dist.all_to_all_single(rows, message.expand(ranks, -1).contiguous(), group=over, async_op=True)
    else:
        work = dist.all_gather_into_tensor(rows.view(-1), message, group=over, async_op=True)
    return rows, require_work(work)


SMALL_MESSAGE_BYTES = 256 * 1024
"""The most bytes that a rank sends to avoid the ring. They take 0.2 ms at 10 Gbit/s.

A ring of four ranks needs a dozen consecutive messages instead.
"""


def all_reduce_sum(message: Tensor, over: dist.ProcessGroup | None = None) -> None:
    """Sum a tensor of shape (n,) in place over the group `over`, with identical bits on all ranks. Collective."""
    num_peers = dist.get_world_size(over) - 1
    if message.device.type != "cpu" or num_peers * message.numel() * message.element_size() > SMALL_MESSAGE_BYTES:
        dist.all_reduce(message, group=over)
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


def abort_group(sockets: GroupSockets, reason: str = "") -> None:
    """Make all pending collectives of the current group fail, here and on its peers. Any thread may call this."""
    if torch.cuda.is_available() and dist.is_initialized():
        RESULTS.abort_reason = RESULTS.abort_reason or reason or "a collective on the GPU was aborted"
        _abort_cuda_backends()
    if (world := dist.group.WORLD) is not None:
        _aborted_worlds.add(world)
    sockets.abort()


_aborted_worlds: WeakSet[dist.ProcessGroup] = WeakSet()
MONITOR_SECONDS = 0.1
"""How often a rank with a GPU looks for an error of NCCL or a lost peer."""
_aborts: WeakKeyDictionary[dist.ProcessGroup, threading.Thread] = WeakKeyDictionary()
"""The groups whose GPU collectives were aborted, with the thread that did it."""
ABORT_SECONDS = 10.0
"""How long `leave_group` waits for all aborts together. A GPU that hangs is not waited for."""


def _abort_cuda_backends() -> None:
    """Abort the CUDA backend of every group, because closing sockets does not release a GPU.

    Each group gets its own thread, because one abort may have to wait for another. Errors in those threads are printed.
    """
    for group in list_process_groups():
        if group not in _aborts or not _aborts[group].is_alive():
            # Aborted kernels can send undefined data, so the peers must see the sockets close first.
            _aborts[group] = threading.Timer(0 if group in _aborts else 2 * MONITOR_SECONDS, _abort, (group,))
            _aborts[group].daemon = True
            _aborts[group].start()


def _abort(group: dist.ProcessGroup) -> None:
    get_cuda_backend(group).abort()  # This does nothing for gloo.


_left_groups: list[dist.ProcessGroup] = []
"""The groups that this rank has left. They are never released, because gloo's destructor waits for pending work, and
work whose completion was lost with a connection never ends (docs/design/0018)."""


def is_group_aborted() -> bool:
    """Return whether the GPU collectives of the current group were aborted. Later errors are then not this rank's."""
    return dist.is_initialized() and dist.group.WORLD in _aborts


def leave_group() -> None:
    """Unregister all process groups, but keep the objects alive until the process ends.

    The group must have been aborted, or have no pending collective.
    """
    if dist.is_initialized():
        deadline = time.monotonic() + ABORT_SECONDS
        for thread in list(_aborts.values()):  # Otherwise torch would wait for the collectives being aborted.
            thread.join(max(0.0, deadline - time.monotonic()))
        if Links.latest is not None:
            Links.latest.close()
        _left_groups.extend(list_process_groups())
        dist.destroy_process_group()
    RESULTS.reset()
