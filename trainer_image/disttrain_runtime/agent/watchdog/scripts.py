"""The rules that decide when an unchanged script is stalled. Pure.

A script reports only its optimizer steps, so a long pause may be an evaluation or a save. During a pause, a rank is

- working if it moves through its code, transfers data or has child processes that compute. That has no limit.
- busy if it computes or prints on one line of code. That may be an endless loop, so it has a long limit.
- idle otherwise.

A stall is a warning at first, and later overdue. The operator finds a hang once the stalls of all pods are overdue.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_runtime.agent.watchdog.detection import (
    MAX_CHUNK_SECONDS,
    MAX_GAP_SECONDS,
    WAITING_SECONDS,
    HangPolicy,
    RankSample,
    TreeUsage,
    compute_connect_limit,
    compute_typical_step,
    has_moved_data,
    waits_for_gpu_collective,
)
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

WARNING_SECONDS, HANG_SECONDS, BUSY_SECONDS = 30.0, 120.0, 600.0
"""The default limits for a warning, for an idle rank for which others wait, and for any other rank."""
PAUSE_FACTOR = 3.0
"""The default limits rise to this multiple of a step, and of the longest pause after which the script has continued."""
BUSY_FACTOR = 10.0
"""The limit for a busy rank as a multiple of spec.recovery.hangTimeoutSeconds."""
IDLE_SECONDS, IDLE_SHARE = 0.1, 0.02
"""An idle script uses less CPU time than this constant plus this share of a core. Library threads wake up at times."""
CHILD_SHARE = 0.2
"""Child processes work if they use this share of a core. The service process of a tracker uses much less."""


@dataclass(frozen=True, slots=True)
class IdleRecord:
    """The longest times in seconds for which a script has been idle and has then continued. It outlives restarts.

    Waits for other ranks are left out. Otherwise one long evaluation would delay the detection of all later hangs.
    """

    starting: float = 0.0
    training: float = 0.0

    def merge(self, other: IdleRecord) -> IdleRecord:
        """Return the longer times of both records."""
        return IdleRecord(max(self.starting, other.starting), max(self.training, other.training))


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptTimer:
    """The latest sample of a script's rank, and how long it has shown each sign of a hang."""

    sample: RankSample
    stalled_seconds: float = 0.0
    """The time since its last step."""
    settled_seconds: float = 0.0
    """The part of that time since it last entered or left a collective."""
    still_seconds: float = 0.0
    """The time since it last worked."""
    volume_seconds: float = 0.0
    """The part of `still_seconds` that the volume may have caused."""
    idle_seconds: float = 0.0
    """The time since it last worked or was busy."""
    idle_usage: TreeUsage | None = None
    """The first measurement in that time."""
    last_usage: TreeUsage | None = None
    window_usage: TreeUsage | None = None
    """The measurement with which the work of `MAX_CHUNK_SECONDS` is compared."""
    window_start: float = 0.0
    """The value of `stalled_seconds` at that measurement."""
    longest_pause: float = 0.0
    """The largest value that `still_seconds` has had before a reset."""
    longest_idle: IdleRecord = field(default_factory=IdleRecord)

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
        return ScriptTimer(sample=sample, longest_pause=longest_pause, longest_idle=_record_idle_time(before))
    elapsed = min(elapsed, MAX_GAP_SECONDS)
    starved = max(0.0, sample.starved_seconds - last.starved_seconds)
    is_excused = sample.paused or sample.state == "t"  # State t means a debugger.
    counted = 0.0 if is_excused else max(0.0, elapsed - starved)
    in_collective = _is_in_collective(sample)
    # Otherwise the last rank to arrive would seem to have waited all along.
    has_switched = in_collective != _is_in_collective(last)
    blocked = counted if sample.is_volume_blocking else 0.0
    timer = replace(
        before,
        volume_seconds=before.volume_seconds + blocked,
        sample=sample,
        stalled_seconds=before.stalled_seconds + elapsed,
        settled_seconds=0.0 if has_switched else before.settled_seconds + elapsed,
        still_seconds=before.still_seconds + counted,
        idle_seconds=before.idle_seconds + counted - (0.0 if in_collective else blocked),
        idle_usage=before.idle_usage or sample.usage,
        last_usage=sample.usage or before.last_usage,
    )
    has_worked = has_switched or _has_moved(last.heartbeat, sample.heartbeat) or _has_worked(before, sample.usage)
    is_window_over = before.window_usage is None or timer.stalled_seconds - before.window_start >= MAX_CHUNK_SECONDS
    if sample.usage is not None and (has_worked or is_window_over):
        timer = replace(timer, window_usage=sample.usage, window_start=timer.stalled_seconds)
    if has_worked:
        timer = replace(timer, still_seconds=0.0, volume_seconds=0.0, longest_pause=longest_pause)
    if has_worked or _is_active(before, sample):
        timer = replace(timer, idle_seconds=0.0, idle_usage=sample.usage, longest_idle=_record_idle_time(before))
    return timer


def _record_idle_time(timer: ScriptTimer) -> IdleRecord:
    """Return the record of a rank whose current idle time has ended."""
    seconds = 0.0 if _is_in_collective(timer.sample) else timer.idle_seconds
    return timer.longest_idle.merge(IdleRecord(training=seconds) if timer.has_stepped else IdleRecord(starting=seconds))


