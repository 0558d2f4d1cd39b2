"""The time limits for a pause without evidence of its cause, which are the same for tasks and scripts. Pure.

A rank that works has no limit, a busy rank has a long one, and an idle rank a shorter one. `timers` defines the terms.
A stall is a warning at first, and later overdue. The operator finds a hang once the stalls of all pods are overdue, or
sooner if the pods' `PauseDiagnostics` show the cause.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace

from disttrain_contract.stall import (
    RECOVERY_PHASES,
    FailedProbe,
    PauseDiagnostics,
    PendingCollective,
    Phase,
    Severity,
    Stall,
)
from disttrain_contract.time_limits import scale_limit
from disttrain_runtime.agent.watchdog.timers import POLL_SECONDS, USER_PHASES, StallTimer, is_in_collective
from disttrain_runtime.rank.heartbeat import HeartbeatRecord

WARNING_SECONDS, HANG_SECONDS, BUSY_SECONDS = map(scale_limit, (30.0, 120.0, 600.0))
"""The default limits for a warning, for an idle rank for which others wait, and for any other rank."""
PAUSE_FACTOR = 3.0
"""The default limits rise to this multiple of a step, and of the longest pause after which the rank has continued."""
BUSY_FACTOR = 10.0
"""The limit for a busy script as a multiple of spec.recovery.hangTimeoutSeconds."""
STOPPED_SECONDS = 1.8
"""The limit for a rank that a signal has stopped. With the dump of the stacks, it is reported within two seconds."""
RECOVERY_SECONDS = 30.0
"""The limit for a rendezvous, and for a chunk of a snapshot. It counts only if all pods report such a wait."""
CONNECT_SECONDS = 300.0
"""The least limit while NCCL may be connecting."""
CALLBACK_SECONDS = 3600.0
"""The limit for a task that computes between two steps. Unlike a script's stack, its stack is not sampled."""
WAITING_SECONDS = 5.0
"""A wait for peers is reported after this long, and its diagnostics are refreshed at this interval."""
PAUSE_SECONDS, PAUSE_STEPS = 3.0, 2.0
"""`Report.pause` is set after this long and this many typical steps, so that slow steps alone cause no reports."""
IDLE_SECONDS = 10.0
"""`Report.is_idle` is set after this long."""
EARLY_DUMP_FRACTION = 0.6
"""The fraction of a short limit at which the stacks of a task's waiting ranks are dumped.

The hung rank may be in another pod, whose agent reports it and so ends the group.
"""
_OCCASIONAL_PHASES = frozenset({*USER_PHASES, *RECOVERY_PHASES, Phase.SAVING, Phase.EVALUATING, Phase.EXCHANGING})
"""The phases of a task that are not part of every step, so that spec.recovery.hangTimeoutSeconds only extends them."""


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


@dataclass(frozen=True, slots=True)
class _Limits:
    """The seconds after which a stall is a warning, and after which an idle and a busy rank are overdue."""

    warning: float
    idle: float
    busy: float


def detect_stall(policy: HangPolicy, timer: StallTimer) -> Stall | None:
    """Return the stall of a rank, without its stack, or None if it has reached no limit."""
    heartbeat = timer.sample.heartbeat
    if timer.sample.state == "T":
        is_due = timer.stopped_seconds + POLL_SECONDS > (policy.timeout or STOPPED_SECONDS)
        return replace(build_stall(policy, timer), severity=Severity.HUNG) if is_due else None
    least = _compute_connect_limit(policy, heartbeat)
    if heartbeat is not None and heartbeat.phase in RECOVERY_PHASES:
        return _detect_stalled_recovery(policy, timer, max(least, policy.timeout or 0.0))
    if policy.timeout is not None and not _is_script(policy, heartbeat):
        if _is_in_timed_step(heartbeat):
            return _detect_late_step(policy, timer, max(least, policy.timeout))
        return _detect_pause(replace(policy, timeout=None), timer, max(least, policy.timeout))
    return _detect_pause(policy, timer, least)


