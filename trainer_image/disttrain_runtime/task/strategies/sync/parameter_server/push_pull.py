"""The transport of gradients to the parameter servers and of parameters back, in background threads.

The training thread pushes and pulls. One thread per remote server receives its parameters. On a server rank, another
thread receives the gradients, updates the parameters and sends them out. Each thread knows the number of steps until
the next sync point and ends there. If a peer dies, the threads fail on their closed connections, and the
training thread raises that error the next time it waits. It never waits for a send itself, because gloo can lose one
whose receiver has died (docs/design/0018).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from threading import Condition, Thread

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_runtime.distributed.buffer_pool import Message, MessagePool
from disttrain_runtime.distributed.group import require_work
from disttrain_runtime.rank.step_timer import TIMER, Part
from disttrain_runtime.task.strategies.compression import Compressor
from disttrain_runtime.task.strategies.sync.parameter_server.server import Server, flatten, get_common_dtype, unflatten

_Transfer = tuple[Message, dist.Work]
_GRADIENT_TAG = 1
_PARAMETERS_TAG = 2
_NORM_TAG = 3


@dataclass(frozen=True, slots=True)
class ServerTopology:
    """The assignment of one shard's parameters to servers. All ranks are global ranks.

    Attributes:
        rank: This rank.
        replica_ranks: The ranks that train this shard. The first `len(partitions)` of them are its servers.
        all_servers: The servers of all shards, which together compute the gradient norm.
        channel: A group of all ranks that carries only these messages.
        params: Local views of the shard's trainable parameters.
        partitions: For each server, its indices into `params`.
    """

    rank: int
    replica_ranks: Sequence[int]
    all_servers: Sequence[int]
    channel: dist.ProcessGroup
    params: Sequence[Tensor]
    partitions: Sequence[Sequence[int]]
    pool: MessagePool = field(default_factory=MessagePool)

    def split(self, tensors: Sequence[Tensor]) -> list[list[Tensor]]:
        """Group one tensor per parameter by server."""
        return [[tensors[i] for i in indices] for indices in self.partitions]


class SyncInterval:
    """The exchange with the servers from one sync point to the next. Creating it starts the threads.

    Args:
        topology: The servers of this rank's shard.
        server: This rank's server, or None if it is only a worker.
        compressor: Compresses gradients, with one bucket per server. None sends them unchanged.
        length: Number of steps until the next sync point.
        staleness: Maximum number of updates that the parameters of a step may lack.
        exact_staleness: Whether to hold back updates that arrive early, which makes the result independent of timing.
    """

    def __init__(
        self,
        topology: ServerTopology,
        server: Server | None,
        compressor: Compressor | None,
        length: int,
        staleness: int,
        *,
        exact_staleness: bool,
    ) -> None:
        self._topology = topology
        self._pool = topology.pool
        self._compressor = compressor
        self._length = length
        self._staleness = staleness
        self._exact_staleness = exact_staleness
        self._index = topology.replica_ranks.index(topology.rank)
        self._partitions = topology.split(topology.params)
        self._formats = [(sum(t.numel() for t in params), get_common_dtype(params)) for params in self._partitions]
        """For each server, the size and dtype of its flat parameters."""
        payloads = [
            (size, dtype) if compressor is None else (compressor.payload_size(index, dtype), torch.uint8)
            for index, (size, dtype) in enumerate(self._formats)
        ]
        self._gradient_formats = [
            (size + len(params), dtype) for (size, dtype), params in zip(payloads, self._partitions, strict=True)
        ]
        """For each server, the size and dtype of a gradient's message. It ends with a flag for each used parameter."""
        self._pushed = 0
        self._versions = [0] * len(self._partitions)
        """For each server, the number of updates in the newest parameters that have arrived."""
        self._received = [deque[Message]() for _ in self._partitions]
        """For each server, the parameters that have arrived but are not yet in the model, oldest first."""
        self._error: Exception | None = None
        self._changed = Condition()
        self._local_gradients: SimpleQueue[Message] = SimpleQueue()
        """Gradients from this rank to its own server."""
        self._pushes: SimpleQueue[list[_Transfer]] = SimpleQueue()
        self._completed_pushes = 0
        self._running_threads = 0
        self._start_thread(self._complete_pushes)
        for index in range(len(self._partitions)):
            if index != self._index:
                self._start_thread(partial(self._receive_parameters, index))
        if server is not None:
            self._start_thread(partial(self._serve, server))

    def pull(self) -> int:
        """Wait for parameters within the staleness bound, copy them into the model, and return their staleness."""
        return self._pull(self._staleness)

    def push(self, gradients: Sequence[Tensor], is_used: Sequence[bool]) -> None:
        """Start sending one local gradient per parameter to the servers, after the previous push has completed."""
        self._wait_until(lambda: self._completed_pushes == self._pushed)
        sends = []
        for index, partition in enumerate(self._topology.split(gradients)):
            message = self._encode(partition, [is_used[i] for i in self._topology.partitions[index]], index)
            if index == self._index:
                self._local_gradients.put(message)
            else:
                dst = self._topology.replica_ranks[index]
                sends.append((message, self._send(message.values, dst, _GRADIENT_TAG)))
        self._pushes.put(sends)
        self._pushed += 1

    def finish(self) -> None:
        """Wait until all updates of the interval are in the model and the threads have ended."""
        self._pull(0)
        self._wait_until(lambda: not self._running_threads)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for the threads to fulfill a condition, and raise the error of any."""
        with self._changed:
            TIMER.run(Part.WAIT, self._changed.wait_for, lambda: self._error or condition())
            if self._error is not None:
                raise self._error

    def _complete_pushes(self) -> None:
        for _ in range(self._length):
            _wait_and_release(self._pushes.get())
            with self._changed:
                self._completed_pushes += 1
                self._changed.notify_all()

    def _pull(self, staleness: int) -> int:
        required = max(0, self._pushed - staleness)
        self._wait_until(lambda: all(version >= required for version in self._versions))
        with self._changed:
            targets = [required] * len(self._versions) if self._exact_staleness else list(self._versions)
            due = [
                [queue.popleft() for _ in range(len(queue) - (newest - target))]
                for queue, newest, target in zip(self._received, self._versions, targets, strict=True)
            ]
        with torch.no_grad():
            for messages, params in zip(due, self._partitions, strict=True):
                if messages:
                    for param, value in zip(params, unflatten(messages[-1].values, params), strict=True):
                        param.copy_(value)
                for message in messages:
                    message.release()
        return self._pushed - min(targets, default=required)

    def _encode(self, gradients: Sequence[Tensor], is_used: Sequence[bool], index: int) -> Message:
        payload = self._pool.acquire(*self._gradient_formats[index])
        values, flags = payload.values[: -len(is_used)], payload.values[-len(is_used) :]
        flags.copy_(torch.tensor(is_used))
        if self._compressor is None:
            flatten(gradients, values)
            return payload
        flat = self._pool.acquire(*self._formats[index])
        flatten(gradients, flat.values)
        values.copy_(self._compressor.encode(index, flat.values))
        flat.release()
        return payload

    def _decode(self, payload: Message) -> Message:
        if self._compressor is None:
            return payload
        flat = self._pool.acquire(*self._formats[self._index])
        self._compressor.decode_add(
            self._index, flat.values.zero_(), payload.values[: -len(self._partitions[self._index])]
        )
        payload.release()
        return flat

    def _serve(self, server: Server) -> None:
        """Run the server's updates. Gradients are summed in rank order, which is deterministic."""
        own_rank = self._topology.rank
        ranks = self._topology.replica_ranks
        # Receives are posted per rank, because gloo does not notice a dead peer in a receive from any source.
        posted = {rank: self._post_receives(rank, self._staleness + 1) for rank in ranks if rank != own_rank}
        sends: list[_Transfer] = []
        for step in range(self._length):
            gradients: list[Message] = []
            for rank in ranks:
                payload = self._local_gradients.get() if rank == own_rank else _wait(posted[rank].popleft())
                is_used = (payload.values[-len(self._partitions[self._index]) :] != 0).tolist()
                gradients.append(self._decode(payload))
                server.add_gradient(gradients[-1].values[: self._formats[self._index][0]], is_used)
                if len(gradients) > 1:  # The first one is the accumulator.
                    gradients.pop().release()
                if rank != own_rank and step + self._staleness + 1 < self._length:
                    posted[rank] += self._post_receives(rank, 1)
            _wait_and_release(sends)
            updated = self._pool.acquire(*self._formats[self._index], users=len(ranks))
            server.update(len(ranks), self._sum_over_servers, updated.values)
            gradients[0].release()
            sends += [(updated, self._send(updated.values, dst, _PARAMETERS_TAG)) for dst in ranks if dst != own_rank]
            self._on_parameters(self._index, updated)
        _wait_and_release(sends)

    def _post_receives(self, src: int, count: int) -> deque[_Transfer]:
        messages = [self._pool.acquire(*self._gradient_formats[self._index]) for _ in range(min(count, self._length))]
        channel = self._topology.channel
        return deque((m, require_work(dist.irecv(m.values, src, channel, _GRADIENT_TAG))) for m in messages)

    def _receive_parameters(self, index: int) -> None:
        src = self._topology.replica_ranks[index]
        channel = self._topology.channel
        for _ in range(self._length):
            message = self._pool.acquire(*self._formats[index])
            dist.recv(message.values, src=src, group=channel, tag=_PARAMETERS_TAG)
            self._on_parameters(index, message)

    def _on_parameters(self, index: int, message: Message) -> None:
        with self._changed:
            self._versions[index] += 1
            queue = self._received[index]
            if queue and not self._exact_staleness:
                queue.pop().release()
            queue.append(message)
            self._changed.notify_all()

    def _sum_over_servers(self, number: float) -> float:
        """Sum a number over the servers of all shards in rank order. All of them call this in the same step."""
        own_rank = self._topology.rank
        values = {rank: torch.tensor([number], dtype=torch.float64) for rank in self._topology.all_servers}
        sends = [self._send(values[own_rank], dst, _NORM_TAG) for dst in values if dst != own_rank]
        for src, value in values.items():
            if src != own_rank:
                dist.recv(value, src=src, group=self._topology.channel, tag=_NORM_TAG)
        for work in sends:
            work.wait()
        return float(sum(value.item() for value in values.values()))

    def _send(self, tensor: Tensor, dst: int, tag: int) -> dist.Work:
        return require_work(dist.isend(tensor, dst, self._topology.channel, tag))

    def _start_thread(self, target: Callable[[], None]) -> None:
        def run() -> None:
            try:
                target()
            except Exception as error:
                self._error = error
            with self._changed:
                self._running_threads -= 1
                self._changed.notify_all()

        with self._changed:
            self._running_threads += 1
        Thread(target=run, daemon=True).start()


def _wait(transfer: _Transfer) -> Message:
    message, work = transfer
    work.wait()
    return message


def _wait_and_release(transfers: list[_Transfer]) -> None:
    while transfers:
        _wait(transfers.pop(0)).release()
