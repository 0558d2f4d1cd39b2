"""The watchdog loop: samples the ranks several times a second, and dumps stacks and kills a rank that hangs.

If all local ranks are waiting, the cause may be a slow or hung rank in another pod, or a deadlock, and only the
operator can tell which. The watchdog then dumps their stacks once, and publishes the dump only if the group ends before
any rank has made progress.

The stall of an unchanged script is only reported, with its stack; see `scripts`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, replace

from disttrain_contract.messages import Failure
from disttrain_contract.stall import Stall, blame_key
from disttrain_runtime.agent.rank_process import RankProcess
from disttrain_runtime.agent.volume_monitor import VolumeMonitor
from disttrain_runtime.agent.watchdog import detection, report, scripts, stacks, traffic
from disttrain_runtime.agent.watchdog.detection import POLL_SECONDS, HangPolicy, RankSample, StallTimer
from disttrain_runtime.system import procfs, sockets

TREE_CPU_SECONDS = 1.0
"""The interval at which the CPU time of a pausing script is measured, which reads all of /proc."""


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
    """Called when `Watchdog.stall`, `waiting`, `is_idle` or the whole `transfer_seconds` have changed."""


class Watchdog:
    """Detects hung ranks. Runs on the event loop. `ranks` returns the ranks that should be making progress."""

    def __init__(
        self,
        policy: HangPolicy,
        ranks: Callable[[], Iterable[RankProcess]],
        callbacks: WatchdogCallbacks,
        volume: VolumeMonitor | None = None,
    ) -> None:
        self._volume = volume
        self._is_near_limit = False
        self._policy = policy
        self._ranks = ranks
        self._callbacks = callbacks
        self._loop = asyncio.get_running_loop()
        self._timers: dict[int, StallTimer] = {}
        self._script_timers: dict[int, scripts.ScriptTimer] = {}
        self._meters: dict[int, traffic.TrafficMeter] = {}
        """By PID, for the ranks that may be in a transfer. Each lasts until the rank's next heartbeat."""
        self._sampled_at = self._measured_at = self._metered_at = self._loop.time()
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
        self.is_idle = False
        """Whether no rank has computed or waited for a disk for a while."""
        self.transfer_seconds = 0.0
        """See `Report.transfer_seconds`."""
        self.stepped_at: float | None = None
        """When the step of a rank was last seen to change."""
        self._group_transfer_minutes = 0
        self._transferred_at = -math.inf
        self.is_whole_group = False
        """Whether this pod's ranks are the whole group."""
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)

    def close(self) -> None:
        """Stop sampling."""
        self._poll_timer.cancel()

    def record_group_transfer(self, minutes: int) -> None:
        """Take note of `Assignment.transfer_minutes`."""
        if minutes and minutes != self._group_transfer_minutes:
            self._transferred_at = self._loop.time()
        self._group_transfer_minutes = minutes

    def end_group(self) -> None:
        """Store the pending stack dump if no rank has made progress since. It shows where the group was stuck."""
        self._discard_stale_dump(self._ranks())
        if self._dump is not None and not self._dump_stored:
            self._callbacks.on_stacks(self._dump.text)
        self._dump = None

    def begin_incarnation(self) -> None:
        """Reset the timers for a new incarnation, without calling `on_stall`."""
        self.end_group()
        self.transfer_seconds = 0.0
        self._timers = {}
        self.stall = None
        self._dump_stored = False
        self._script_timers = {}
        self.is_idle = False
        self.waiting = None if self.waiting is None else False

    def _poll(self) -> None:
        now = self._loop.time()
        elapsed = now - self._sampled_at
        self._sampled_at = now
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)
        ranks = {rank.pid: rank for rank in self._ranks()}
        for rank in ranks.values():
            rank.watch_for_kill(self._callbacks.on_killed)
        self._update_timers(ranks, elapsed)
        self._probe_before_limit()
        candidates = {pid: detection.detect_stall(self._policy, timer) for pid, timer in self._timers.items()}
        stalls = {pid: stall for pid, stall in candidates.items() if stall is not None}
        hung = {
            pid: stall
            for pid, stall in stalls.items()
            if detection.is_hung(self._policy, stall, now - self._transferred_at)
        }
        # No peer waits for these ranks, so allow more time.
        if self.is_whole_group and len(hung) == len(ranks):
            hung = {
                pid: stall for pid, stall in hung.items() if stall.stopped or stall.seconds > detection.WARMUP_SECONDS
            }
        if hung and self._dump_task is None:
            pid = min(hung, key=lambda pid: blame_key(hung[pid]))
            self._start_dump(self._kill_hung_rank(ranks[pid], hung[pid], list(ranks.values())))
        find_stall = self._find_script_stall if self._script_timers else self._find_pod_stall
        self._publish(find_stall(ranks, stalls), self._are_all_waiting())

    def _probe_before_limit(self) -> None:
        """Ask whether the volume responds, because the limit of a step may end before the next periodic probe."""
        stalls = (detection.detect_stall(self._policy, t, detection.PROBE_FRACTION) for t in self._timers.values())
        was_near_limit, self._is_near_limit = self._is_near_limit, any(stalls)
        if self._volume is not None and self._is_near_limit and not was_near_limit:
            self._volume.request_probe()

    def _update_timers(self, ranks: Mapping[int, RankProcess], elapsed: float) -> None:
        work = {}
        is_due = self._sampled_at - self._measured_at >= TREE_CPU_SECONDS
        if is_due and any(self._needs_tree_cpu(timer) for timer in self._script_timers.values()):
            work = procfs.read_tree_cpu_seconds(ranks)
            self._measured_at = self._sampled_at
        samples = {pid: _read_sample(rank, work.get(pid)) for pid, rank in ranks.items()}
        samples |= {pid: replace(samples[pid], has_traffic=True) for pid in self._measure_traffic(samples)}
        if self._volume is not None and self._volume.may_be_blocking():
            samples = {pid: replace(sample, is_volume_blocking=True) for pid, sample in samples.items()}
        self._count_transfer(samples, elapsed)
        if any(_has_stepped(self._timers.get(pid), sample) for pid, sample in samples.items()):
            self.stepped_at = self._sampled_at
        self._timers = {
            pid: detection.update_timer(self._timers.get(pid), sample, elapsed) for pid, sample in samples.items()
        }
        self._script_timers = {
            pid: scripts.update_timer(self._script_timers.get(pid), sample, elapsed)
            for pid, sample in samples.items()
            if detection.is_script(self._policy, sample.heartbeat)
        }

    def _measure_traffic(self, samples: Mapping[int, RankSample]) -> list[int]:
        """Return the PIDs of the ranks whose downloads or uploads have made progress."""
        self._meters = {
            pid: self._meters.get(pid) or traffic.TrafficMeter()
            for pid, timer in self._timers.items()
            if pid in samples and samples[pid].heartbeat == timer.sample.heartbeat
            if pid in self._meters or traffic.may_be_transferring(timer)
        }
        if not self._meters or self._sampled_at - self._metered_at < traffic.SAMPLE_SECONDS:
            return []
        self._metered_at = self._sampled_at
        counters = sockets.read_connection_bytes()
        pids = []
        for pid, meter in self._meters.items():
            inodes = sockets.list_socket_inodes((pid, *procfs.list_descendants(pid))) & counters.keys()
            if meter.update({inode: counters[inode] for inode in inodes}, self._sampled_at):
                pids.append(pid)
        return pids

    def _count_transfer(self, samples: Mapping[int, RankSample], elapsed: float) -> None:
        pids = samples.keys() & self._timers.keys()
        seconds = max((detection.measure_transfer(self._timers[pid], samples[pid], elapsed) for pid in pids), default=0)
        if not seconds:
            return
        before = self.transfer_seconds
        self.transfer_seconds += min(seconds, self._sampled_at - self._transferred_at)
        self._transferred_at = self._sampled_at
        if int(self.transfer_seconds) != int(before):
            self._callbacks.on_stall()

    def _needs_tree_cpu(self, timer: scripts.ScriptTimer) -> bool:
        can_stall = timer.sample.heartbeat is not None or self._policy.timeout is not None
        return can_stall and timer.stalled_seconds >= TREE_CPU_SECONDS

    def _are_all_waiting(self) -> bool | None:
        others = [timer for pid, timer in self._timers.items() if pid not in self._script_timers]
        answers = {scripts.is_waiting(timer) for timer in self._script_timers.values()}
        answers |= {detection.are_all_waiting(self._policy, others)} if others or not answers else set()
        return False if False in answers else None if None in answers else True

    def _find_script_stall(self, ranks: Mapping[int, RankProcess], others: Mapping[int, Stall]) -> Stall | None:
        """Return the stall of the rank that is most likely stuck, if all are stalled and their stacks are dumped.

        `others` has the stalls of ranks that are in the runtime's own code, such as a transfer of state.
        """
        candidates: dict[int, Stall | None] = {
            pid: replace(stall, observed=True, in_collective=True) for pid, stall in others.items() if stall.is_waiting
        }
        candidates |= {pid: scripts.detect_stall(self._policy, timer) for pid, timer in self._script_timers.items()}
        stalls = {pid: stall for pid, stall in candidates.items() if stall is not None}
        if len(stalls) < len(ranks):
            self._dump = None
            return None
        _, stall = _select_stall(stalls)
        is_current = self._dump is not None and _get_verdict(self._dump.stall) == _get_verdict(stall)
        if not is_current and self._dump_task is None:
            self._start_dump(self._dump_stalled_ranks(ranks, stalls))
        return self._dump.stall if self._dump is not None else None

    def _find_pod_stall(self, ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall]) -> Stall | None:
        """Return the stall of the rank that is furthest behind, if all ranks are stalled.

        A wait is reported only once the stacks are dumped, because the operator may end the group in response.
        """
        self._discard_stale_dump(ranks.values())
        if self._dump is None and self._dump_task is None:
            self._dump_early(ranks)
        if not stalls or len(stalls) < len(ranks):
            return None
        worst = min(stalls.values(), key=blame_key)
        if not worst.is_waiting:
            return worst
        return replace(self._dump.stall, seconds=worst.seconds) if self._dump is not None else None

    def _dump_early(self, ranks: Mapping[int, RankProcess]) -> None:
        """Dump the stacks if all ranks are waiting. Once their group has ended, it is too late."""
        candidates = {
            pid: detection.detect_stall(self._policy, timer, detection.EARLY_DUMP_FRACTION)
            for pid, timer in self._timers.items()
        }
        waiting = {pid: stall for pid, stall in candidates.items() if stall is not None and stall.is_waiting}
        if waiting and len(waiting) == len(ranks):
            self._start_dump(self._dump_stalled_ranks(ranks, waiting))

    def _discard_stale_dump(self, ranks: Iterable[RankProcess]) -> None:
        before = self._dump.heartbeats if self._dump is not None else {}
        if any(rank.pid in before and before[rank.pid] != rank.heartbeat_page.read() for rank in ranks):
            self._dump = None

    def _publish(self, stall: Stall | None, waiting: bool | None) -> None:
        is_idle = bool(self._timers) and all(map(detection.is_idle, self._timers.values()))
        if (_get_verdict(stall), waiting, is_idle) != (_get_verdict(self.stall), self.waiting, self.is_idle):
            self.is_idle = is_idle
            self.stall = stall
            self.waiting = waiting
            self._callbacks.on_stall()

    async def _kill_hung_rank(self, rank: RankProcess, stall: Stall, ranks: list[RankProcess]) -> None:
        """Dump all stacks, report the hung rank and kill it. The other ranks are evaluated again afterwards."""
        heartbeat = rank.heartbeat_page.read()
        if self._policy.spinning and not (stall.stopped or stall.is_waiting):
            await stacks.query_collectives([rank])
            if detection.waits_for_gpu_collective(rank.heartbeat_page.read()):
                return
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

    async def _dump_stalled_ranks(self, ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall]) -> None:
        """Dump the stacks and read the flight recorders without pausing any rank.

        If a rank makes progress meanwhile, the next sample discards the dump.
        """
        heartbeats = {r.pid: r.heartbeat_page.read() for r in ranks.values()}
        dumps, _ = await asyncio.gather(
            stacks.dump_stacks(ranks.values(), pause=False), stacks.query_collectives(ranks.values())
        )
        pid, stall = _select_stall(
            {pid: _add_collective(stall, ranks[pid], dumps[pid]) for pid, stall in stalls.items()}
        )
        by_rank = {r.spec.rank: dumps[r.pid] for r in ranks.values()}
        self._dump = report.build_stack_dump(ranks[pid].spec.rank, stall, by_rank, heartbeats)
        if (
            stall.observed and not stall.is_waiting
        ):  # Nobody may ever end this group, and the user needs the stacks now.
            self._callbacks.on_stacks(self._dump.text)
            self._dump_stored = True

    def _start_dump(self, work: Coroutine[None, None, None]) -> None:
        """Start a task that dumps stacks. Only one may run at a time, because each rank has one dump buffer."""
        self._dump_task = self._loop.create_task(work)
        self._dump_task.add_done_callback(self._on_dump_done)

    def _on_dump_done(self, task: asyncio.Task[None]) -> None:
        self._dump_task = None
        task.result()  # Pass an exception on to the event loop's handler.


