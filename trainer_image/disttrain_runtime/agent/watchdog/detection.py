"""The rules that decide when a rank is hung. Pure: `monitor` supplies the samples and the elapsed time.

A rank makes progress when its step or phase changes, or when it reads or writes data while it starts or saves.
Outside a step, a download or an upload is progress too; see `traffic`.

It is stalled when it makes no progress within a limit, which depends on the phase and, for the phases of a training
step, on the recent step durations. A stalled rank is not necessarily hung: one that waits inside a collective is
blocked by a peer, and that peer's own agent detects the hang.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable
from dataclasses import dataclass, replace

from disttrain_contract.stall import RECOVERY_PHASES, Phase, Stall
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

POLL_SECONDS = 0.2
"""The sampling interval. A stall is reported at the last sample before the limit."""
MAX_GAP_SECONDS = 3 * POLL_SECONDS
"""The most that one sample adds to a stall.

If the agent did not run for a minute, the ranks probably did not either.
"""

FLOOR_SECONDS = 1.8
"""The lowest limit. Page faults, garbage collection and slow disks cause shorter stalls on any busy machine.

Dumping the stacks takes up to 0.1 s more, so a hung rank is reported within two seconds of its last heartbeat.
"""
WAITING_SECONDS = 5.0
"""A wait for peers is reported after this long, well before any limit, so the operator can blame a silent pod."""
PAUSE_SECONDS, PAUSE_STEPS = 3.0, 2.0
"""`Report.pause` is set after this long and this many typical steps, so that slow steps alone cause no reports."""
IDLE_SECONDS = 10.0
IDLE_CPU_SECONDS = 0.02
"""A rank is idle if its main thread has used less CPU time than this in `IDLE_SECONDS`."""
PERCENTILE_FACTOR = 5.0
"""The limit as a multiple of the 99th percentile of the step durations.

With heavy-tailed durations (log-normal, sigma 0.6), one step in several million exceeds it.
"""
WARMUP_STEPS = 20
"""The number of timed steps from which the percentile is used."""
WARMUP_SECONDS, WARMUP_FACTOR = 30.0, 10.0
"""The minimum limit, and the multiple of the longest step, until then. Caches and compilers are still warming up."""
FIRST_STEP_SECONDS = 300.0
"""The limit for the first step, which compiles and opens connections."""

PROBE_FRACTION = 0.5
"""The fraction of the limit at which the volume is probed."""
EARLY_DUMP_FRACTION = 0.6
"""The fraction of the limit at which the stacks are dumped if all local ranks are waiting.

The hung rank may be in another pod, whose agent reports it and so ends the group. It may have stalled a whole step
before the local ranks did, which is a fifth of the limit.
"""

EXCHANGE_SECONDS = 600.0
"""The limit for a sync point of ranks that train independently in between.

Step durations do not predict it. At 15 Mbit/s, a gigabyte takes ten minutes.
"""
PHASE_LIMITS = {
    Phase.STARTING: 3600.0,  # A task may download data, and loading a large checkpoint may be slow.
    Phase.BETWEEN_STEPS: 3600.0,  # A script may evaluate or export a model without sending heartbeats.
    Phase.SAVING: 600.0,
    Phase.EVALUATING: 300.0,  # Per batch.
    Phase.LOADING: 60.0,  # The data store may stall.
    Phase.RENDEZVOUS: 30.0,  # A peer may be late, but the operator acts if all pods report this wait.
    Phase.STATE_TRANSFER: 30.0,  # Per chunk of 4 MB, which normally takes milliseconds.
    Phase.EXCHANGING: EXCHANGE_SECONDS,
}
"""Generous limits in seconds for the phases that are not part of every step, or that wait for storage."""
STORAGE_PHASES = frozenset({Phase.STARTING, Phase.SAVING})
"""The phases in which reading or writing is progress, whether the rank does it or one of its helper processes."""
MAX_CHUNK_SECONDS = 10.0
"""The most that one sign of progress adds to the duration of a transfer."""
PAUSED_OUTPUT_SECONDS = 60.0
"""How long a rank is excused while its output is not read, for example because the node's log disk has stalled.

After that it counts as stalled, because it blocks all other ranks.
"""
COLLECTIVE_WAIT_SECONDS = 900.0
"""How long a rank may wait inside a collective before it counts as hung, unless a peer is moving state.

