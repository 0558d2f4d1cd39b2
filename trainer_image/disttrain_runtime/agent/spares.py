"""Keeps spares: processes that build a `Task` in advance, and can then become any of its ranks.

A spare is only useful while there is memory for it. When a container runs out of memory, the kernel kills all its
processes at once, regardless of their OOM scores (cgroup v2, since Kubernetes 1.28). Spares repeat the work that the
ranks have done, so they start only after the first steps, and only if the peak that was measured until then fits twice.
No measurement predicts a higher peak that comes later, so they are also killed well before the limit is reached.

Snapshots come first. Under a memory limit, spares wait for the first one. It is part of the peak that must fit twice,
which leaves room for a second generation.

Scripts have no spares. See docs/design/0007-fork-server.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence

from disttrain_contract.sizes import format_size
from disttrain_runtime.agent.launch import RankSpec
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.supervisor import Supervisor
from disttrain_runtime.system import procfs
from disttrain_runtime.system.memory import MemoryLimit, MemoryMonitor
from disttrain_runtime.system.wording import choose_wording

logger = logging.getLogger(__name__)
SPARE_DELAY_SECONDS = 2.0
"""The delay between starting the ranks and starting a spare, so that the spare does not slow down their startup."""
MIN_POLL_SECONDS, POLL_SECONDS = 0.01, 0.2
"""The range of the interval at which memory use is checked."""
FILL_BYTES_PER_SECOND = 16 * 2**30
"""The next check comes before ranks that allocate at this rate could reach a limit."""
MEMORY_FRACTION = 0.8
"""Spares are not started if the use could exceed this fraction of a limit, and are killed if it does."""


def describe_shortage(limits: Sequence[MemoryLimit], container_peak: int, ranks_peak: int) -> str:
    """Return why spares do not fit if they and the ranks reach their peaks at the same time, or "" if they do.

    Args:
        limits: The container's limit and the machine's memory.
        container_peak: The most bytes that the container may have used without spares.
        ranks_peak: The sum of the peaks of the pod's ranks, in bytes.
    """
    for limit in limits:
        needed = int((2 * container_peak if limit.is_container else limit.used + 2 * ranks_peak) / MEMORY_FRACTION)
        if needed > limit.size:
            return f"{_describe_limit(limit)}, and the peak use with spares would need {format_size(needed)}"
    return ""


def _describe_limit(limit: MemoryLimit) -> str:
    container = choose_wording(cluster="spec.resources.limits.memory", local="the memory limit")
    subject = container if limit.is_container else "the machine's memory"
    return f"{subject} is {format_size(limit.size)}"


class SparePool:
    """Starts and kills spares. Runs on the event loop.

    Args:
        supervisor: Owns the processes.
        memory: Provides the container's memory use and limit.
        is_stopping: Returns True while the ranks are being stopped and need no replacement.
        estimate_peak: Returns the container's peak with the set-up and the snapshots, or None until that is known.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        memory: MemoryMonitor,
        is_stopping: Callable[[], bool],
        estimate_peak: Callable[[], int | None],
    ) -> None:
        self._supervisor = supervisor
        self._memory = memory
        self._is_stopping = is_stopping
        self._estimate_peak = estimate_peak
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._wanted: Sequence[RankSpec] = ()
        self._monitor: asyncio.TimerHandle | None = None
        self._peak = 0
        """The container's highest use without spares, in any incarnation. It includes processes that have exited."""
        self._has_shortage = False

    def maintain(self, wanted: Sequence[RankSpec]) -> None:
        """Start the missing spares after a short delay."""
        self._wanted = wanted
        self._schedule(SPARE_DELAY_SECONDS)
        self._check_memory()

    def replenish(self) -> None:
        """Start the spares that could not be forked while the fork server was unavailable."""
        self.maintain(self._wanted)

    def _schedule(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._start_missing)

    def _start_missing(self) -> None:
        missing = self._wanted[len(self._supervisor.spares) :]
        if self._is_stopping() or not missing:
            return
        ranks = self._supervisor.ranks
        peak = self._estimate_peak() if ranks else 0
        if peak is None or not all(map(has_stepped, ranks)):
            self._schedule(POLL_SECONDS)
            return
        self._peak = max(self._peak, peak)
        if ranks and (shortage := self._find_shortage(ranks)):  # A standby's spares run in place of ranks.
            if not self._has_shortage:
                logger.info("no spares are started, so a recovery takes longer: %s", shortage)
            self._has_shortage = True
            return
        self._has_shortage = False
        for spec in missing:
            self._supervisor.start_spare(spec)
        self._check_memory()

    def _find_shortage(self, ranks: Sequence[RankProcess]) -> str:
        limits = self._memory.read_limits()
        own = {
            rank.pid: procfs.read_resident_memory(rank.pid).exclude_released_files(rank.heartbeat_page.anonymous_peak)
            for rank in ranks
        }
        for limit in (limit for limit in limits if limit.is_container):
            # These are loader workers and other children, and in a local run also the ranks of the other workers.
            others = set(procfs.list_container_processes()) - {*own, *(spare.pid for spare in self._supervisor.spares)}
            released = sum(memory.peak - memory.total for memory in map(procfs.read_resident_memory, others))
            # Files that a rank has mapped since its peak must not hide that peak.
            self._record_peak(limit.used + released + sum(memory.peak - memory.anonymous for memory in own.values()))
        return describe_shortage(limits, self._peak, sum(memory.peak for memory in own.values()))

    def _record_peak(self, used: int) -> None:
        in_spares = sum(procfs.read_anonymous_bytes(spare.pid) for spare in self._supervisor.spares)
        self._peak = max(self._peak, used - in_spares)

    def _check_memory(self) -> None:
        """Record the peak and kill the spares near a limit, for as long as spares exist or are about to start."""
        if self._monitor is not None:
            self._monitor.cancel()
        spares = self._supervisor.spares
        if not spares and (self._has_shortage or not self._wanted):
            return
        seconds = POLL_SECONDS
        # A rank that was asked to stop counts, because it may need memory for a save.
        if self._supervisor.has_ranks:
            for limit in self._memory.read_limits():
                if limit.is_container and not self._supervisor.spare_count:
                    self._record_peak(limit.used)
                if spares and limit.used > MEMORY_FRACTION * limit.size:
                    self._supervisor.kill_spares()
                    self._has_shortage = True
                    if limit.is_container:  # The measurement was too low, so rule out later spares.
                        self._peak = limit.used
                    reason = f"{_describe_limit(limit)}, and {format_size(limit.used)} is in use"
                    logger.info("killing the spares, so a recovery takes longer: %s", reason)
                    return
                seconds = min(seconds, (limit.size - limit.used) / FILL_BYTES_PER_SECOND)
        self._monitor = self._loop.call_later(max(seconds, MIN_POLL_SECONDS), self._check_memory)


def has_stepped(rank: RankProcess) -> bool:
    """Return whether the rank has trained in this group. A restored step does not count, as the recovery goes on."""
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and heartbeat.step > 1 and (heartbeat.is_observed or not heartbeat.is_new_group)