def _add_collective(stall: Stall, rank: RankProcess, stack: str) -> Stall:
    heartbeat = rank.heartbeat_page.read()
    collective = heartbeat.collective if heartbeat is not None else None
    is_absent = collective == "" and not report.is_in_send_or_receive(stack)
    return replace(stall, collective=collective or "", is_absent=is_absent)


def _select_stall(stalls: Mapping[int, Stall]) -> tuple[int, Stall]:
    """Return the PID of the rank that is most likely the cause, and its stall as that of the whole pod."""
    pid = min(stalls, key=lambda pid: blame_key(stalls[pid]))
    collective = next((stall.collective for stall in stalls.values() if stall.collective), "")
    return pid, replace(stalls[pid], busy=any(stall.busy for stall in stalls.values()), collective=collective)


def _read_sample(rank: RankProcess, tree_cpu_seconds: float | None) -> RankSample:
    page = rank.heartbeat_page
    pid = stacks.find_program(rank)
    thread = procfs.read_main_thread(pid)
    # A shell may go on to other programs after the one that trained has exited.
    heartbeat = page.read() if page.pid in (None, pid) else None
    return RankSample(
        heartbeat=heartbeat,
        io_bytes=procfs.read_io_bytes(pid) if detection.uses_storage(heartbeat) else None,
        state=thread.state if thread else "Z",
        cpu_seconds=thread.cpu_seconds if thread else 0.0,
        starved_seconds=thread.starved_seconds if thread else 0.0,
        paused=rank.paused,
        output_bytes=rank.output_bytes,
        tree_cpu_seconds=tree_cpu_seconds,
    )


def _has_stepped(before: StallTimer | None, sample: RankSample) -> bool:
    last = before.sample.heartbeat if before is not None else None
    return sample.heartbeat is not None and sample.heartbeat.step not in (0, last.step if last is not None else 0)


def _get_verdict(stall: Stall | None) -> tuple[bool, ...] | None:
    """Return the parts of a stall whose change the operator must learn of."""
    if stall is None:
        return None
    return (stall.busy, stall.is_waiting) if stall.observed else ()