Its peers may be loading, saving or evaluating, and a peer that hangs is reported much earlier.
"""
RENDEZVOUS_WAIT_SECONDS = 3600.0
"""Replaces `COLLECTIVE_WAIT_SECONDS` at a rendezvous or sync point, because peers may be STARTING for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TreeUsage:
    """The resources that a script and all its descendants have used so far."""

    cpu_seconds: float
    child_cpu_seconds: float = 0.0
    """The part of `cpu_seconds` outside the process that trains."""
    io_bytes: int = 0
    """See `procfs.read_io_bytes`."""
    foreground_io_bytes: int = 0
    """See `procfs.read_foreground_io_bytes`."""
    output_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RankSample:
    """One observation of a rank: its heartbeat, and the kernel's view of its main thread."""

    heartbeat: HeartbeatRecord | None
    """None if the rank writes no heartbeat, like a user's script."""
    state: str = "S"
    """The state in /proc: R running, S sleeping, D waiting for I/O, T stopped, t traced."""
    cpu_seconds: float = 0.0
    starved_seconds: float = 0.0
    """The total time for which it was runnable but had no CPU."""
    io_bytes: int | None = None
    """See `procfs.read_io_bytes`. It is measured only if `uses_storage`."""
    has_traffic: bool = False
    """One of its connections has just completed another piece of a transfer."""
    is_volume_blocking: bool = False
    """See `VolumeMonitor.may_be_blocking`."""
    paused: bool = False
    """The agent is not reading its output, so it may be blocked on a write."""
    output_bytes: int = 0
    """The bytes printed so far."""
    usage: TreeUsage | None = None
    """It is measured only now and then while a script pauses."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StallTimer:
    """The latest sample of a rank, and the timers that have run since it last made progress."""

    sample: RankSample
    stalled_seconds: float = 0.0
    """The time for which it could have made progress but did not."""
    volume_seconds: float = 0.0
    """The part of the stall that the volume may have caused, which counts toward no limit."""
    cpu_before: float = 0.0
    """Its CPU time when the stall began."""
    paused_seconds: float = 0.0
    """The time for which its output has not been read."""
    idle_seconds: float = 0.0
    """The part of the stall since it last computed or waited for a disk."""
    cpu_when_active: float = 0.0
    """Its CPU time at that moment."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HangPolicy:
    """The settings of hang detection."""

    timeout: float | None = None
    """spec.recovery.hangTimeoutSeconds."""
    spinning: bool = False
    """Waiting for a GPU busy-polls, so CPU use does not show whether a rank is computing."""
    scripts: bool = False
    """The ranks are user programs, which may write no heartbeat."""
    is_resuming: bool = False
    """The ranks have been started to continue from a snapshot, and have not found it yet."""


def is_script(policy: HangPolicy, heartbeat: HeartbeatRecord | None) -> bool:
    """Return whether the rules of `scripts` apply to a rank. The rules here then apply only if it is stopped."""
    if heartbeat is None:
        return policy.scripts
    return heartbeat.is_observed and heartbeat.phase not in RECOVERY_PHASES


def update_timer(before: StallTimer | None, sample: RankSample, elapsed: float) -> StallTimer:
    """Add a sample, taken `elapsed` seconds after the previous one, and return the updated timers."""
    if before is None or _has_progressed(before, sample):
        return StallTimer(sample=sample, cpu_before=sample.cpu_seconds)
    starved = max(0.0, sample.starved_seconds - before.sample.starved_seconds)
    paused_seconds = before.paused_seconds + min(elapsed, MAX_GAP_SECONDS) if sample.paused else 0.0
    excused = 0.0 < paused_seconds <= PAUSED_OUTPUT_SECONDS or sample.state == "t"  # State t means a debugger.
    counted = 0.0 if excused else max(0.0, min(elapsed, MAX_GAP_SECONDS) - starved)
    is_active = sample.state == "D" or sample.cpu_seconds - before.cpu_when_active >= IDLE_CPU_SECONDS
    return replace(
        before,
        idle_seconds=0.0 if is_active else before.idle_seconds + counted,
        cpu_when_active=sample.cpu_seconds if is_active else before.cpu_when_active,
        sample=sample,
        stalled_seconds=before.stalled_seconds + counted,
        volume_seconds=before.volume_seconds + (counted if sample.is_volume_blocking and sample.state != "T" else 0.0),
        paused_seconds=paused_seconds,
    )