def _detect_stalled_recovery(policy: HangPolicy, timer: StallTimer, least: float) -> Stall | None:
    """Apply the limit of the runtime's own code, whose waits are short unless a peer is late."""
    seconds = timer.still_seconds - timer.volume_seconds + POLL_SECONDS
    if seconds <= max(least, RECOVERY_SECONDS):
        return None
    stall = replace(build_stall(policy, timer), severity=Severity.OVERDUE)
    is_loading_state = stall.busy and seconds <= max(least, BUSY_SECONDS)
    return None if is_loading_state else stall


def _detect_late_step(policy: HangPolicy, timer: StallTimer, limit: float) -> Stall | None:
    """Apply the user's timeout to a task's step. Its phase shows that the rank neither evaluates nor saves."""
    if timer.still_seconds - timer.volume_seconds + POLL_SECONDS <= limit:
        return None
    stall = build_stall(policy, timer)
    return replace(stall, severity=Severity.OVERDUE if stall.is_waiting else Severity.HUNG)


def _detect_pause(policy: HangPolicy, timer: StallTimer, least: float) -> Stall | None:
    """Apply the limits for a pause that may be the program's own.

    Before the first step, a program may download or prepare data for any time. It is then stalled only if it does
    nothing but wait for other ranks, or if it is idle although it is known to be about to train.
    """
    if timer.still_seconds < (policy.timeout or WARNING_SECONDS):
        return None
    heartbeat = timer.sample.heartbeat
    limits = _compute_limits(policy, timer, least)
    stall = build_stall(policy, timer)
    idle_seconds = _count_idle_seconds(policy, timer)
    is_busy = idle_seconds < limits.warning / 2
    is_idle = idle_seconds >= limits.idle
    is_in_first_step = not stall.observed and stall.phase is not Phase.STARTING
    expects_steps = policy.timeout is not None or policy.is_resuming or stall.step > 0 or is_in_first_step
    is_stuck = (stall.in_collective and not is_busy) or (expects_steps and is_idle)
    if timer.still_seconds < limits.warning or not (timer.has_stepped or is_stuck):
        return None

    seconds = timer.still_seconds - timer.volume_seconds
    # No snapshot covers the work of a script after its training.
    is_unprotected = heartbeat is not None and heartbeat.has_finished_training and policy.timeout is None
    if is_unprotected or not (is_idle or seconds >= limits.busy):
        # Nothing shows whether a task moves through its code, so a long callback or first step causes no warning.
        is_expected = is_busy and not stall.observed and not _is_in_timed_step(heartbeat)
        return None if is_expected else replace(stall, busy=is_busy)
    is_short = policy.timeout is None and seconds < BUSY_SECONDS
    return replace(
        stall,
        severity=Severity.OVERDUE,
        needs_waiting_peer=is_short and not stall.in_collective,
        needs_idle_peer=_is_wait_unknown(policy, timer) and seconds < limits.busy,
    )


def build_stall(policy: HangPolicy, timer: StallTimer) -> Stall:
    """Describe a rank, whether or not it has reached a limit."""
    sample, heartbeat = timer.sample, timer.sample.heartbeat
    stall = Stall(
        step=heartbeat.step if heartbeat is not None else 0,
        phase=heartbeat.phase if heartbeat is not None else Phase.STARTING,
        seconds=timer.stalled_seconds,
        severity=Severity.WARNING,
    )
    if sample.state == "T":
        return replace(stall, seconds=timer.stopped_seconds, stopped=True)
    stall = replace(stall, in_collective=_waits_for_peers(policy, timer))
    if _is_script(policy, heartbeat):
        return replace(stall, phase=Phase.BETWEEN_STEPS if timer.has_stepped else Phase.STARTING, observed=True)
    return replace(stall, busy=not policy.spinning and _is_thread_computing(timer))


def is_waiting(policy: HangPolicy, timer: StallTimer) -> bool | None:
    """Return whether the rank has waited for other ranks for `WAITING_SECONDS`, or None if that cannot be told."""
    heartbeat = timer.sample.heartbeat
    is_script = _is_script(policy, heartbeat)
    if heartbeat is None or (is_script and not timer.has_stepped):
        return None
    if timer.still_seconds < WAITING_SECONDS:
        return False
    if is_script:  # A wait may also look like an ordinary line of code.
        return _waits_for_peers(policy, timer) or None
    stall = build_stall(policy, timer)
    # The flight recorder does not see the runtime's own connections, on which a save also waits for other ranks.
    may_wait = heartbeat.phase in _OCCASIONAL_PHASES and not stall.busy and not stall.stopped
    return stall.is_waiting or (None if may_wait else False)


