"""The group of ranks of one incarnation, and the few things it says to itself outside the strategy.

No object collectives: they pickle. What is not a tensor travels as bytes in one.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads

CHUNK = 64 * 1024 * 1024
"""Bytes per broadcast: large enough for bandwidth, small enough that no rank needs the state twice."""


@dataclass(frozen=True, slots=True)
class Group:
    """Who takes part. Every method is a collective: all ranks call it, in the same order."""

    rank: int
    world_size: int
    device: torch.device
    local_world_size: int = 1
    """Ranks in one pod."""
    channel: dist.ProcessGroup | None = None
    """Connections of its own for what goes from rank to rank. None: those of the collectives."""

    @property
    def is_rank_zero(self) -> bool:
        """Rank 0 reports and writes."""
        return self.rank == 0

    def with_p2p_channel(self) -> Group:
        """The same ranks; what goes from rank to rank has connections of its own. A collective."""
        return replace(self, channel=new_p2p_group())

    def all_reduce_max(self, wishes: Sequence[int]) -> list[int]:
        """The largest value of each wish over all ranks."""
        return self.all_reduce_max_async(wishes)()

    def all_reduce_max_async(self, wishes: Sequence[int]) -> Callable[[], list[int]]:
        """The same, begun now; what is given waits for it."""
        rows, work = all_gather_async(torch.tensor(wishes, dtype=torch.int64))

        def agreed() -> list[int]:
            work.wait()
            return [int(v) for v in rows.amax(0).tolist()]

        return agreed

    def all_gather_int(self, value: int) -> list[int]:
        """Each rank's value, by rank."""
        return [row[0] for row in self.all_gather_ints([value])]

    def all_gather_ints(self, row: Sequence[int]) -> list[list[int]]:
        """Each rank's values, by rank; as many on all ranks."""
        rows, work = all_gather_async(torch.tensor(row, dtype=torch.int64))
        work.wait()
        found: list[list[int]] = rows.tolist()
        return found

    def send(self, tensor: Tensor, to: int) -> None:
        """To one rank, which must be receiving. CPU memory only, as are the next three."""
        dist.send(tensor, dst=to, group=self.channel)

    def receive(self, tensor: Tensor, src_rank: int) -> None:
        """From one rank, into this tensor."""
        dist.recv(tensor, src=src_rank, group=self.channel)

    def start_send(self, tensor: Tensor, to: int) -> dist.Work:
        """The tensor must stay as it is until the returned work is waited for."""
        return require_work(dist.isend(tensor, dst=to, group=self.channel))

    def start_receive(self, tensor: Tensor, src_rank: int) -> dist.Work:
        """The tensor holds what was sent once the returned work is waited for."""
        return require_work(dist.irecv(tensor, src=src_rank, group=self.channel))

    def sum_floats(self, values: Sequence[float] | Tensor) -> list[float]:
        """The sum of each value over all ranks, in double precision."""
        return [float(v) for v in self.all_gather_floats(values).sum(0).tolist()]

    def all_gather_floats(self, values: Sequence[float] | Tensor) -> Tensor:
        """Every rank's values, in double precision: (ranks, values)."""
        rows, work = all_gather_async(torch.as_tensor(values, dtype=torch.float64).cpu())
        work.wait()
        return rows

    def broadcast_bytes(self, data: bytes | None, src_rank: int = 0) -> bytes:
        """One rank's bytes, on every rank."""
        length = torch.tensor([len(data) if data is not None else 0], dtype=torch.int64)
        dist.broadcast(length, src=src_rank)
        whole = bytearray(data) if self.rank == src_rank and data is not None else bytearray(int(length.item()))
        if whole:
            flat = torch.frombuffer(whole, dtype=torch.uint8)
            for start in range(0, len(whole), CHUNK):
                dist.broadcast(flat[start : start + CHUNK], src=src_rank)
        return bytes(whole)

    def broadcast_tensors(self, tensors: Iterable[Tensor], src_rank: int = 0) -> None:
        """One rank's values, in place, on every rank; as bytes, because gloo does not know every dtype."""
        for tensor in tensors:
            flat = tensor.detach().contiguous()
            if flat.numel():
                dist.broadcast(flat.view(-1).view(torch.uint8), src=src_rank)
            if flat.data_ptr() != tensor.data_ptr():
                tensor.detach().copy_(flat)
        self.wait_for_device()

    def wait_for_device(self) -> None:
        """What the ranks have exchanged on their GPUs is there. To be called before it becomes part of the state.

        Raises PeerGoneError when it was broken off. torch says nothing then, and goes on with whatever lies in that memory. On a CPU every
        exchange is waited for, and raises by itself.
        """
        if self.device.type == "cuda":
            torch.cuda.current_stream(self.device).synchronize()  # not for what is still meant to be on its way
            if is_group_aborted():
                raise PeerGoneError("an exchange between GPUs was broken off")

    def barrier(self) -> None:
        """Wait for everybody."""
        self.all_reduce_max([0])