def uses_storage(heartbeat: HeartbeatRecord | None) -> bool:
    """Return whether reading or writing is progress. A script has no heartbeat in the first part of its set-up."""
    return heartbeat is None or heartbeat.phase in STORAGE_PHASES


def has_moved_data(before: RankSample, now: RankSample) -> bool:
    """Return whether a rank has read, written, received or sent more than a little between two samples."""
    if now.has_traffic:
        return True
    if before.io_bytes is None or now.io_bytes is None:
        return False
    return now.io_bytes - before.io_bytes - (now.output_bytes - before.output_bytes) >= MIN_PROGRESS_BYTES


def measure_transfer(before: StallTimer, sample: RankSample, elapsed: float) -> float:
    """Return the seconds that a rank took for the piece of state that it has just sent, saved or loaded, or else 0."""
    last = before.sample.heartbeat
    if last is not None and last.phase not in (*STORAGE_PHASES, Phase.LOADING, Phase.STATE_TRANSFER):
        return 0.0  # The traffic may come from long steps, which would cause a report every second.
    has_sent = last is not None and last.phase is Phase.STATE_TRANSFER and last != sample.heartbeat
    if not has_sent and not has_moved_data(before.sample, sample):
        return 0.0
    return min(before.stalled_seconds + elapsed, MAX_CHUNK_SECONDS)


def compute_connect_limit(policy: HangPolicy, heartbeat: HeartbeatRecord | None) -> float:
    """Return the least limit in seconds. NCCL connects when a group is created, and in the first use of each link."""
    return FIRST_STEP_SECONDS if policy.spinning and heartbeat is not None and heartbeat.is_new_group else 0.0


def waits_for_gpu_collective(heartbeat: HeartbeatRecord | None) -> bool:
    """Return whether an NCCL collective is pending, which blocks the host at its next wait, in whatever phase."""
    return heartbeat is not None and (heartbeat.collective or "").startswith("nccl")


def detect_stall(policy: HangPolicy, timer: StallTimer, fraction: float = 1.0) -> Stall | None:
    """Return the stall of a rank that has made no progress within `fraction` of its limit, or else None."""
    timer = replace(timer, stalled_seconds=timer.stalled_seconds - timer.volume_seconds)
    connect_limit = compute_connect_limit(policy, timer.sample.heartbeat)
    if timer.sample.state != "T" and timer.stalled_seconds < fraction * connect_limit:
        return None
    if timer.stalled_seconds + POLL_SECONDS <= fraction * FLOOR_SECONDS and policy.timeout is None:
        return None  # This shortcut avoids computing the percentile.
    if timer.stalled_seconds + POLL_SECONDS <= fraction * _compute_limit(policy, timer.sample):
        return None
    return build_stall(policy, timer)


def are_all_waiting(policy: HangPolicy, ranks: Iterable[StallTimer]) -> bool | None:
    """Return whether all local ranks have waited for peers for `WAITING_SECONDS`, or None if none has a heartbeat."""
    timers = [timer for timer in ranks if timer.sample.heartbeat is not None]
    if not timers:
        return None
    return all(timer.stalled_seconds >= WAITING_SECONDS and build_stall(policy, timer).is_waiting for timer in timers)


def is_idle(timer: StallTimer) -> bool:
    """Return whether a rank shows no sign of work. One that waits for a GPU polls, and so is never idle."""
    return timer.idle_seconds >= IDLE_SECONDS


def _get_heartbeat(timer: StallTimer) -> HeartbeatRecord:
    return timer.sample.heartbeat or HeartbeatRecord(step=0, phase=Phase.STARTING, since=0.0)


def build_stall(policy: HangPolicy, timer: StallTimer) -> Stall:
    """Describe a rank, whether or not it has reached a limit."""
    busy = not policy.spinning and timer.sample.cpu_seconds - timer.cpu_before > timer.stalled_seconds / 2
    heartbeat = _get_heartbeat(timer)
    stopped = timer.sample.state == "T"
    return Stall(
        step=heartbeat.step,
        phase=heartbeat.phase,
        seconds=timer.stalled_seconds,
        stopped=stopped,
        busy=busy,
        in_collective=waits_for_gpu_collective(heartbeat),
    )


