"""`StepCoordinator`: lets any rank ask for a sync point at which all ranks act, at no cost to the other steps.

A request goes to all ranks in the background. There, a thread answers with the next sync point that its rank has not
passed yet, and the latest of the answers is chosen. A rank needs that result only at the point that it has named, which
is usually a step away, and the result never depends on the training thread of another rank.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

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
