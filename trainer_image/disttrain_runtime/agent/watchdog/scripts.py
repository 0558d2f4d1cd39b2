"""The rules that decide when an unchanged script is stalled. Pure.

A script reports only its optimizer steps, so a long pause may be an evaluation or a save. It is stalled when it neither
takes a step nor moves through its code within the limit. If it still computes, prints or waits for a disk, the stall is
marked as busy. The agent only reports these stalls, and the operator applies the job's rules to them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from disttrain_contract.stall import Phase, Stall
from disttrain_runtime.agent.watchdog.detection import (
    MAX_GAP_SECONDS,
    WAITING_SECONDS,
    HangPolicy,
    RankSample,
    compute_connect_limit,
    has_moved_data,
)
from disttrain_runtime.rank.heartbeat import HeartbeatRecord

DEFAULT_LIMIT_SECONDS = 30.0
PAUSE_FACTOR = 3.0
"""The default limit rises to this multiple of the longest pause after which the script has continued."""
BUSY_FACTOR = 10.0
"""A rank that is busy on one line of code for this multiple of the limit is no longer taken to be working."""
IDLE_SECONDS, IDLE_SHARE = 0.1, 0.02
"""An idle script uses less CPU time than this constant plus this share of a core. Library threads wake up at times."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptTimer:
    """The latest sample of a script's rank, and how long it has shown each sign of a hang."""

    sample: RankSample
    stalled_seconds: float = 0.0
    """The time since its last step."""
    still_seconds: float = 0.0
    """The time since its last step or the last movement of its stack."""
    volume_seconds: float = 0.0
    """The part of `still_seconds` that the volume may have caused."""
    idle_seconds: float = 0.0
    """The time since its last step, computation, output or wait for a disk."""
    cpu_before: float | None = None
    """The CPU time of its processes when it became idle."""
    longest_pause: float = 0.0
    """The largest value that `still_seconds` has had before a reset."""

    @property
    def has_stepped(self) -> bool:
        """Whether steps are flowing."""
        heartbeat = self.sample.heartbeat
        return heartbeat is not None and heartbeat.step > 0 and heartbeat.phase is not Phase.STARTING


def update_timer(before: ScriptTimer | None, sample: RankSample, elapsed: float) -> ScriptTimer:
    """Add a sample, taken `elapsed` seconds after the previous one, and return the updated timers."""
    if before is None:
        return ScriptTimer(sample=sample)
    last = before.sample
    longest_pause = max(
        before.longest_pause, before.still_seconds - before.volume_seconds if before.has_stepped else 0.0
    )
    if sample.heartbeat != last.heartbeat or has_moved_data(last, sample):
        return ScriptTimer(sample=sample, longest_pause=longest_pause)
    starved = max(0.0, sample.starved_seconds - last.starved_seconds)
    is_excused = sample.paused or sample.state == "t"  # State t means a debugger.
    counted = 0.0 if is_excused else max(0.0, min(elapsed, MAX_GAP_SECONDS) - starved)
    in_collective = sample.heartbeat is not None and sample.heartbeat.in_collective
    blocked = counted if sample.is_volume_blocking else 0.0
    timer = replace(
        before,
        volume_seconds=before.volume_seconds + blocked,
        sample=sample,
        stalled_seconds=before.stalled_seconds + min(elapsed, MAX_GAP_SECONDS),
        still_seconds=before.still_seconds + counted,
        idle_seconds=before.idle_seconds + counted - (0.0 if in_collective else blocked),
        cpu_before=sample.tree_cpu_seconds if before.cpu_before is None else before.cpu_before,
    )
    if _has_moved(last.heartbeat, sample.heartbeat):
        timer = replace(timer, still_seconds=0.0, volume_seconds=0.0, longest_pause=longest_pause)
    if _is_active(before, sample):
        timer = replace(timer, idle_seconds=0.0, cpu_before=sample.tree_cpu_seconds)
    return timer


def detect_stall(policy: HangPolicy, timer: ScriptTimer) -> Stall | None:
    """Return the stall of a rank, without its stack, or None.

    Before the first step, a script may download or prepare data for any time. It is then stalled only if it does
    nothing but wait for other ranks, or if the job sets a timeout and the script is idle for that long.
    """
    heartbeat = timer.sample.heartbeat
    limit = policy.timeout or max(DEFAULT_LIMIT_SECONDS, PAUSE_FACTOR * timer.longest_pause)
    limit = max(limit, compute_connect_limit(policy, heartbeat))
    in_collective = heartbeat is not None and heartbeat.in_collective
    is_working = timer.idle_seconds < limit / 2 and not (policy.spinning and in_collective)
    is_stuck = (in_collective and not is_working) or (policy.timeout and timer.idle_seconds >= limit)
    if timer.still_seconds < limit or not (timer.has_stepped or is_stuck):
        return None
    return Stall(
        step=heartbeat.step if heartbeat is not None else 0,
        phase=Phase.BETWEEN_STEPS if timer.has_stepped else Phase.STARTING,
        seconds=timer.stalled_seconds,
        busy=is_working and timer.still_seconds - timer.volume_seconds < BUSY_FACTOR * limit,
        observed=True,
        in_collective=in_collective,
    )


def is_waiting(timer: ScriptTimer) -> bool | None:
    """Return whether the rank has waited for other ranks for `WAITING_SECONDS`, or None if that cannot be told."""
    if timer.sample.heartbeat is None or not timer.has_stepped:
        return None
    if timer.still_seconds < WAITING_SECONDS:
        return False
    return timer.sample.heartbeat.in_collective or None


def _has_moved(before: HeartbeatRecord | None, now: HeartbeatRecord | None) -> bool:
    """Count the entry into a collective too, or the last rank to arrive would seem to have waited all along."""
    if before is None or now is None:
        return False
    return now.moves != before.moves or (now.in_collective and not before.in_collective)


def _is_active(before: ScriptTimer, sample: RankSample) -> bool:
    if sample.state == "D" or sample.output_bytes != before.sample.output_bytes:
        return True
    if sample.tree_cpu_seconds is None or before.cpu_before is None:
        return False
    used = abs(sample.tree_cpu_seconds - before.cpu_before)  # The total falls when a child process exits.
    return used > IDLE_SECONDS + IDLE_SHARE * before.idle_seconds
