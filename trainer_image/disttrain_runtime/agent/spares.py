"""Keeps spares: rank processes that are started in advance, so that the ranks restart without a cold start.

A spare is only useful while there is memory for it. When a container runs out of memory, the kernel kills all its
processes at once, regardless of their OOM scores (cgroup v2, since Kubernetes 1.28). A spare is therefore started only
after the ranks have allocated their training state, which also keeps it from slowing down a recovery, and it is killed
before the limit is reached.

A task's spare can become any rank. A script's spare has the position of one running rank (see `instrumentation.spare`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from disttrain_runtime.agent.launch import RankSpec, can_replace
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.supervisor import Supervisor
from disttrain_runtime.system import procfs
from disttrain_runtime.system.memory import MemoryMonitor

logger = logging.getLogger(__name__)
SPARE_DELAY_SECONDS = 2.0
"""The delay between starting the ranks and starting a spare, so that the spare does not slow down their startup."""
POLL_SECONDS = 0.2
"""The interval at which memory use is checked if the container has a limit."""
START_THRESHOLD, KILL_THRESHOLD = 0.8, 0.9
"""Fractions of the memory limit.

No spare is started if it could exceed the first; spares are killed above the second.
"""
NODE_MEMORY_SHARE = 0.5
"""The share of the node's available memory that spares may take in a container without a limit."""


class SparePool:
    """Starts and kills spares. Runs on the event loop.

    Args:
        supervisor: Owns the processes.
        memory: Provides the container's memory use and limit.
        is_stopping: Returns True while the ranks are being stopped and need no replacement.
    """

    def __init__(self, supervisor: Supervisor, memory: MemoryMonitor, is_stopping: Callable[[], bool]) -> None:
        self._supervisor = supervisor
        self._memory = memory
        self._is_stopping = is_stopping
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._wanted: Sequence[RankSpec] = ()
        self._monitoring = False
        self._disabled = False
        """Set once a spare had to be killed: the ranks' peak memory use is higher than what was measured."""

    def maintain(self, wanted: Sequence[RankSpec]) -> None:
        """Kill the spares for other positions, and start the missing ones after a short delay."""
        self._wanted = wanted
        self._supervisor.kill_spares(lambda spare: not any(can_replace(spare, spec) for spec in wanted))
        self._schedule(SPARE_DELAY_SECONDS)

    def replenish(self) -> None:
        """Start the spares that could not be forked while the fork server was unavailable."""
        self.maintain(self._wanted)

    def _schedule(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._start_missing)

    def _start_missing(self) -> None:
        missing = list(self._wanted)
        for spare in self._supervisor.spares:
            if (match := next((spec for spec in missing if can_replace(spare.spec, spec)), None)) is not None:
                missing.remove(match)
        if self._is_stopping() or self._disabled or not missing:
            return
        ranks = self._supervisor.ranks
        if not all(map(_has_stepped, ranks)):
            self._schedule(POLL_SECONDS)
            return
        limit = self._memory.limit_bytes()
        needed = len(missing) * max((procfs.read_anonymous_bytes(rank.pid) for rank in ranks), default=0)
        if limit is None and needed > NODE_MEMORY_SHARE * procfs.read_available_bytes():
            logger.debug("no spare rank is started: the node has too little free memory")
            return
        if limit is not None and self._memory.unreclaimable_bytes() + needed > START_THRESHOLD * limit:
            logger.debug("no spare rank is started: it would not fit within the container's memory limit")
            return
        if limit is not None and not self._monitoring:
            self._monitoring = True
            self._loop.call_later(POLL_SECONDS, self._check_memory, limit)
        for spec in missing:
            self._supervisor.start_spare(spec)

    def _check_memory(self, limit: int) -> None:
        """Check memory use for as long as a spare exists. A standby has no ranks that could need the memory."""
        self._monitoring = self._supervisor.spare_count > 0
        if self._monitoring and self._supervisor.ranks and self._memory.unreclaimable_bytes() > KILL_THRESHOLD * limit:
            logger.debug("killing the spare rank and starting no other: the container is close to its memory limit")
            self._disabled = True
            self._monitoring = False
            self._supervisor.kill_spares()
        elif self._monitoring:
            self._loop.call_later(POLL_SECONDS, self._check_memory, limit)


def _has_stepped(rank: RankProcess) -> bool:
    """Return whether the rank has trained in this group. A restored step does not count, as the recovery goes on."""
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and heartbeat.step > 1 and (heartbeat.is_observed or not heartbeat.is_new_group)
