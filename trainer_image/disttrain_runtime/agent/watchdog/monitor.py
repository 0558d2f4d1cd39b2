"""The watchdog loop: samples the ranks several times a second, and reports stalls with their stacks.

If all local ranks are waiting, the cause may be a slow or hung rank in another pod, or a deadlock, and only the
operator can tell which. The watchdog then dumps their stacks once, and publishes the dump only if the group ends before
any rank has made progress.

During a pause, it also gathers the `PauseDiagnostics` with which the operator can decide before any limit in
`detection` is reached. Only the operator ends a hang.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from disttrain_contract.stall import PauseDiagnostics, Phase, Severity, Stall, blame_key
from disttrain_runtime.agent.ranks.rank_process import RankProcess
from disttrain_runtime.agent.volume_monitor import VolumeMonitor
from disttrain_runtime.agent.watchdog import detection, report, stacks, timers, traffic
from disttrain_runtime.agent.watchdog.detection import WAITING_SECONDS, HangPolicy
from disttrain_runtime.agent.watchdog.probes import PeerProber
from disttrain_runtime.agent.watchdog.timers import POLL_SECONDS, IdleRecord, RankSample, StallTimer, TreeUsage
from disttrain_runtime.system import procfs, sockets
from disttrain_runtime.system.debugger_sockets import find_debuggers

TREE_CPU_SECONDS = 1.0
"""The interval at which the CPU time of a pausing rank is measured, which reads all of /proc."""
INJECTED_HANG_SECONDS = 3.0
"""The limit for a hang that `disttrain verify` has injected."""
EXIT_SECONDS = 90.0
"""The longest time from the timeout of a wait to the exit of the rank. NCCL's watchdog may take a minute."""


@dataclass(frozen=True, slots=True)
class WatchdogCallbacks:
    """The watchdog's callbacks. They run on the event loop."""

    on_stacks: Callable[[str], None]
    """Stores a stack dump."""
    on_killed: Callable[[RankProcess], None]
    """Receives a rank that is dying of SIGKILL but cannot be reaped yet."""
    on_stall: Callable[[], None]
    """Called when `stall`, `pause`, `diagnostics`, `waiting`, `is_idle` or `int(transfer_seconds)` has changed."""


