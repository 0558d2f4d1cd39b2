"""Measures for how long a rank has made no progress. Pure: `monitor` supplies the samples and the elapsed time.

A rank makes progress when its step or phase changes, or when it reads, writes or transfers data. A script reports only
its optimizer steps, so a long pause may be an evaluation or a save. During a pause, a rank is

- working if it moves through its code, transfers data or has child processes that compute;
- busy if it computes or prints on one line of code, which may be an endless loop;
- idle otherwise.

`detection` applies the time limits to these timers.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from disttrain_contract.stall import COLLECTIVE_PHASES, RECOVERY_PHASES, Phase
from disttrain_runtime.rank.heartbeat import HeartbeatRecord
from disttrain_runtime.system.procfs import MIN_PROGRESS_BYTES

POLL_SECONDS = 0.2
"""The sampling interval."""
MAX_GAP_SECONDS = 3 * POLL_SECONDS
"""The most that one sample adds to a stall.

If the agent did not run for a minute, the ranks probably did not either.
"""
MAX_CHUNK_SECONDS = 10.0
"""The most that one sign of progress adds to the duration of a transfer."""
PAUSED_OUTPUT_SECONDS = 600.0
"""How long a rank is excused while its output is not read, for example because the node's log disk has stalled."""
IDLE_SECONDS, IDLE_SHARE = 0.1, 0.02
"""An idle rank uses less CPU time than this constant plus this share of a core. Library threads wake up at times."""
THREAD_IDLE_SECONDS = 0.02
"""The CPU time from which the main thread counts as active."""
CHILD_SHARE = 0.2
"""Child processes work if they use this share of a core. The service process of a tracker uses much less."""
STORAGE_PHASES = frozenset({Phase.STARTING, Phase.SAVING})
"""The phases in which reading or writing is progress, whether the rank does it or one of its helper processes."""
USER_PHASES = frozenset({Phase.STARTING, Phase.BETWEEN_STEPS})
"""The phases in which a task runs its own code, which may or may not wait for other ranks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TreeUsage:
    """The resources that a rank and all its descendants have used so far."""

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
    """None if the rank writes no heartbeat, like a script without instrumentation."""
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
    is_unresponsive: bool = False
    """It has not said which collective is pending, because its main thread holds the GIL."""
    paused: bool = False
    """The agent is not reading its output, so it may be blocked on a write."""
    output_bytes: int = 0
    """The bytes printed so far."""
    usage: TreeUsage | None = None
    """It is measured only now and then during a pause."""


@dataclass(frozen=True, slots=True)
class IdleRecord:
    """The longest times in seconds for which a program has been idle and has then continued. It outlives restarts.

    Waits for other ranks are left out. Otherwise one long evaluation would delay the detection of all later hangs.
    """

    starting: float = 0.0
    training: float = 0.0

    def merge(self, other: IdleRecord) -> IdleRecord:
        """Return the longer times of both records."""
        return IdleRecord(max(self.starting, other.starting), max(self.training, other.training))


@dataclass(frozen=True, slots=True, kw_only=True)
class StallTimer:
    """The latest sample of a rank, and how long it has shown each sign of a hang."""

    sample: RankSample
    stalled_seconds: float = 0.0
    """The time since it last made progress."""
    settled_seconds: float = 0.0
    """The part of that time since it last entered or left a wait for other ranks."""
    still_seconds: float = 0.0
    """The time since it last worked."""
    volume_seconds: float = 0.0
    """The part of `still_seconds` that the volume may have caused."""
    idle_seconds: float = 0.0
    """The time since it last worked or was busy."""
    thread_idle_seconds: float = 0.0
    """The time since its main thread last computed or waited for a disk."""
    collective_seconds: float = 0.0
    """The time since `HeartbeatRecord.collective` last changed."""
    stopped_seconds: float = 0.0
    """The time for which a signal has stopped it."""
    paused_seconds: float = 0.0
    """The time for which its output has not been read."""
    cpu_before: float = 0.0
    """The CPU time of its main thread when it last made progress."""
    cpu_when_active: float = 0.0
    """The same at the start of `thread_idle_seconds`."""
    idle_usage: TreeUsage | None = None
    """The first measurement in `idle_seconds`."""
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


def update_timer(before: StallTimer | None, sample: RankSample, elapsed: float) -> StallTimer:
    """Add a sample, taken `elapsed` seconds after the previous one, and return the updated timers."""
    if before is None:
        return StallTimer(sample=sample, cpu_before=sample.cpu_seconds)
    last = before.sample
    longest_pause = before.longest_pause
    if before.has_stepped:
        longest_pause = max(longest_pause, before.still_seconds - before.volume_seconds)
    is_stopped = sample.state == "T"
    # The children of a stopped rank may go on reading, and the kernel may go on receiving.
    if sample.heartbeat != last.heartbeat or (has_moved_data(last, sample) and not is_stopped):
        return StallTimer(
            sample=sample,
            cpu_before=sample.cpu_seconds,
            longest_pause=longest_pause,
            longest_idle=_record_idle_time(before),
        )

    has_switched = is_in_collective(sample) != is_in_collective(last)
    timer = _add_time(before, sample, min(elapsed, MAX_GAP_SECONDS))
    if has_switched:  # Otherwise the last rank to arrive would seem to have waited all along.
        timer = replace(timer, settled_seconds=0.0)
    has_worked = has_switched or _has_worked(before, sample)
    is_window_over = before.window_usage is None or timer.stalled_seconds - before.window_start >= MAX_CHUNK_SECONDS
    if sample.usage is not None and (has_worked or is_window_over):
        timer = replace(timer, window_usage=sample.usage, window_start=timer.stalled_seconds)
    if has_worked:
        timer = replace(timer, still_seconds=0.0, volume_seconds=0.0, longest_pause=longest_pause)
    if has_worked or _is_active(before, sample):
        timer = replace(timer, idle_seconds=0.0, idle_usage=sample.usage, longest_idle=_record_idle_time(before))
    return timer


def _add_time(before: StallTimer, sample: RankSample, elapsed: float) -> StallTimer:
    """Advance the timers of a rank that has made no progress."""
    last = before.sample
    paused_seconds = before.paused_seconds + elapsed if sample.paused else 0.0
    is_excused = 0.0 < paused_seconds <= PAUSED_OUTPUT_SECONDS or sample.state == "t"  # State t means a debugger.
    starved = max(0.0, sample.starved_seconds - last.starved_seconds)
    counted = 0.0 if is_excused else max(0.0, elapsed - starved)
    blocked = counted if sample.is_volume_blocking else 0.0
    is_thread_active = sample.state == "D" or sample.cpu_seconds - before.cpu_when_active >= THREAD_IDLE_SECONDS
    is_same_collective = (sample.heartbeat and sample.heartbeat.collective) == (
        last.heartbeat and last.heartbeat.collective
    )
    return replace(
        before,
        sample=sample,
        stalled_seconds=before.stalled_seconds + elapsed,
        settled_seconds=before.settled_seconds + elapsed,
        still_seconds=before.still_seconds + counted,
        volume_seconds=before.volume_seconds + blocked,
        idle_seconds=before.idle_seconds + counted - (0.0 if is_in_collective(sample) else blocked),
        thread_idle_seconds=0.0 if is_thread_active else before.thread_idle_seconds + counted,
        collective_seconds=before.collective_seconds + elapsed if is_same_collective else 0.0,
        stopped_seconds=before.stopped_seconds + elapsed if sample.state == last.state == "T" else 0.0,
        paused_seconds=paused_seconds,
        cpu_when_active=sample.cpu_seconds if is_thread_active else before.cpu_when_active,
        idle_usage=before.idle_usage or sample.usage,
        last_usage=sample.usage or before.last_usage,
    )


def is_in_collective(sample: RankSample) -> bool:
    """Return whether the stack of a script, or the phase of the runtime's own code, shows a wait for other ranks."""
    if (heartbeat := sample.heartbeat) is None:
        return False
    if heartbeat.is_observed and heartbeat.phase not in RECOVERY_PHASES:
        return heartbeat.in_collective
    return heartbeat.phase in COLLECTIVE_PHASES and heartbeat.phase not in USER_PHASES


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


def _record_idle_time(timer: StallTimer) -> IdleRecord:
    """Return the record of a rank whose current idle time has ended."""
    seconds = 0.0 if is_in_collective(timer.sample) else timer.idle_seconds
    return timer.longest_idle.merge(IdleRecord(training=seconds) if timer.has_stepped else IdleRecord(starting=seconds))


def _has_worked(timer: StallTimer, sample: RankSample) -> bool:
    last, heartbeat = timer.sample.heartbeat, sample.heartbeat
    if heartbeat is not None and heartbeat.phase is Phase.RENDEZVOUS:
        return False  # Polling the store moves through code and carries data.
    if last is not None and heartbeat is not None and heartbeat.moves != last.moves:
        return True
    if (usage := sample.usage) is None or (before := timer.window_usage) is None:
        return False
    has_computed = usage.child_cpu_seconds - before.child_cpu_seconds >= CHILD_SHARE * MAX_CHUNK_SECONDS
    if has_computed and not is_in_collective(timer.sample):  # They may be further ranks, which poll their GPUs.
        return True
    return usage.io_bytes - before.io_bytes - (usage.output_bytes - before.output_bytes) >= MIN_PROGRESS_BYTES


def _is_active(before: StallTimer, sample: RankSample) -> bool:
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
