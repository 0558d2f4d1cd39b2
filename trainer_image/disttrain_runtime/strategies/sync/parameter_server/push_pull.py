"""The way of gradients to parameter servers and of parameters back, from one meeting to the next, beside training.

The rank's own thread pushes and pulls. One thread for each server takes what that server sends; on a server, one more
takes what all ranks push, updates, and sends. All know how many messages will come until the next meeting, so all
end there by themselves; when the group breaks, their connections are cut, and the error that they get is raised where the
rank's own thread waits next.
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

from disttrain_runtime.distributed.buffer_pool import Pool, Row
from disttrain_runtime.distributed.group import require_work
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.strategies.compression.payload import Letters
from disttrain_runtime.strategies.sync.parameter_server.server import ShardServer, common_dtype, cut, flat

_Coming = tuple[Row, dist.Work]
"""The place of a message, and the wait for it."""
_GRADIENT, _PARAMETERS, _NUMBER = 1, 2, 3
"""Tags: what a message is."""
_FORSAKEN_SECONDS = 10.0
"""For a thread to notice that its connection was cut; it takes milliseconds."""


@dataclass(frozen=True, slots=True)
class Parts:
    """Which parameters each server owns, by their place in the model."""

    indices: tuple[tuple[int, ...], ...]

    @property
    def count(self) -> int:
        """Of servers."""
        return len(self.indices)

    @classmethod
    def of(cls, sizes: Sequence[int], servers: int) -> Parts:
        """Whole tensors, the largest first, each to the server that has least. No server goes without. Pure."""
        bins: list[list[int]] = [[] for _ in range(min(servers, len(sizes)))]
        for index in sorted(range(len(sizes)), key=lambda i: (-sizes[i], i)):
            min(bins, key=lambda held: (sum(sizes[i] for i in held), len(held))).append(index)
        return cls(tuple(tuple(sorted(held)) for held in bins))

    def divided(self, tensors: Sequence[Tensor]) -> list[list[Tensor]]:
        """One for each parameter → those of each server."""
        return [[tensors[i] for i in indices] for indices in self.indices]


@dataclass(frozen=True, slots=True)
class Peers:
    """Who talks to whom, by their ranks in the group."""

    own: int
    ranks: Sequence[int]
    """Those that train the same parameters; the first of them are their servers."""
    servers: Sequence[int]
    """Of the whole model."""
    channel: dist.ProcessGroup
    """Of all ranks, for these messages only."""


@dataclass(frozen=True, slots=True)
class ServerTopology:
    """What stays the same from leg to leg."""

    peers: Peers
    parts: Parts
    trained: Sequence[Tensor]
    """The memory of the parameters, as far as they are here."""
    server: ShardServer | None
    letters: Letters | None
    """How gradients travel, a row for each server, if not as they are."""
    staleness: int
    punctual: bool = False
    """No update is taken sooner than it has to be."""
    pool: Pool = field(default_factory=Pool)


class SyncInterval:
    """From one meeting to the next."""

    def __init__(self, route: ServerTopology, length: int) -> None:
        """`length`: steps."""
        self._route, self._length, self._staleness = route, length, route.staleness
        self._peers, self._pool, self._letters = route.peers, route.pool, route.letters
        self._place = route.peers.ranks.index(route.peers.own)
        self._parts = route.parts.divided(route.trained)
        self._kinds = [(sum(t.numel() for t in part), common_dtype(part)) for part in self._parts]
        """By part: size and dtype of its messages."""
        self._gradients = [
            (route.letters.length(part, dtype), torch.uint8) if route.letters else (size, dtype)
            for part, (size, dtype) in enumerate(self._kinds)
        ]
        self._pushed = 0
        self._updates = [0] * route.parts.count
        """By part: how many updates are in the newest parameters that are here."""
        self._come = [deque[Row]() for _ in self._parts]
        """By part: those that are not in the model yet, the newest last."""
        self._error: Exception | None = None
        self._changed = Condition()
        self._own: SimpleQueue[Row | None] = SimpleQueue()
        """From the rank to the server that it is, too. None: there will be no more."""
        self._pushes: list[_Coming] = []
        self._threads: list[Thread] = []
        for number in range(route.parts.count):
            if number != self._place:
                self._start(partial(self._take_parameters, number))
        if route.server is not None:
            self._start(partial(self._serve, route.server))

    def pull(self) -> int:
        """Put the newest parameters into the model, as soon as no more updates are missing than may. Gives how many are."""
        return self._pull(self._staleness)

    def _pull(self, staleness: int) -> int:
        due = max(0, self._pushed - staleness)
        with self._changed:
            self._changed.wait_for(lambda: self._error or all(updates >= due for updates in self._updates))
            if self._error is not None:
                raise self._error
            early = [updates - due if self._route.punctual else 0 for updates in self._updates]
            taken = [[come.popleft() for _ in range(len(come) - n)] for come, n in zip(self._come, early, strict=True)]
            missing = self._pushed - (due if self._route.punctual else min(self._updates))
        with torch.no_grad():
            for rows, parameters in zip(taken, self._parts, strict=True):
                if rows:
                    for parameter, value in zip(parameters, cut(rows[-1].values, parameters), strict=True):
                        parameter.copy_(value)
                for row in rows:
                    row.done()
        return missing

    def push(self, gradients: Sequence[Tensor], *, sound: bool = True) -> None:
        """Send each server its part; what is under way when this returns is waited for by the next one. Not `sound`: they overflowed, and
        use up nothing of what was left to send."""
        self._wait(self._pushes)
        for to, part in enumerate(self._route.parts.divided(gradients)):
            row = self._pool.take(*self._gradients[to])
            self._write(part, to, row.values)
            if to == self._place:
                self._own.put(row)
            else:
                self._pushes.append((row, self._send(row.values, self._peers.ranks[to], _GRADIENT)))
        self._pushed += 1
        if self._letters is not None:
            self._letters.taken() if sound else self._letters.rollback()

    def _write(self, gradients: Sequence[Tensor], to: int, row: Tensor) -> None:
        """A message."""
        if self._letters is None:
            flat(gradients, row)
            return
        full = self._pool.take(*self._kinds[to])
        flat(gradients, full.values)
        row.copy_(self._letters.write(to, full.values))
        full.done()

    def _read(self, row: Row) -> Row:
        """The gradient that a rank has sent this server."""
        if self._letters is None:
            return row
        full = self._pool.take(*self._kinds[self._place])
        self._letters.add(self._place, full.values.zero_(), row.values)
        row.done()
        return full

    def end(self) -> None:
        """Everything pushed, everything updated, everything here."""
        self._wait(self._pushes)
        self._pull(0)
        for thread in self._threads:
            thread.join()
        if self._error is not None:
            raise self._error

    def forsake(self) -> None:
        """The group is gone, and its connections are cut: no thread may reach into what comes after."""
        self._own.put(None)
        for thread in self._threads:
            thread.join(_FORSAKEN_SECONDS)

    def _serve(self, server: ShardServer) -> None:
        """Each step's gradients in the order of ranks, so that equal runs give equal bits."""
        own, ranks = self._peers.own, self._peers.ranks
        # Room for what may come before its turn; from any rank at once, gloo would not notice when one of them dies.
        coming = {rank: self._expect(rank, self._staleness + 1) for rank in ranks if rank != own}
        sends: list[_Coming] = []
        for step in range(self._length):
            rows: list[Row] = []
            for rank in ranks:
                rows.append(self._read(self._own_gradient() if rank == own else _arrival(coming[rank].popleft())))
                server.add(rows[-1].values)
                if len(rows) > 1:  # the first one is what the others are added to
                    rows.pop().done()
                if rank != own and step + self._staleness + 1 < self._length:
                    coming[rank] += self._expect(rank, 1)
            self._wait(sends)
            new = self._pool.take(*self._kinds[self._place], users=len(ranks))
            server.update(len(ranks), self._total, new.values)
            rows[0].done()
            sends += [(new, self._send(new.values, to, _PARAMETERS)) for to in ranks if to != own]
            self._arrived(self._place, new)
        self._wait(sends)

    def _expect(self, rank: int, count: int) -> deque[_Coming]:
        """This rank's next gradients."""
        rows = [self._pool.take(*self._gradients[self._place]) for _ in range(min(count, self._length))]
        return deque((row, require_work(dist.irecv(row.values, rank, self._peers.channel, _GRADIENT))) for row in rows)

    def _own_gradient(self) -> Row:
        row = self._own.get()
        if row is None:
            raise PeerGoneError("the group was over before its next meeting")
        return row

    def _arrived(self, number: int, row: Row) -> None:
        with self._changed:
            self._updates[number] += 1
            come = self._come[number]
            if come and not self._route.punctual:
                come.pop().done()
            come.append(row)
            self._changed.notify_all()

    def _take_parameters(self, number: int) -> None:
        for _ in range(self._length):
            row = self._pool.take(*self._kinds[number])
            dist.recv(row.values, src=self._peers.ranks[number], group=self._peers.channel, tag=_PARAMETERS)
            self._arrived(number, row)

    def _total(self, number: float) -> float:
        """Over the servers, which all come here in the same step; added up in their order."""
        own = self._peers.own
        values = {rank: torch.tensor([number], dtype=torch.float64) for rank in self._peers.servers}
        works = [self._send(values[own], to, _NUMBER) for to in values if to != own]
        for giver, value in values.items():
            if giver != own:
                dist.recv(value, src=giver, group=self._peers.channel, tag=_NUMBER)
        for work in works:
            work.wait()
        return float(sum(value.item() for value in values.values()))

    def _send(self, row: Tensor, to: int, tag: int) -> dist.Work:
        return require_work(dist.isend(row, to, self._peers.channel, tag))

    def _wait(self, sends: list[_Coming]) -> None:
        while sends:
            row, work = sends.pop(0)
            work.wait()
            row.done()

    def _start(self, run: Callable[[], None]) -> None:
        def guarded() -> None:
            try:
                run()
            except Exception as error:
                with self._changed:
                    self._error = error
                    self._changed.notify_all()

        self._threads.append(Thread(target=guarded, daemon=True))
        self._threads[-1].start()


def _arrival(coming: _Coming) -> Row:
    row, work = coming
    work.wait()
    return row