@dataclass(frozen=True, slots=True)
class _Pause:
    """A period in which no rank of the pod made progress, entered a collective or left one."""

    stall: Stall
    seconds: float
    seen_at: float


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
        self._policy = self._job_policy = policy
        self._ranks = ranks
        self._callbacks = callbacks
        self._loop = asyncio.get_running_loop()
        self._timers: dict[int, StallTimer] = {}
        self._longest_idle = self._unconfirmed_idle = IdleRecord()
        """A pause outlives a restart only if a step has followed it, because an error may have ended it."""
        self._longest_pause: _Pause | None = None
        """Since the last step."""
        self._meters: dict[int, traffic.TrafficMeter] = {}
        """By PID, for the ranks that may be in a transfer. Each lasts until the rank's next heartbeat."""
        self._asked_at: dict[int, float] = {}
        """By PID, when each rank was last asked for its pending collective."""
        self._prober = PeerProber()
        self._sampled_at = self._measured_at = self._metered_at = self._loop.time()
        self._dump_task: asyncio.Task[None] | None = None
        """The task that is dumping stacks."""
        self._dump: report.StackDump | None = None
        """Discarded when a stalled rank makes progress."""
        self._dump_stored = False
        """Whether the stacks of the current stall have been stored."""
        self.stall: Stall | None = None
        """See `Report.stall`."""
        self.pause: Stall | None = None
        """See `Report.pause`."""
        self.diagnostics: PauseDiagnostics | None = None
        """See `Report.pause_diagnostics`."""
        self.waiting: bool | None = None
        """Whether all ranks are waiting for other pods, or None if no rank has a heartbeat."""
        self.is_idle = False
        """Whether no rank has computed or waited for a disk for a while."""
        self.transfer_seconds = 0.0
        """See `Report.transfer_seconds`."""
        self.stepped_at: float | None = None
        """When the step of a rank was last seen to change."""
        self._transferred_at = -math.inf
        self._poll_timer = self._loop.call_later(POLL_SECONDS, self._poll)

    def close(self) -> None:
        """Stop sampling."""
        self._poll_timer.cancel()

    def set_peers(self, addresses: Sequence[str]) -> None:
        """Take note of `Assignment.peers` for the ranks that are about to start."""
        self._prober = PeerProber(addresses)

    def expect_snapshot(self) -> None:
        """Note that the next ranks continue from a snapshot, so that their set-up is known to end."""
        self._policy = replace(self._policy, is_resuming=True)

    def find_last_pause(self) -> Stall | None:
        """Return the wait that a rank's failure may have ended, with the time from its start until now."""
        if (pause := self._longest_pause) is None:
            return None
        return replace(pause.stall, seconds=pause.stall.seconds + self._loop.time() - pause.seen_at)

    def _end_hung_rank(self) -> None:
        """Kill the hung rank of a group that the operator has abandoned, because it would not handle SIGTERM."""
        if (dump := self._dump) is None or dump.stall.severity is not Severity.HUNG:
            return
        for rank in [rank for rank in self._ranks() if rank.spec.rank == dump.stall.rank]:
            if dump.stall.stopped and (stack := stacks.dump_and_terminate(rank)):
                self._dump = replace(dump, stacks={**dump.stacks, rank.spec.rank: stack})
            rank.kill()

    def end_group(self, *, is_abandoned: bool = False) -> None:
        """Store the pending stack dump if no rank has made progress since. It shows where the group was stuck."""
        self._discard_stale_dump(self._ranks())
        if is_abandoned:
            self._end_hung_rank()
        if self._dump is not None and not self._dump_stored:
            self._callbacks.on_stacks(self._dump.text)
        self._dump = None

    def begin_incarnation(self) -> None:
        """Reset the timers for a new incarnation, without calling `on_stall`."""
        self.end_group()
        self.transfer_seconds = 0.0
        self._timers, self._asked_at = {}, {}
        self.stall = self.pause = self.diagnostics = self._longest_pause = None
        self._policy = self._job_policy
        self._unconfirmed_idle = self._longest_idle
        self._dump_stored = False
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
        self._ask_for_collectives(ranks)
        stall = self._find_stall(ranks)
        pause = self._find_pause(ranks, stall)
        self._publish(stall, pause, self._gather_diagnostics(ranks, pause), self._are_all_waiting())

    def _probe_before_limit(self) -> None:
        """Ask whether the volume responds, because the user's timeout may end before the next periodic probe."""
        half = (self._policy.timeout or math.inf) / 2
        was_near_limit = self._is_near_limit
        self._is_near_limit = any(timer.still_seconds >= half for timer in self._timers.values())
        if self._volume is not None and self._is_near_limit and not was_near_limit:
            self._volume.request_probe()

    def _ask_for_collectives(self, ranks: Mapping[int, RankProcess]) -> None:
        """Refresh the pending collective of each rank that stands still. The answers arrive with later samples."""
        for pid, timer in self._timers.items():
            is_due = self._sampled_at - self._asked_at.get(pid, -math.inf) >= WAITING_SECONDS
            if is_due and detection.needs_collective(timer):
                self._ask_for_collective(ranks[pid])

    def _ask_for_collective(self, rank: RankProcess) -> None:
        if not rank.heartbeat_page.is_answer_pending:
            rank.heartbeat_page.request_collective()
            self._asked_at[rank.pid] = self._loop.time()

    def _is_unresponsive(self, rank: RankProcess) -> bool:
        waited = self._sampled_at - self._asked_at.get(rank.pid, math.inf)
        return waited >= stacks.ANSWER_TIMEOUT_SECONDS and rank.heartbeat_page.is_answer_pending

    def _gather_diagnostics(self, ranks: Mapping[int, RankProcess], pause: Stall | None) -> PauseDiagnostics | None:
        is_pausing = pause is not None and all(t.settled_seconds >= WAITING_SECONDS for t in self._timers.values())
        if ranks:
            self._prober.update(self._sampled_at, is_pausing=is_pausing)
        if not is_pausing:
            return None
        by_rank = {ranks[pid].spec.rank: timer for pid, timer in self._timers.items()}
        locations = self._dump.locations if self._dump is not None else {}
        return detection.build_diagnostics(self._policy, by_rank, locations, self._prober.failed_probes)

    def _update_timers(self, ranks: Mapping[int, RankProcess], elapsed: float) -> None:
        work = {}
        is_due = self._sampled_at - self._measured_at >= TREE_CPU_SECONDS and self._dump_task is None
        if is_due and any(self._needs_tree_cpu(timer) for timer in self._timers.values()):
            work = procfs.read_tree_cpu_seconds(ranks)
            self._measured_at = self._sampled_at
        samples = {pid: _read_sample(rank, work.get(pid)) for pid, rank in ranks.items()}
        samples |= {pid: replace(samples[pid], has_traffic=True) for pid in self._measure_traffic(samples)}
        samples |= {p: replace(samples[p], is_unresponsive=True) for p in ranks if self._is_unresponsive(ranks[p])}
        if self._volume is not None and self._volume.may_be_blocking():
            samples = {pid: replace(sample, is_volume_blocking=True) for pid, sample in samples.items()}
        self._count_transfer(samples, elapsed)
        has_stepped = any(_has_stepped(self._timers.get(pid), sample) for pid, sample in samples.items())
        before, self._timers = self._timers, {}
        for pid, sample in samples.items():
            timer = timers.update_timer(before.get(pid), sample, elapsed)
            self._unconfirmed_idle = self._unconfirmed_idle.merge(timer.longest_idle)
            self._timers[pid] = replace(timer, longest_idle=self._unconfirmed_idle)
        if has_stepped:
            self.stepped_at = self._sampled_at
            self._longest_idle = self._unconfirmed_idle
            self._longest_pause = None
            self._policy = self._job_policy
        if any(sample.heartbeat is not None and sample.heartbeat.has_injected_hang for sample in samples.values()):
            self._policy = replace(self._policy, timeout=INJECTED_HANG_SECONDS)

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
        seconds = max((timers.measure_transfer(self._timers[pid], samples[pid], elapsed) for pid in pids), default=0)
        if not seconds:
            return
        before = self.transfer_seconds
        self.transfer_seconds += min(seconds, self._sampled_at - self._transferred_at)
        self._transferred_at = self._sampled_at
        if int(self.transfer_seconds) != int(before):
            self._callbacks.on_stall()

    def _needs_tree_cpu(self, timer: StallTimer) -> bool:
        can_stall = timer.sample.heartbeat is not None or self._policy.timeout is not None or self._policy.is_resuming
        return can_stall and timer.stalled_seconds >= TREE_CPU_SECONDS

    def _are_all_waiting(self) -> bool | None:
        answers = {detection.is_waiting(self._policy, timer) for timer in self._timers.values()}
        if False in answers:
            return False
        return True if answers == {True} else None

    def _detect_stalls(self) -> dict[int, Stall]:
        """Return the stall of one hung rank, or else the stalls of all ranks if all are stalled, by PID."""
        policy = self._policy
        stalls = {pid: stall for pid, timer in self._timers.items() if (stall := detection.detect_stall(policy, timer))}
        if hung := [pid for pid, stall in stalls.items() if stall.severity is Severity.HUNG]:
            pid = min(hung, key=lambda pid: blame_key(stalls[pid]))
            return {pid: stalls[pid]}
        return stalls if len(stalls) == len(self._timers) else {}

    def _find_stall(self, ranks: Mapping[int, RankProcess]) -> Stall | None:
        """Return the pod's stall, once the stacks are dumped."""
        self._discard_stale_dump(ranks.values())
        if not (stalls := self._detect_stalls()):
            self._dump_early(ranks)
            self._dump_stored = self._dump_stored and self._dump is not None
            return None
        stall = _select_stall(ranks, stalls)
        if (dump := self._dump) is None or dump.is_early or _get_verdict(dump.cause) != _get_verdict(stall):
            if self._dump_task is None:
                self._start_dump(self._dump_stalled_ranks(ranks, stalls))
            return self.stall if dump is not None else None
        # Nobody may ever end this group, and the user needs the stacks now. A stopped rank has none until it is ended.
        if not (self._dump_stored or stall.is_waiting or stall.stopped):
            self._callbacks.on_stacks(dump.text)
            self._dump_stored = True
        return replace(dump.stall, seconds=stall.seconds)

    def _find_pause(self, ranks: Mapping[int, RankProcess], stall: Stall | None) -> Stall | None:
        """Return the pod's pause, and remember the longest, because a rank may pause again between error and exit."""
        if self._longest_pause is not None and self._sampled_at - self._longest_pause.seen_at > EXIT_SECONDS:
            self._longest_pause = None
        seconds = {pid: timer.settled_seconds for pid, timer in self._timers.items()}
        if not ranks or not all(detection.is_pause(self._timers[pid].sample.heartbeat, seconds[pid]) for pid in ranks):
            return None
        pause = _select_stall(ranks, self._build_stalls())
        if self._longest_pause is None or min(seconds.values()) >= self._longest_pause.seconds:
            self._longest_pause = _Pause(stall or pause, min(seconds.values()), self._sampled_at)
        return pause

    def _build_stalls(self) -> dict[int, Stall]:
        return {pid: detection.build_stall(self._policy, timer) for pid, timer in self._timers.items()}

    def _dump_early(self, ranks: Mapping[int, RankProcess]) -> None:
        """Keep a dump for as long as the ranks wait. Once their group has ended, it is too late to take one."""
        is_needed = detection.needs_early_dump(self._policy, self._timers)
        if (dump := self._dump) is not None:
            has_group_failed = not ranks and dump.cause.is_waiting
            self._dump = dump if has_group_failed or (is_needed and dump.is_early) else None
        elif is_needed and self._dump_task is None:
            self._start_dump(self._dump_stalled_ranks(ranks, self._build_stalls(), is_early=True))

    def _discard_stale_dump(self, ranks: Iterable[RankProcess]) -> None:
        before = self._dump.heartbeats if self._dump is not None else {}
        if any(rank.pid in before and before[rank.pid] != rank.heartbeat_page.read() for rank in ranks):
            self._dump = None

    def _publish(
        self, stall: Stall | None, pause: Stall | None, diagnostics: PauseDiagnostics | None, waiting: bool | None
    ) -> None:
        is_idle = bool(self._timers) and all(
            timer.thread_idle_seconds >= detection.IDLE_SECONDS for timer in self._timers.values()
        )
        old_diagnostics, self.diagnostics = self.diagnostics, diagnostics
        has_new_diagnostics = (diagnostics and replace(diagnostics, seconds=0.0)) != (
            old_diagnostics and replace(old_diagnostics, seconds=0.0)
        )
        before = (_get_verdict(self.stall), _get_verdict(self.pause), self.waiting, self.is_idle)
        if has_new_diagnostics or (_get_verdict(stall), _get_verdict(pause), waiting, is_idle) != before:
            self.is_idle = is_idle
            self.stall = stall
            self.pause = pause
            self.waiting = waiting
            self._callbacks.on_stall()

    async def _dump_stalled_ranks(
        self, ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall], *, is_early: bool = False
    ) -> None:
        """Dump the stacks and read the flight recorders. Unless a rank is hung, none is paused for that.

        If a rank makes progress meanwhile or turns out to wait for its GPU, the next sample discards the dump.
        """
        heartbeats = {pid: ranks[pid].heartbeat_page.read() for pid in stalls}
        cause = _select_stall(ranks, stalls)
        is_hung = cause.severity is Severity.HUNG
        may_wait = not is_hung or (self._policy.spinning and not cause.stopped)
        asked = list(ranks.values()) if may_wait else []
        for rank in asked:  # If the hung rank turns out to wait, the next one is judged by its own answer.
            self._ask_for_collective(rank)
        dumps, _ = await asyncio.gather(
            stacks.dump_stacks(ranks.values(), pause=is_hung), stacks.wait_for_answers(asked)
        )
        if not stalls.keys() <= self._timers.keys():
            return
        stall = _select_stall(ranks, {pid: _add_collective(s, ranks[pid], dumps[pid]) for pid, s in stalls.items()})
        by_rank = {r.spec.rank: dumps[r.pid] for r in ranks.values()}
        blocked = {ranks[pid].spec.rank for pid in stalls if self._timers[pid].sample.state == "D"}
        has_debugger = bool(find_debuggers(pid for rank in ranks for pid in (rank, *procfs.list_descendants(rank))))
        stall = report.add_stack(stall, by_rank, is_blocked=stall.rank in blocked, has_debugger=has_debugger)
        self._dump = report.StackDump(heartbeats, cause, stall, by_rank, is_early)

    def _start_dump(self, work: Coroutine[None, None, None]) -> None:
        """Start a task that dumps stacks. Only one may run at a time, because each rank has one dump buffer."""
        self._dump_task = self._loop.create_task(work)
        self._dump_task.add_done_callback(self._on_dump_done)

    def _on_dump_done(self, task: asyncio.Task[None]) -> None:
        self._dump_task = None
        # A rank may read megabytes of torch's code from the disk to answer, which is no work of the program.
        self._timers = {pid: replace(timer, window_usage=None) for pid, timer in self._timers.items()}
        task.result()  # Pass an exception on to the event loop's handler.


