"""`StepCoordinator`: lets any rank ask for a sync point at which all ranks act, at no cost to the other steps.

A request goes to all ranks in the background. There, a thread answers with the next sync point that its rank has not
passed yet, and the latest of the answers is chosen. A rank needs that result only at the point that it has named, which
is usually a step away, and the result never depends on the training thread of another rank.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from enum import IntFlag, auto

from disttrain_runtime.distributed.group import Group


class StepCoordinator:
    """One rank's side. All ranks must create it in the same order, and pass a barrier before the first request."""

    def __init__(self, group: Group) -> None:
        self._channel = group.open_channel()
        self._lock = threading.Lock()
        self._passed = 0
        self._answers: deque[tuple[int, Callable[[], list[int]]]] = deque()
        """The points that this rank has named, each with a function that waits for the choice."""
        self._chosen: set[int] = set()
        self._publish = self._channel.subscribe(self._answer)

    def request(self) -> None:
        """Ask for the earliest sync point that no rank has passed. Any thread may call this, and it does not wait."""
        with self._lock:
            if self._answers or self._chosen:
                return
            proposed = self._passed + 1
        self._publish(proposed)

    def _answer(self, proposed: int) -> None:
        with self._lock:
            point = max(proposed, self._passed + 1)
            self._answers.append((point, self._channel.all_reduce_max_async([point])))

    def advance(self) -> bool:
        """Pass a sync point, and return whether it was chosen. The result is the same on all ranks."""
        waits = []
        with self._lock:
            self._passed += 1
            while self._answers and self._answers[0][0] <= self._passed:
                waits.append(self._answers.popleft()[1])
        self._chosen.update(wait()[0] for wait in waits)
        is_chosen = self._passed in self._chosen
        self._chosen.discard(self._passed)
        return is_chosen


class Request(IntFlag):
    """A rank's request or notice to the others at a barrier."""

    REVIEW = auto()
    NEWS = auto()
    """The rank has something for the status, which needs no pass over the state."""
    SNAPSHOT = auto()
    SAVE = auto()
    UPLOADING = auto()
    """The rank is still writing or uploading its files of a checkpoint."""
    READING = auto()
    """It writes them from the last snapshot, which must not change."""
    BUSY = auto()
    """A checkpoint that was asked for must wait for a later step."""
    POSTPONE = auto()
    """The rank cannot resume well at this sync point, so a snapshot, a checkpoint or a stop waits for the next one."""


NO_REQUESTS = Request(0)


class PendingRequests:
    """What one rank still waits for. The constructor is a collective.

    Attributes:
        own: What it will ask for at the next barrier.
        is_commit_requested: Whether it has written its shard of a checkpoint, and has asked for the barrier to commit.
        is_save_put_off: Whether a checkpoint was asked for while the previous one kept rank zero busy.
        snapshot_put_off_at: Since when a snapshot has been waiting for a checkpoint to release the previous one.
    """

    def __init__(self, group: Group) -> None:
        self.barriers = StepCoordinator(group)
        self.own = NO_REQUESTS
        self.is_commit_requested = self.is_save_put_off = False
        self.snapshot_put_off_at: float | None = None

    def add(self, request: Request) -> None:
        """Ask for something at one of the next sync points. This does not wait for other ranks."""
        self.own |= request
        self.barriers.request()