def all_gather_async(message: Tensor, over: dist.ProcessGroup | None = None) -> tuple[Tensor, dist.Work]:
    """Begin to tell all ranks, or those of `over`, the same (one dimension, as long on all of them). Gives a row for each rank, there once
    the work is done.

    gloo gathers round a ring, where N - 1 messages wait for each other, and an all-reduce takes twice as many. What is small goes to each
    directly: on a slow link in the time of one message.
    """
    ranks = dist.get_world_size(over)
    rows = message.new_empty(ranks, message.numel())
    if message.device.type == "cpu":
        work = dist.all_to_all_single(rows, message.expand(ranks, -1).contiguous(), group=over, async_op=True)
    else:
        work = dist.all_gather_into_tensor(rows.view(-1), message, group=over, async_op=True)
    return rows, require_work(work)


SMALL_MESSAGE_BYTES = 256 * 1024
"""Bytes that a rank sends to spare itself the ring: 0.2 ms at 10 Gbit/s, where a ring of four takes a dozen messages one after the other."""


def all_reduce_sum(message: Tensor, over: dist.ProcessGroup | None = None) -> None:
    """The sum over all ranks, or those of `over`, in place, the same bits on each."""
    others = dist.get_world_size(over) - 1
    if message.device.type != "cpu" or others * message.numel() * message.element_size() > SMALL_MESSAGE_BYTES:
        dist.all_reduce(message, group=over)
        return
    rows, work = all_gather_async(message, over)
    work.wait()
    torch.sum(rows, 0, out=message)


def new_p2p_group() -> dist.ProcessGroup:
    """A collective. For threads, so that they and the loop's collectives never take each other's messages. CPU memory only.

    To be made before the first step: connections that are opened later are not taken for the group's, and stay when it breaks.
    """
    with batch_scheduled_threads():
        made = dist.new_group(backend="gloo")
    assert isinstance(made, dist.ProcessGroup), "every rank is in it"
    return made


def require_work(work: dist.Work | None) -> dist.Work:
    """What was started; the library gives nothing to a rank that is not in the group."""
    if work is None:
        raise RuntimeError("this rank is not in the group")
    return work


def abort_group(connections: GroupSockets) -> None:
    """End every wait in the present group's collectives, here and on its peers. Callable from any thread."""
    if torch.cuda.is_available() and dist.is_initialized():
        _break_off()
    connections.abort()


_aborts: WeakKeyDictionary[dist.ProcessGroup, threading.Thread] = WeakKeyDictionary()
"""Groups whose exchanges on the GPU are broken off."""
ABORT_SECONDS = 10.0
"""For all of them together; a GPU that hangs is not waited for."""


def _break_off() -> None:
    """A GPU waits for a peer whatever becomes of the connections. Each group, also those of a mesh, has a thread of its own: an abort may
    have to wait for what another one ends. What goes wrong in there is printed with its traceback."""
    for group in list(dist.distributed_c10d._world.pg_map):
        if group not in _aborts or not _aborts[group].is_alive():
            _aborts[group] = threading.Thread(target=_abort, args=(group,), name="abort", daemon=True)
            _aborts[group].start()


def _abort(group: dist.ProcessGroup) -> None:
    group._get_backend(torch.device("cuda")).abort()  # of gloo, whose connections are cut, it does nothing


_left: list[dist.ProcessGroup] = []
"""Groups that this rank does not belong to any more, and that nobody has taken apart."""


def is_group_aborted() -> bool:
    """Whether exchanges of the present group were broken off on purpose: what fails in it from then on is nobody's fault here."""
    return dist.is_initialized() and dist.group.WORLD in _aborts


def leave_group() -> None:
    """Belong to no group. Its connections must have been cut, or nobody be waiting; what it is made of stays until `destroy_groups`."""
    if dist.is_initialized():
        end = time.monotonic() + ABORT_SECONDS
        for thread in list(_aborts.values()):  # or the library would wait for what they are about to end
            thread.join(max(0.0, end - time.monotonic()))
        _left.extend(dist.distributed_c10d._world.pg_map)
        dist.destroy_process_group()


def destroy_groups() -> None:
    """Groups that were left, once nobody else has them. In a thread: gloo's destructor waits for what was under way, and an exchange whose
    end was lost with a connection (docs/decisions/0018) has none. Such a thread stays, and it is rare."""
    if _left:
        gone = _left.copy()
        _left.clear()
        threading.Thread(target=gone.clear, name="take-apart", daemon=True).start()