def is_hung(policy: HangPolicy, stall: Stall, seconds_since_transfer: float = math.inf) -> bool:
    """Return whether a stalled rank is hung, whatever the other ranks do.

    That is the case if it is not waiting for a peer, or has waited too long.
    `seconds_since_transfer` is the time since any rank of the group last made progress in moving state.
    """
    may_wait = stall.is_waiting or (stall.phase is Phase.SAVING and not stall.stopped)  # For another rank's shard.
    if may_wait and seconds_since_transfer < PHASE_LIMITS[Phase.SAVING]:
        return False
    if stall.is_waiting:
        max_wait = (
            RENDEZVOUS_WAIT_SECONDS if stall.phase in (Phase.RENDEZVOUS, Phase.EXCHANGING) else COLLECTIVE_WAIT_SECONDS
        )
        return stall.seconds > max(max_wait, 2 * (policy.timeout or 0.0))
    is_loading = stall.phase is Phase.STATE_TRANSFER and not stall.stopped  # It is loading the received state.
    return not is_loading or stall.seconds > FIRST_STEP_SECONDS


def compute_step_limit(heartbeat: HeartbeatRecord) -> float:
    """Return the limit in seconds for the phases of a training step."""
    if not heartbeat.durations:
        return FIRST_STEP_SECONDS
    if heartbeat.timed < WARMUP_STEPS:
        return max(WARMUP_SECONDS, WARMUP_FACTOR * max(heartbeat.durations))
    ordered = sorted(heartbeat.durations)
    return max(FLOOR_SECONDS, PERCENTILE_FACTOR * ordered[math.ceil(0.99 * len(ordered)) - 1])


def compute_typical_step(heartbeat: HeartbeatRecord | None) -> float:
    """Return the median duration of the recent steps in seconds, or 0 if none has been timed."""
    return statistics.median(heartbeat.durations) if heartbeat is not None and heartbeat.durations else 0.0


def is_pause(heartbeat: HeartbeatRecord | None, seconds: float) -> bool:
    """Return whether a rank has stood still for long enough to be part of `Report.pause`."""
    return (
        heartbeat is not None and seconds >= PAUSE_SECONDS and seconds >= PAUSE_STEPS * compute_typical_step(heartbeat)
    )


def _has_progressed(before: StallTimer, sample: RankSample) -> bool:
    """Return whether to reset the timers. Being stopped or continued resets them too."""
    last = before.sample
    stopped = sample.state == "T"
    return (
        last.heartbeat != sample.heartbeat
        or (last.state == "T") != stopped
        or (not stopped and has_moved_data(last, sample))
        or _count_transfer_moves(last.heartbeat) != _count_transfer_moves(sample.heartbeat)
    )


def _count_transfer_moves(heartbeat: HeartbeatRecord | None) -> int:
    """Return a counter that rises while any thread of a script moves state, even if the heartbeat stands still."""
    is_transferring = heartbeat is not None and heartbeat.is_observed and heartbeat.phase is Phase.STATE_TRANSFER
    return heartbeat.moves if heartbeat is not None and is_transferring else 0


def _compute_limit(policy: HangPolicy, sample: RankSample) -> float:
    heartbeat = sample.heartbeat
    if sample.state == "T":
        return policy.timeout or FLOOR_SECONDS  # A stopped process makes no progress in any phase.
    if heartbeat is None or is_script(policy, heartbeat):
        return math.inf
    phase_limit = PHASE_LIMITS.get(heartbeat.phase, 0.0)
    if heartbeat.phase in (Phase.RENDEZVOUS, Phase.STATE_TRANSFER, Phase.EXCHANGING):
        return max(phase_limit, policy.timeout or 0.0)  # Step durations do not predict these phases.
    if policy.timeout is None:
        return max(phase_limit, compute_step_limit(heartbeat))
    if heartbeat.phase in (Phase.STARTING, Phase.SAVING, Phase.EVALUATING, Phase.BETWEEN_STEPS):
        return max(phase_limit, policy.timeout)
    return policy.timeout if heartbeat.timed else max(policy.timeout, FIRST_STEP_SECONDS)