def _add_collective(stall: Stall, rank: RankProcess, stack: str) -> Stall:
    if stall.phase is Phase.RENDEZVOUS:
        return replace(stall, is_absent=report.is_connecting(stack))
    heartbeat = rank.heartbeat_page.read()
    if heartbeat is None or not heartbeat.is_recorder_read or rank.heartbeat_page.is_answer_pending:
        return stall
    if heartbeat.collective is not None:
        return replace(stall, collective=heartbeat.collective.describe())
    return replace(stall, is_absent=not (stall.needs_idle_peer or report.is_in_send_or_receive(stack)))


def _select_stall(ranks: Mapping[int, RankProcess], stalls: Mapping[int, Stall]) -> Stall:
    """Return the stall of the rank that is most likely the cause, as the stall of the whole pod."""
    pid = min(stalls, key=lambda pid: blame_key(stalls[pid]))
    return replace(
        stalls[pid],
        rank=ranks[pid].spec.rank,
        severity=min(stall.severity for stall in stalls.values()),
        busy=any(stall.busy for stall in stalls.values()),
        needs_waiting_peer=all(stall.needs_waiting_peer for stall in stalls.values()),
        needs_idle_peer=any(stall.needs_idle_peer for stall in stalls.values()),
        collective=next((stall.collective for stall in stalls.values() if stall.collective), ""),
    )


