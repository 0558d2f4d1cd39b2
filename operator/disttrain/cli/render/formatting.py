"""Format durations, numbers and the fields of a job's status for display."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from disttrain.sdk.job import Job
from disttrain_api.status import RecoveryEvent, format_result_problems
from disttrain_contract.history import SENT_BYTES_METRIC
from disttrain_contract.sizes import format_size
from disttrain_operator.core.wording import format_count

NONE = "-"
RECOVERY_TEXT = {
    "Memory": "all ranks restart after a failure, and load the newest snapshot from memory",
    "Checkpoint": "all ranks restart from the newest verified checkpoint after a failure",
    "Restart": "all ranks restart after a failure, and the program resumes with its own code, if it has any",
}


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units, as kubectl does: `4s`, `2m13s`, `3h5m`, `2d4h`."""
    total = max(0, int(seconds))
    days = total // 86400
    hours = total // 3600 % 24
    minutes = total // 60 % 60
    if days:
        return f"{days}d{hours}h" if hours else f"{days}d"
    if hours:
        return f"{hours}h{minutes}m" if minutes else f"{hours}h"
    if minutes:
        return f"{minutes}m{total % 60}s" if total % 60 and minutes < 10 else f"{minutes}m"
    return f"{total}s"


def format_age(then: datetime | None, now: datetime) -> str:
    """Format the time that has passed since `then`."""
    return format_duration((now - then).total_seconds()) if then is not None else NONE


def format_clock_time(moment: datetime | None) -> str:
    """Format a time of day in the local time zone, or return blanks of the same width."""
    return moment.astimezone().strftime("%H:%M:%S") if moment is not None else " " * 8


def format_number(value: float | None) -> str:
    """Format a number with four significant digits."""
    return NONE if value is None else f"{value:.4g}"


def format_metrics(values: Mapping[str, float] | None) -> str:
    """Format metrics as `accuracy 0.972, f1 0.96`."""
    return ", ".join(
        f"sent {format_size(value)}/step" if name == SENT_BYTES_METRIC else f"{name} {format_number(value)}"
        for name, value in (values or {}).items()
    )


def format_steps(job: Job) -> str:
    """Format the step as `130/300` or `130`, or as `-` before the first report."""
    progress = job.status.progress
    if progress is None:
        return NONE
    return f"{progress.step}/{progress.total_steps}" if progress.total_steps else str(progress.step)


def format_progress(job: Job) -> str:
    """Format the epoch, loss, throughput, ETA and metrics, omitting the values that are unknown."""
    progress = job.status.progress
    if progress is None:
        return ""
    parts = (
        f"epoch {progress.epoch}" if progress.epoch is not None else "",
        f"mean loss {format_number(progress.loss)}" if progress.loss is not None else "",
        f"{format_number(progress.steps_per_second)} steps/s"
        if progress.steps_per_second and not progress.samples_per_second
        else "",
        f"{_format_rate(progress.samples_per_second)} samples/s" if progress.samples_per_second else "",
        f"ETA {format_duration(progress.eta_seconds)}" if progress.eta_seconds and not job.finished else "",
        format_metrics(progress.metrics),
    )
    return "  ".join(part for part in parts if part)


def _format_rate(rate: float) -> str:
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"


def format_workers(job: Job) -> str:
    """Format the ready and desired workers as `3/3`."""
    counts = job.status.workers
    return (counts.summary if counts is not None else None) or f"0/{job.workers}"


def find_last_failure(job: Job) -> RecoveryEvent | None:
    """Return the job's last failure. In a local run, it may be one from before a stop."""
    recovery = job.status.recovery
    return (recovery.last or next(reversed(recovery.history or ()), None)) if recovery is not None else None


def format_recoveries(job: Job) -> str:
    """Format the recovery count, as in `0` or `1 (last: CodeError on rank 1, 2.1 s, 4 steps lost)`."""
    recovery = job.status.recovery
    if recovery is None or not recovery.count:
        return "0"
    if (last := find_last_failure(job)) is None:
        return str(recovery.count)
    where = f" on rank {last.rank}" if last.rank is not None else f" of {last.pod}" if last.pod else ""
    took = f", {last.recover_seconds:.1f} s" if last.recover_seconds is not None else ""
    lost = format_lost_steps(last)
    again = ", started over" if has_started_over(last) else ""
    return f"{recovery.count} (last: {last.failure_class or 'failure'}{where}{took}{again}{lost})"


def format_lost_steps(recovery: RecoveryEvent) -> str:
    """Format a clause such as `, at least 4 steps lost`, or return nothing if nothing is known."""
    if recovery.lost_steps is None or (recovery.step_is_lower_bound and not recovery.lost_steps):
        return ""
    return f", {'at least ' if recovery.step_is_lower_bound else ''}{format_count(recovery.lost_steps, 'step')} lost"