def is_pause(heartbeat: HeartbeatRecord | None, seconds: float) -> bool:
    """Return whether a rank has stood still for long enough to be part of `Report.pause`."""
    return (
        heartbeat is not None and seconds >= PAUSE_SECONDS and seconds >= PAUSE_STEPS * _compute_typical_step(heartbeat)
    )


def needs_collective(timer: StallTimer) -> bool:
    """Return whether to keep asking a rank for its pending collective."""
    return timer.still_seconds >= WAITING_SECONDS and is_pause(timer.sample.heartbeat, timer.still_seconds)


def needs_early_dump(policy: HangPolicy, timers: Mapping[int, StallTimer]) -> bool:
    """Return whether the operator may end the group before these ranks reach a limit. Their stacks would be lost."""
    ages = [timer.collective_seconds for timer in timers.values() if _find_collective(timer) is not None]
    if min(ages, default=0.0) >= WAITING_SECONDS:
        return True
    return bool(timers) and all(_is_step_held_up(policy, timer) for timer in timers.values())


def _is_step_held_up(policy: HangPolicy, timer: StallTimer) -> bool:
    """Return whether a task's rank waits for so long that a peer may be stopped, or may reach the user's timeout."""
    heartbeat = timer.sample.heartbeat
    if _is_script(policy, heartbeat) or not _is_in_timed_step(heartbeat):
        return False
    limit = policy.timeout or STOPPED_SECONDS
    if timer.still_seconds < EARLY_DUMP_FRACTION * limit:
        return False
    is_unusual = policy.timeout is not None or timer.still_seconds >= PAUSE_STEPS * _compute_typical_step(heartbeat)
    return is_unusual and build_stall(policy, timer).is_waiting


def build_diagnostics(
    policy: HangPolicy,
    timers: Mapping[int, StallTimer],
    locations: Mapping[int, str],
    failed_probes: tuple[FailedProbe, ...],
) -> PauseDiagnostics | None:
    """Return the diagnostics of a pod whose ranks all pause, or None if they show nothing.

    Args:
        policy: The settings.
        timers: The timers by rank.
        locations: The program's current line by rank, where it is known.
        failed_probes: The peers that do not answer.
    """
    found = {rank: collective for rank, timer in timers.items() if (collective := _find_collective(timer)) is not None}
    if not found and not failed_probes:
        return None
    distinct: dict[PendingCollective, PendingCollective] = {}
    for rank, collective in sorted(found.items()):
        distinct.setdefault(collective, replace(collective, rank=rank, location=locations.get(rank, "")))
    heartbeats = [timer.sample.heartbeat for timer in timers.values()]
    may_be_connecting = any(_compute_connect_limit(policy, heartbeat) for heartbeat in heartbeats)
    # The first answer comes after WAITING_SECONDS, so the collective is at least that much older.
    ages = (min(timers[rank].still_seconds, timers[rank].collective_seconds + WAITING_SECONDS) for rank in found)
    return PauseDiagnostics(
        seconds=min(ages, default=0.0),
        step_seconds=max(map(_compute_typical_step, heartbeats)),
        collectives=tuple(distinct.values()),
        is_blocked=len(found) == len(timers) and not may_be_connecting,
        failed_probes=failed_probes,
    )


def _find_collective(timer: StallTimer) -> PendingCollective | None:
    """Return the rank's pending collective if the answer is current. A send or a receive may wait for any time."""
    heartbeat = timer.sample.heartbeat
    if heartbeat is None or heartbeat.collective is None or heartbeat.collective.is_p2p:
        return None
    return heartbeat.collective if needs_collective(timer) and not timer.sample.is_unresponsive else None