def detect_stall(policy: HangPolicy, timer: ScriptTimer) -> Stall | None:
    """Return the stall of a rank, without its stack, or None.

    Before the first step, a script may download or prepare data for any time. It is then stalled only if it does
    nothing but wait for other ranks, or if it is idle although it has trained before or the job sets a timeout.
    """
    if timer.still_seconds < (policy.timeout or WARNING_SECONDS):
        return None
    heartbeat = timer.sample.heartbeat
    warning_limit, hang_limit, busy_limit = _compute_limits(policy, timer)
    stall = build_stall(policy, timer)
    idle_seconds = _count_idle_seconds(policy, timer)
    is_busy = idle_seconds < warning_limit / 2
    is_idle = idle_seconds >= hang_limit
    expects_steps = policy.timeout is not None or policy.is_resuming or stall.step > 0
    is_stuck = (stall.in_collective and not is_busy) or (expects_steps and is_idle)
    if timer.still_seconds < warning_limit or not (timer.has_stepped or is_stuck):
        return None
    is_overdue = is_idle or timer.still_seconds - timer.volume_seconds >= busy_limit
    if heartbeat is not None and heartbeat.has_finished_training and policy.timeout is None:
        is_overdue = False  # No snapshot covers the script's present work.
    if not is_overdue:
        return replace(stall, busy=is_busy)
    is_short = policy.timeout is None and timer.still_seconds - timer.volume_seconds < BUSY_SECONDS
    return replace(stall, severity=Severity.OVERDUE, needs_waiting_peer=is_short and not stall.in_collective)


def build_stall(policy: HangPolicy, timer: ScriptTimer) -> Stall:
    """Describe a rank, whether or not it has reached a limit."""
    heartbeat = timer.sample.heartbeat
    return Stall(
        step=heartbeat.step if heartbeat is not None else 0,
        phase=Phase.BETWEEN_STEPS if timer.has_stepped else Phase.STARTING,
        seconds=timer.stalled_seconds,
        severity=Severity.WARNING,
        observed=True,
        in_collective=_is_in_collective(timer.sample) or _polls_for_collective(policy, timer),
    )


def is_waiting(timer: ScriptTimer) -> bool | None:
    """Return whether the rank has waited for other ranks for `WAITING_SECONDS`, or None if that cannot be told."""
    if timer.sample.heartbeat is None or not timer.has_stepped:
        return None
    if timer.still_seconds < WAITING_SECONDS:
        return False
    return timer.sample.heartbeat.in_collective or None


def _compute_limits(policy: HangPolicy, timer: ScriptTimer) -> tuple[float, float, float]:
    """Return the limits in seconds for a warning, for an idle rank and for a busy rank."""
    least = compute_connect_limit(policy, timer.sample.heartbeat)
    if policy.timeout is not None:
        limit = max(least, policy.timeout)
        return limit, limit, BUSY_FACTOR * limit
    # Until a step has been timed, any earlier pause may have been a step.
    step = compute_typical_step(timer.sample.heartbeat) or max(timer.longest_pause, timer.longest_idle.starting)
    hang_limit = max(least, HANG_SECONDS, PAUSE_FACTOR * max(step, timer.longest_idle.training))
    usual = PAUSE_FACTOR * timer.longest_pause
    return min(hang_limit, max(least, WARNING_SECONDS, usual)), hang_limit, max(BUSY_SECONDS, hang_limit, usual)


def _count_idle_seconds(policy: HangPolicy, timer: ScriptTimer) -> float:
    """Correct the idle time for waits that use the CPU, and for saves that do not."""
    if (heartbeat := timer.sample.heartbeat) is None:
        return timer.idle_seconds
    # Without a pending collective, the GPU may be computing.
    may_compute = heartbeat.collective == "" and policy.timeout is None
    if _polls_for_collective(policy, timer) or (policy.spinning and heartbeat.in_collective and not may_compute):
        return timer.still_seconds
    may_flush = heartbeat.phase is Phase.SAVING and not heartbeat.in_collective and policy.timeout is None
    return 0.0 if may_flush else timer.idle_seconds


def _polls_for_collective(policy: HangPolicy, timer: ScriptTimer) -> bool:
    """Recognize a wait that the stack does not show, such as `if torch.isnan(loss)`."""
    is_polling = policy.spinning and timer.idle_seconds < min(WAITING_SECONDS, timer.still_seconds / 2)
    return is_polling and waits_for_gpu_collective(timer.sample.heartbeat)


def _is_in_collective(sample: RankSample) -> bool:
    return sample.heartbeat is not None and sample.heartbeat.in_collective


def _has_moved(before: HeartbeatRecord | None, now: HeartbeatRecord | None) -> bool:
    return before is not None and now is not None and now.moves != before.moves


def _has_worked(timer: ScriptTimer, usage: TreeUsage | None) -> bool:
    if usage is None or (before := timer.window_usage) is None:
        return False
    has_computed = usage.child_cpu_seconds - before.child_cpu_seconds >= CHILD_SHARE * MAX_CHUNK_SECONDS
    if has_computed and not _is_in_collective(timer.sample):  # They may be further ranks, which poll their GPUs.
        return True
    return usage.io_bytes - before.io_bytes - (usage.output_bytes - before.output_bytes) >= MIN_PROGRESS_BYTES


def _is_active(before: ScriptTimer, sample: RankSample) -> bool:
    if sample.state == "D" and sample.cpu_seconds != before.sample.cpu_seconds:
        return True  # A slow disk lets the thread run now and then, and a dead mount does not.
    usage, last = sample.usage, before.last_usage
    if usage is None or last is None or before.idle_usage is None:
        return False
    # The thread of a progress bar keeps printing during a hang. Some kernels do not count the bytes.
    is_background = usage.foreground_io_bytes == last.foreground_io_bytes != 0
    if usage.output_bytes != last.output_bytes and not is_background:
        return True
    used = abs(usage.cpu_seconds - before.idle_usage.cpu_seconds)  # The total falls when a child process exits.
    return used > IDLE_SECONDS + IDLE_SHARE * before.idle_seconds
