"""The watchdog loop: samples the ranks several times a second, and dumps stacks and kills a rank that hangs.

If all local ranks are waiting, the cause may be a slow or hung rank in another pod, or a deadlock, and only the
operator can tell which. The watchdog then dumps their stacks once, and publishes the dump only if the group ends before
any rank has made progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, replace

from disttrain_contract.messages import Failure
from disttrain_contract.stall import Stall, blame_key
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.watchdog import detection, report, stacks
from disttrain_runtime.agent.watchdog.detection import POLL_SECONDS, HangPolicy, RankSample, StallTimer
from disttrain_runtime.system import procfs


@dataclass(frozen=True, slots=True)
class WatchdogCallbacks:
    """The watchdog's callbacks. They run on the event loop."""

    on_stacks: Callable[[str], str]
    """Stores a stack dump and returns a description of its location."""
    on_hang: Callable[[RankProcess, Failure], None]
    """Receives a hung rank and its failure. The rank is killed right afterwards."""
    on_killed: Callable[[RankProcess], None]
    """Receives a rank that is dying of SIGKILL but cannot be reaped yet."""
    on_stall: Callable[[], None]
    """Called when `Watchdog.stall` or `Watchdog.waiting` has changed."""


class Watchdog:
    """Detects hung ranks. Runs on the event loop. `ranks` returns the ranks that should be making progress."""

    def __init__(
        self, policy: HangPolicy, ranks: Callable[[], Iterable[RankProcess]], callbacks: WatchdogCallbacks
    ) -> None:
        self._policy, self._ranks, self._callbacks = policy, ranks, callbacks
        self._loop = asyncio.get_running_loop()
        self._timers: dict[int, StallTimer] = {}
        self._sampled_at = self._loop.time()
        self._dump_task: asyncio.Task[None] | None = None
        """The task that is dumping stacks."""
        self._dump: report.StackDump | None = None
        """Taken when all ranks wait, and discarded when one makes progress."""
        self._dump_stored = False
        """Whether a stack dump of this incarnation has been stored."""
        self.stall: Stall | None = None
        """If all ranks are stalled, the stall of the one that is furthest behind, as it was first observed."""
        self.waiting: bool | None = None
        """Whether all ranks are waiting for other pods, or None if no rank has a heartbeat."""
        self.is_whole_group = False
        """Whether this pod's ranks are the whole group."""
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)

    def close(self) -> None:
        """Stop sampling."""
        self._poll_timer.cancel()

    def end_group(self) -> None:
        """Store the pending stack dump if no rank has made progress since. It shows where the group was stuck."""
        self._discard_stale_dump(self._ranks())
        if self._dump is not None and not self._dump_stored:
            self._callbacks.on_stacks(self._dump.text)
        self._dump = None

    def begin_incarnation(self) -> None:
        """Reset the timers for a new incarnation, without calling `on_stall`."""
        self.end_group()
        self._timers, self.stall, self._dump_stored = {}, None, False
        self.waiting = None if self.waiting is None else False

    def _poll(self) -> None:
        now = self._loop.time()
        elapsed, self._sampled_at = now - self._sampled_at, now
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)
        ranks = {rank.pid: rank for rank in self._ranks()}
        for rank in ranks.values():
            rank.watch_for_kill(self._callbacks.on_killed)
        work = procfs.read_tree_cpu_seconds(ranks) if self._policy.monitors_activity else {}
        self._timers = {pid: self._sample(rank, elapsed, work.get(pid)) for pid, rank in ranks.items()}
        candidates = {pid: detection.detect_stall(self._policy, timer) for pid, timer in self._timers.items()}
        stalls = {pid: stall for pid, stall in candidates.items() if stall is not None}
        hung = {
            pid: stall for pid, stall in stalls.items() if detection.is_hung(self._policy, self._timers[pid], stall)
        }
        # No peer waits for these ranks, and no peer has their state, so allow more time.
        if self.is_whole_group and len(hung) == len(ranks):
            hung = {
                pid: stall for pid, stall in hung.items() if stall.stopped or stall.seconds > detection.WARMUP_SECONDS
            }
        if hung and self._dump_task is None:
            pid = min(hung, key=lambda pid: blame_key(hung[pid]))
            self._start_dump(self._kill_hung_rank(ranks[pid], hung[pid], list(ranks.values())))
        self._publish(
            self._find_pod_stall(ranks, stalls), detection.are_all_waiting(self._policy, self._timers.values())
        )

    def _find_pod_stall(self, ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall]) -> Stall | None:
        """Return the stall of the rank that is furthest behind, if all ranks are stalled.

        A wait is reported only once the stacks are dumped, because the operator may abort the group in response.
        """
        self._discard_stale_dump(ranks.values())
        if self._dump is None and self._dump_task is None:
            self._dump_early(ranks)
        if not stalls or len(stalls) < len(ranks):
            return None
        worst = min(stalls.values(), key=blame_key)
        if not worst.is_waiting or self._policy.scripts:  # The stacks of scripts are not dumped in advance.
            return worst
        return replace(self._dump.stall, seconds=worst.seconds) if self._dump is not None else None

    def _dump_early(self, ranks: Mapping[int, RankProcess]) -> None:
        """Dump the stacks if all ranks are waiting. Once their group is aborted, it is too late."""
        if self._policy.scripts:
            return
        candidates = {
            pid: detection.detect_stall(self._policy, timer, detection.EARLY_DUMP_FRACTION)
            for pid, timer in self._timers.items()
        }
        waiting = {pid: stall for pid, stall in candidates.items() if stall is not None and stall.is_waiting}
        if waiting and len(waiting) == len(ranks):
            pid = min(waiting, key=lambda pid: blame_key(waiting[pid]))
            self._start_dump(self._dump_waiting_ranks(ranks[pid], waiting[pid], list(ranks.values())))

    def _discard_stale_dump(self, ranks: Iterable[RankProcess]) -> None:
        before = self._dump.heartbeats if self._dump is not None else {}
        if any(
            rank.pid in before and detection.has_resumed(before[rank.pid], rank.heartbeat_page.read()) for rank in ranks
        ):
            self._dump = None

    def _publish(self, stall: Stall | None, waiting: bool | None) -> None:
        if (stall is None) != (self.stall is None) or waiting is not self.waiting:
            self.stall, self.waiting = stall, waiting
            self._callbacks.on_stall()

    def _sample(self, rank: RankProcess, elapsed: float, work: float | None) -> StallTimer:
        """Sample a rank. `work` is the CPU time of its whole process tree, if that is monitored."""
        thread = procfs.read_main_thread(rank.pid)
        sample = RankSample(
            heartbeat=rank.heartbeat_page.read(),
            state=thread.state if thread else "Z",
            cpu_seconds=work if work is not None else thread.cpu_seconds if thread else 0.0,
            starved_seconds=thread.starved_seconds if thread else 0.0,
            ignores_reconfigure=rank.ignores_reconfigure,
            paused=rank.paused,
            output_bytes=rank.output_bytes if work is not None else None,
        )
        return detection.update_timer(self._timers.get(rank.pid), sample, elapsed)

    async def _kill_hung_rank(self, rank: RankProcess, stall: Stall, ranks: list[RankProcess]) -> None:
        """Dump all stacks, report the hung rank and kill it. The other ranks are evaluated again afterwards."""
        heartbeat = rank.heartbeat_page.read()
        dumps = await stacks.dump_stacks(ranks)
        if rank.heartbeat_page.read() != heartbeat or rank not in self._ranks():
            return  # It made progress or exited in the meantime.
        if stall.stopped and not report.extract_main_frames(dumps[rank.pid]):
            dumps[rank.pid] = stacks.dump_and_terminate(rank) or dumps[rank.pid]
        failure = report.build_hang_failure(rank.spec.rank, rank.spec.local_rank, stall, dumps[rank.pid])
        by_rank = {r.spec.rank: dumps[r.pid] for r in ranks}
        location = self._callbacks.on_stacks(report.format_stacks(by_rank, rank.spec.rank, failure.message))
        self._dump_stored = True
        self._callbacks.on_hang(rank, report.add_stack_location(location, failure))
        rank.kill_group()  # A hung rank would not handle SIGTERM.

    async def _dump_waiting_ranks(self, slowest: RankProcess, stall: Stall, ranks: list[RankProcess]) -> None:
        """Dump the stacks without pausing any rank.

        If a rank makes progress meanwhile, the next sample discards the dump.
        """
        heartbeats = {r.pid: r.heartbeat_page.read() for r in ranks}
        dumps = await stacks.dump_stacks(ranks, pause=False)
        by_rank = {r.spec.rank: dumps[r.pid] for r in ranks}
        self._dump = report.build_stack_dump(slowest.spec.rank, stall, by_rank, heartbeats)

    def _start_dump(self, work: Coroutine[None, None, None]) -> None:
        """Start a task that dumps stacks. Only one may run at a time, because each rank has one dump buffer."""
        self._dump_task = self._loop.create_task(work)
        self._dump_task.add_done_callback(self._on_dump_done)

    def _on_dump_done(self, task: asyncio.Task[None]) -> None:
        self._dump_task = None
        task.result()  # Pass an exception on to the event loop's handler.
