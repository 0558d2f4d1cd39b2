"""When a pod keeps ranks ahead of need, and when it lets go of them.

A spare is worth having only while there is memory for it. When a container runs out, the kernel ends all its processes at once (cgroup v2,
since Kubernetes 1.28), whichever it would rather take first. So the spare is made when the ranks have what they train with, and ended before
the limit is met.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from disttrain_runtime.agent.launch import RankSpec
from disttrain_runtime.agent.oom import OomKills
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.supervisor import Supervisor
from disttrain_runtime.system import process as kernel

SPARE_SECONDS = 2.0
"""From the start of ranks until a spare is made behind them: it must not take the processor from what they do first."""
LOOK_SECONDS = 0.2
"""Between two looks at the memory, where it is limited."""
ROOM, FULL = 0.8, 0.9
"""Of the container's memory limit: a spare that could bring the ranks beyond the one is not made; beyond the other it is ended."""


class Spares:
    """Runs on the event loop. `is_over`: nobody will be replaced any more."""

    def __init__(
        self, supervisor: Supervisor, memory: OomKills, spec: RankSpec, is_over: Callable[[], bool], say: Callable[[str], None]
    ) -> None:  # fmt: skip
        self._supervisor, self._memory, self._spec = supervisor, memory, spec
        self._is_over, self._say = is_over, say
        self._loop = asyncio.get_running_loop()
        self._making: asyncio.TimerHandle | None = None
        self._wanted = 0
        self._guarding = False
        self._in_the_way = False
        """One had to be ended: the ranks need more at times than could be seen."""

    def keep(self, count: int) -> None:
        """Have so many, soon."""
        self._wanted = count
        self._later(SPARE_SECONDS, count)

    def replenish(self) -> None:
        """Start the spares that could not be forked while the fork server was unavailable."""
        self.keep(self._wanted)

    def _later(self, seconds: float, count: int) -> None:
        if self._making is not None:
            self._making.cancel()
        self._making = self._loop.call_later(seconds, self._make, count)

    def _make(self, count: int) -> None:
        missing = count - self._supervisor.spares
        if self._is_over() or self._in_the_way or missing <= 0:
            return
        if (limit := self._memory.limit_bytes()) is not None:
            ranks = self._supervisor.ranks
            if not all(map(_has_trained, ranks)):
                self._later(LOOK_SECONDS, count)
                return
            largest = max((kernel.own_bytes(rank.pid) for rank in ranks), default=0)
            if self._memory.held_bytes() + missing * largest > ROOM * limit:
                self._say("no spare rank is kept: the container's memory limit leaves no room for one")
                return
            if not self._guarding:
                self._guarding = True
                self._loop.call_later(LOOK_SECONDS, self._guard, limit)
        for _ in range(missing):
            self._supervisor.keep_spare(self._spec)

    def _guard(self, limit: int) -> None:
        """As long as there is one. In a standby there is nobody else who could need the memory."""
        self._guarding = self._supervisor.spares > 0
        if self._guarding and self._supervisor.ranks and self._memory.held_bytes() > FULL * limit:
            self._say("the spare rank is ended, and no other one is made: the ranks need the memory")
            self._in_the_way, self._guarding = True, False
            self._supervisor.dismiss()
        elif self._guarding:
            self._loop.call_later(LOOK_SECONDS, self._guard, limit)


def _has_trained(rank: RankProcess) -> bool:
    """Two steps: then its gradients and the optimizer's state are there."""
    beat = rank.board.beat()
    return beat is not None and beat.timed > 0