def _read_usage(rank: RankProcess, program: int, tree_cpu_seconds: float) -> TreeUsage:
    foreground = procfs.read_foreground_io_bytes(program)  # It includes the stack dumps that the agent has asked for.
    return TreeUsage(
        cpu_seconds=tree_cpu_seconds,
        child_cpu_seconds=tree_cpu_seconds - procfs.read_cpu_seconds([program]).get(program, 0.0),
        io_bytes=procfs.read_io_bytes(program),
        foreground_io_bytes=foreground and foreground - rank.heartbeat_page.dumped_bytes,
        output_bytes=rank.output_bytes,
    )


def _read_sample(rank: RankProcess, tree_cpu_seconds: float | None) -> RankSample:
    page = rank.heartbeat_page
    pid = stacks.find_program(rank)
    thread = procfs.read_main_thread(pid)
    # A shell may go on to other programs after the one that trained has exited.
    heartbeat = page.read() if page.pid in (None, pid) else None
    return RankSample(
        heartbeat=heartbeat,
        io_bytes=procfs.read_io_bytes(pid) if timers.uses_storage(heartbeat) else None,
        state=thread.state if thread else "Z",
        cpu_seconds=thread.cpu_seconds if thread else 0.0,
        starved_seconds=thread.starved_seconds if thread else 0.0,
        paused=rank.paused,
        output_bytes=rank.output_bytes,
        usage=_read_usage(rank, pid, tree_cpu_seconds) if tree_cpu_seconds is not None else None,
    )


def _has_stepped(before: StallTimer | None, sample: RankSample) -> bool:
    last = before.sample.heartbeat if before is not None else None
    return sample.heartbeat is not None and sample.heartbeat.step not in (0, last.step if last is not None else 0)


def _get_verdict(stall: Stall | None) -> tuple[object, ...] | None:
    """Return the parts of a stall whose change the operator must learn of."""
    if stall is None:
        return None
    hung_rank = stall.rank if stall.severity is Severity.HUNG else None
    is_busy = stall.busy and stall.severity is Severity.WARNING
    needs_peer = stall.needs_waiting_peer, stall.needs_idle_peer
    return stall.severity, hung_rank, is_busy, stall.is_waiting, stall.stopped, needs_peer