def format_recoverable(job: Job) -> str:
    """Format the Recoverable condition as `yes`, `no (...)` or `unknown (...)`. Without it, return nothing."""
    if (tested := job.condition("Recoverable")) is None:
        return ""
    if job.is_recoverable is None:
        return f"unknown ({tested.message})"
    return "yes" if job.is_recoverable else f"no ({tested.message})"


def format_exactness(job: Job) -> str:
    """Format the RecoveryExact condition as `no (not restored: ...)`, or return nothing if the job lacks it."""
    if (exact := job.condition("RecoveryExact")) is None:
        return ""
    answer = {"True": "yes", "False": "no", "Unknown": "unknown"}[exact.status]
    return f"{answer} ({exact.message})"


def has_started_over(recovery: RecoveryEvent) -> bool:
    """Return whether the program went back to step 0 after a failure, instead of resuming."""
    return recovery.source == "none" and bool(recovery.lost_steps)


def format_instrumentation(job: Job) -> str:
    """Format the program's instrumentation and the effect of a failure, or return nothing if that is unknown."""
    attached = job.status.instrumentation
    if attached is None:
        return "none (spec.instrumentation)" if job.spec.get("instrumentation") == "None" else ""
    detail = f"; {attached.message}" if attached.message else ""
    return f"{attached.integration}: {RECOVERY_TEXT.get(attached.recovery, attached.recovery)}{detail}"


def format_sizes(job: Job) -> str:
    """Return the numbers of workers at which an elastic script keeps its global batch, or an empty string."""
    attached = job.status.instrumentation
    is_limited = job.spec.get("elastic") and not (job.spec.get("recovery") or {}).get("allowBatchChange")
    if not is_limited or attached is None or not attached.worker_counts:
        return ""
    return f"these numbers of workers keep the global batch: {', '.join(map(str, attached.worker_counts))}"


def format_strategy(job: Job) -> str:
    """Return the method with which a script communicates and the bytes that it saves, or an empty string."""
    if job.status.progress is None or (strategy := job.status.progress.strategy) is None:
        return ""
    sent = strategy.sent_bytes_per_step
    plain = sent + strategy.saved_bytes_per_step
    traffic = f"each replica sends {format_size(sent)} per step instead of {format_size(plain)}" if plain else ""
    return "; ".join(filter(None, [strategy.method, traffic, strategy.message]))


def format_snapshot(job: Job) -> str:
    """Format the size, the interval and the cost of snapshots, or return "" if there are none."""
    if job.status.recovery is None or (snapshot := job.status.recovery.snapshot) is None:
        return ""
    if snapshot.every_steps is not None:
        interval = "step" if snapshot.every_steps == 1 else f"{snapshot.every_steps} steps"
    else:
        interval = f"{snapshot.every_seconds or 0:g} s"
    cost = f"each costs {snapshot.pause_seconds or 0:g} s of training"
    if snapshot.transfer_seconds:
        cost += f" and is complete {snapshot.transfer_seconds:g} s later"
    mode = f"blocking, because {snapshot.blocking_reason}" if snapshot.blocking_reason else "in the background"
    return f"{format_size(snapshot.size or 0)}; taken every {interval} ({mode}), and {cost}"


def format_goodput(job: Job, now: datetime) -> str:
    """Format the goodput up to `now` as `98.1% of 2h10m productive`, using the operator's accounting."""
    from disttrain_operator.core.reporting.goodput import switch_bucket
    from disttrain_operator.manifests import status

    if job.status.progress is None:  # Without a step, there is no evidence that any time was productive.
        return ""
    ledger = switch_bucket(status.from_wire(job.raw.get("status")).goodput, None, now)
    return (
        f"{ledger.ratio:.1%} of {format_duration(ledger.active_seconds)} productive" if ledger.ratio is not None else ""
    )


def format_checkpoint(job: Job) -> str:
    """Format the latest checkpoint as `step 120`."""
    checkpoints = job.status.checkpoint
    committed = checkpoints.last_committed if checkpoints is not None else None
    if committed is None and checkpoints is not None and checkpoints.inherited_step is not None:
        return f"step {checkpoints.inherited_step}"
    return f"step {committed.step}" if committed is not None else NONE


def format_outcome(job: Job, state: str) -> str:
    """Format a job's name and state with the problems of its result, as in `mnist Succeeded (InexactRecovery)`."""
    problems = format_result_problems(job.status.problems)  # The caller adds the message of a failure.
    return f"{job.name} {state}" + (f" ({problems})" if problems else "")
