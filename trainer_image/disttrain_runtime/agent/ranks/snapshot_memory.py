"""The in-memory files in which the ranks keep their snapshots, and the agent's actions before it drops them.

The files outlive the ranks, so the next ranks repeat the program's set-up beside them. That may need more memory than
training does, also in child processes that no rank can measure. The agent therefore records the container's peak, and
moves the snapshot to the volume before a start that would not fit.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from disttrain_contract.sizes import format_size
from disttrain_runtime.agent.ranks.rank_process import RankProcess
from disttrain_runtime.checkpoint.memory_file import (
    FILES_PER_RANK,
    NO_ROOM,
    PART_FILES_PER_RANK,
    Label,
    read_label,
    write_label,
)
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from disttrain_runtime.system import procfs, syscalls
from disttrain_runtime.system.memory import MemoryMonitor

logger = logging.getLogger(__name__)

SET_UP_POLL_SECONDS, POLL_SECONDS = 0.05, 0.5
"""The interval at which the container's use is read before and after the first steps."""
MEMORY_FRACTION = 0.95
"""A snapshot is moved to the volume if the peak with it would exceed this fraction of the container's limit."""
MIN_STORE_SECONDS, MIN_BYTES_PER_SECOND = 30.0, 20 * 2**20
"""A volume that takes longer than these allow is assumed to hang."""