def _compute_limits(policy: HangPolicy, timer: StallTimer, least: float) -> _Limits:
    heartbeat = timer.sample.heartbeat
    if policy.timeout is not None:
        limit = max(least, policy.timeout)
        return _Limits(limit, limit, BUSY_FACTOR * limit)
    # Until a step has been timed, any earlier pause may have been a step.
    step = _compute_typical_step(heartbeat) or max(timer.longest_pause, timer.longest_idle.starting)
    idle = max(least, HANG_SECONDS, PAUSE_FACTOR * max(step, timer.longest_idle.training))
    usual = PAUSE_FACTOR * max(timer.longest_pause, _compute_typical_step(heartbeat))
    busy = max(BUSY_SECONDS, idle, usual)
    if heartbeat is not None and not heartbeat.is_observed and heartbeat.phase is Phase.BETWEEN_STEPS:
        busy = max(busy, CALLBACK_SECONDS)
    return _Limits(min(idle, max(least, WARNING_SECONDS, usual)), idle, busy)


def _count_idle_seconds(policy: HangPolicy, timer: StallTimer) -> float:
    """Correct the idle time for waits that use the CPU, and for saves that do not."""
    if (heartbeat := timer.sample.heartbeat) is None:
        return timer.idle_seconds
    if policy.spinning and _waits_for_peers(policy, timer):
        return timer.still_seconds
    may_flush = heartbeat.phase is Phase.SAVING and not _waits_for_peers(policy, timer) and policy.timeout is None
    return 0.0 if may_flush else timer.idle_seconds


def _waits_for_peers(policy: HangPolicy, timer: StallTimer) -> bool:
    """Return whether a rank waits for other ranks, or may do so and therefore must not be blamed."""
    if (heartbeat := timer.sample.heartbeat) is None:
        return False
    if is_in_collective(timer.sample) or _is_wait_unknown(policy, timer):
        return True
    if (collective := heartbeat.collective) is None:
        return False
    if not heartbeat.is_observed:  # NCCL blocks the host at its next wait for the GPU, in whatever phase.
        return collective.is_on_gpu or heartbeat.phase in _OCCASIONAL_PHASES
    # The stack does not show a wait such as `if torch.isnan(loss)`.
    return collective.is_on_gpu and _is_spinning(policy, timer)


def _is_wait_unknown(policy: HangPolicy, timer: StallTimer) -> bool:
    """Return whether a rank spins on its GPU, and nothing shows whether for a collective or for its own kernels."""
    heartbeat = timer.sample.heartbeat
    if heartbeat is None or not _is_spinning(policy, timer):
        return False
    if timer.sample.is_unresponsive:  # Compiled code launches its kernels with the GIL held, and the queue is full.
        return timer.has_stepped
    # The flight recorder does not see the collectives of a CUDA graph.
    has_no_record = heartbeat.is_recorder_read and heartbeat.collective is None
    return has_no_record and is_in_collective(timer.sample) and policy.timeout is None


def _is_spinning(policy: HangPolicy, timer: StallTimer) -> bool:
    return policy.spinning and timer.idle_seconds < min(WAITING_SECONDS, timer.still_seconds / 2)


def _is_thread_computing(timer: StallTimer) -> bool:
    has_computed = timer.sample.cpu_seconds - timer.cpu_before > timer.still_seconds / 2
    return has_computed and timer.thread_idle_seconds < WAITING_SECONDS


def _is_script(policy: HangPolicy, heartbeat: HeartbeatRecord | None) -> bool:
    """Return whether the rank runs a script's own code, whose phases say little."""
    if heartbeat is None:
        return policy.scripts
    return heartbeat.is_observed and heartbeat.phase not in RECOVERY_PHASES


def _is_in_timed_step(heartbeat: HeartbeatRecord | None) -> bool:
    """Return whether a task is inside a step, and past the first ones, which compile and warm caches up."""
    return heartbeat is not None and heartbeat.timed > 0 and heartbeat.phase not in _OCCASIONAL_PHASES


def _compute_connect_limit(policy: HangPolicy, heartbeat: HeartbeatRecord | None) -> float:
    """Return the least limit in seconds. NCCL connects when a group is created, and in the first use of each link."""
    may_connect = heartbeat is not None and heartbeat.is_new_group and not heartbeat.is_at_store
    return CONNECT_SECONDS if policy.spinning and may_connect else 0.0


def _compute_typical_step(heartbeat: HeartbeatRecord | None) -> float:
    """Return the median duration of the recent steps in seconds, or 0 if none has been timed."""
    return statistics.median(heartbeat.durations) if heartbeat is not None and heartbeat.durations else 0.0