class SnapshotMemory:
    """The files of each local rank. They use no memory until a rank writes to them."""

    def __init__(self) -> None:
        self.files: list[int] = []

    def reserve(self, processes: int) -> None:
        """Create the files for a pod with this many ranks, unless they exist."""
        while len(self.files) < FILES_PER_RANK * processes:
            self.files.append(syscalls.memfd_create("disttrain-shard"))

    def get_paths(self, processes: int) -> str:
        """Return the value of `env.SHARD_FILES` for a pod with at least this many ranks."""
        self.reserve(processes)
        return os.pathsep.join(f"/proc/{os.getpid()}/fd/{fd}" for fd in self.files)

    @property
    def has_snapshot(self) -> bool:
        """Whether any file has a part of a snapshot."""
        return any(read_label(fd) not in (None, NO_ROOM) for fd in self.files)

    @property
    def allocated_bytes(self) -> int:
        """The memory that the files use."""
        return sum(os.fstat(fd).st_blocks * 512 for fd in self.files)

    def adopt(self, files: Sequence[int]) -> None:
        """Use copies of another pod's files from now on. The paths stay the same. No rank may be running."""
        self.reserve(len(files) // FILES_PER_RANK)
        self.clear()
        for new, fd in zip(files, self.files, strict=False):
            os.dup2(new, fd, inheritable=False)

    def free_unlabelled(self) -> None:
        """Return the memory of replaced and unfinished parts. No rank may be running."""
        for index, fd in enumerate(self.files):
            if index % FILES_PER_RANK < PART_FILES_PER_RANK and read_label(fd) is None:
                os.ftruncate(fd, 0)

    def clear(self) -> None:
        """Return the memory. No rank may be running."""
        for fd in self.files:
            os.ftruncate(fd, 0)


async def sample_anonymous_memory(list_processes: Callable[[], Sequence[RankProcess]]) -> None:
    """Record the peak of each process until cancelled. The kernel's peak includes mapped files, such as a model's."""
    while True:
        for process in list_processes():
            page = process.heartbeat_page
            page.record_anonymous_bytes(procfs.read_anonymous_bytes(page.pid or process.pid))
        await asyncio.sleep(SET_UP_POLL_SECONDS)


class PeakMonitor:
    """Measures the most that a container with a limit has used without snapshots. Runs on the event loop.

    Args:
        memory: Provides the container's use and limit.
        read_snapshot_bytes: Returns the bytes of the snapshots.
        is_setting_up: Returns whether there are ranks that do not train yet.
    """

    def __init__(
        self, memory: MemoryMonitor, read_snapshot_bytes: Callable[[], int], is_setting_up: Callable[[], bool]
    ) -> None:
        self._memory = memory
        self._read_snapshot_bytes = read_snapshot_bytes
        self._is_setting_up = is_setting_up
        self._timer: asyncio.TimerHandle | None = None
        self.bytes = 0

    def measure(self, previous: int | None = None) -> None:
        """Read the use now and from now on. `previous` is the last reading of a set-up."""
        if self._timer is not None:
            self._timer.cancel()
        if self._memory.limit_bytes() is None:
            return
        before = self._read_snapshot_bytes()
        total = self._memory.unreclaimable_bytes()
        used = total - max(before, self._read_snapshot_bytes())  # A rank may resize its files meanwhile.
        # A use that grows may go on doing so until just before the next reading.
        self.bytes = max(self.bytes, used, 2 * used - (previous or used))
        seconds, previous = (SET_UP_POLL_SECONDS, used) if self._is_setting_up() else (POLL_SECONDS, None)
        self._timer = asyncio.get_running_loop().call_later(seconds, self.measure, previous)


class SnapshotEvictor:
    """Stores the pod's snapshot, and drops it while no rank runs. Runs on the event loop.

    Args:
        snapshots: The files.
        memory: Provides the container's limit and its OOM kills.
        drops_at_once: See `PodStorage.drops_snapshots`.
        is_volume_blocking: See `VolumeMonitor.may_be_blocking`.

    Attributes:
        store: Writes as the last incarnation of which this pod is or was a member. None without a volume.
        stored_step: The step whose whole state the last `save` has found on the volume, or 0.
    """

    def __init__(
        self,
        snapshots: SnapshotMemory,
        memory: MemoryMonitor,
        *,
        drops_at_once: bool,
        is_volume_blocking: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_volume_blocking = is_volume_blocking
        self._snapshots = snapshots
        self._memory = memory
        self._drops_at_once = drops_at_once
        self._loop = asyncio.get_running_loop()
        self._eviction: asyncio.Task[None] | None = None
        self._tried: SnapshotStore | None = None
        self._labels_at_start: set[Label | None] = set()
        self._began = self._ended = 0.0
        self.store: SnapshotStore | None = None
        self.stored_step = 0

    @property
    def _pending(self) -> asyncio.Task[None] | None:
        return self._eviction if self._eviction is not None and not self._eviction.done() else None

    @property
    def seconds(self) -> float:
        """How long the start of the current ranks has waited for the volume."""
        ended = self._loop.time() if self._pending else self._ended
        return ended - self._began if self._tried == self.store else 0.0

    def make_room(self, peak: int, *, was_oom_killed: bool) -> asyncio.Task[None] | None:
        """Drop the snapshot if the next ranks may not fit beside it. Return a task to wait for before asking again.

        The next set-up may need less, as with a cache. So until a process has been killed, the snapshot stays if the
        volume does not take it. A job without storage would start over, so it first tries one more start.

        Args:
            peak: The value of `PeakMonitor.bytes`.
            was_oom_killed: Whether the operator knows of an OOM kill in any pod.
        """
        if self._pending or not self._snapshots.has_snapshot:
            return self._pending
        labels = set(map(read_label, self._snapshots.files))
        has_failed_start, self._labels_at_start = labels == self._labels_at_start, labels
        is_forced = was_oom_killed or self._memory.count_rank_kills() > 0
        if is_forced or self._lacks_room(peak):
            self._snapshots.free_unlabelled()
        if is_forced or self._lacks_room(peak):
            if self._drops_at_once or (self.store is None and is_forced and has_failed_start):
                self._drop()
            elif self._tried != self.store:
                self._tried = self.store
                self._began = self._loop.time()
                self._eviction = asyncio.create_task(self._evict(is_forced=is_forced))
        return self._pending

    def _lacks_room(self, peak: int) -> bool:
        limit = self._memory.limit_bytes()
        return limit is not None and peak + self._snapshots.allocated_bytes > MEMORY_FRACTION * limit

    async def _evict(self, *, is_forced: bool) -> None:
        if await self.save(outlasts_hang=is_forced) or is_forced:
            self._drop()
        self._ended = self._loop.time()

    def _drop(self) -> None:
        size = format_size(self._snapshots.allocated_bytes)
        logger.warning("dropping %s of snapshots from memory, because the program may not fit beside them", size)
        self._snapshots.clear()
        write_label(self._snapshots.files[0], NO_ROOM)

    def leave_group(self) -> asyncio.Task[None]:
        """Store and drop the snapshot of a pod that becomes a standby. It would be out of date when the pod rejoins."""

        async def leave(earlier: asyncio.Task[None] | None) -> None:
            await (earlier or self.save())
            self._snapshots.clear()

        self._eviction = asyncio.create_task(leave(self._pending))
        return self._eviction

    async def save_during_stop(self, seconds: float, is_late: Callable[[], bool]) -> None:
        """Store the snapshot in the second half of the `seconds` until SIGKILL, after which little time is left.

        Args:
            seconds: The time that the ranks have left.
            is_late: Returns whether ranks still run and do not save. A part that they overwrite is not committed.
        """
        deadline = self._loop.time() + seconds
        await asyncio.sleep(seconds / 2)
        while not is_late():
            if self._loop.time() >= deadline:
                return
            await asyncio.sleep(POLL_SECONDS)
        await self.save()

    async def save(self, seconds: float | None = None, *, outlasts_hang: bool = False) -> bool:
        """Return whether the volume has the state after at most `seconds`, which by default follow from its size.

        With `outlasts_hang`, the time in which the volume hangs does not count.
        """
        if (store := self.store) is None or not self._snapshots.has_snapshot:
            return False
        result: asyncio.Future[bool] = self._loop.create_future()
        self.stored_step = 0

        def note_step(step: int) -> None:
            self.stored_step = step

        def write() -> None:
            is_stored = store.store(self._snapshots.files, on_complete=note_step)
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(result.set_result, is_stored)

        if seconds is None:
            seconds = MIN_STORE_SECONDS + self._snapshots.allocated_bytes / MIN_BYTES_PER_SECOND
        threading.Thread(target=write, daemon=True).start()  # The exit of the agent would wait for an executor.
        remaining = seconds
        while remaining > 0 and not result.done():
            await asyncio.wait([result], timeout=min(remaining, POLL_SECONDS))
            if not (outlasts_hang and self._is_volume_blocking()):
                remaining -= POLL_SECONDS
        if not result.done():
            logger.warning("the snapshot in memory was not stored within %.0f s: check the volume", seconds)
        return result.done() and result.result()
