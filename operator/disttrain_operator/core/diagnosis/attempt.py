"""Follows an attempt to recover until its first step, and finds out whether it has failed. `source` chooses the next.

A method of recovery is pending until all ranks have completed a step, which may be a repeated one. An error or a stall
before that is attributed to the method, and the next incarnation starts without charging a failure. An error of the
program recurs with the last method, and counts then. An outage, a cut link, a kill and a lost pod are never attributed
to a method. Ranks that find their state incomplete say so themselves, also after their first step.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from disttrain_contract.agent_protocol import Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import HEARTBEAT_SECONDS, RecoveryMode
from disttrain_operator.core import timing
from disttrain_operator.core.conditions import ConditionType, WarningType, find, is_true
from disttrain_operator.core.diagnosis import hangs
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob, SnapshotUse, Status, Symptom
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.core.workers import group, program
from disttrain_operator.core.workers.members import find_bucket_problem

BASE_TIMEOUT_SECONDS = 120.0
STARTUP_FACTOR = 2.0
"""The default timeout is the base plus this multiple of the program's startup time, which a replacement repeats."""
BUSY_FACTOR = 10
"""Ranks that still compute, as in an evaluation or while they skip data, get this multiple of the timeout."""
MAX_ATTEMPTS = 4
"""The incarnation of a recovery from which a checkpoint that fails its checks counts as a failure."""
_MAX_TRANSFER_SECONDS = 7 * 24 * 3600
"""Keeps a wrong report from overflowing a date."""
_METHOD_ERRORS = frozenset({
    FailureClass.CODE, FailureClass.ENTRYPOINT, FailureClass.OOM, FailureClass.DIVERGENCE, FailureClass.HANG,
    FailureClass.NETWORK,
})  # fmt: skip
"""The failures that a snapshot can cause."""
_FRAMEWORKS = ("Trainer", "Lightning", "Loop")
"""The integrations whose program can also resume by itself, without the state that the runtime adds."""
_OUTAGES = ("RemoteUnreachable", "RemoteSlow")


def find_pending_method(observed: ObservedJob, status: Status) -> RecoveryMode | None:
    """Return the method of the current incarnation, unless it has led to a new step or there is nothing to recover.

    Args:
        observed: The observed state.
        status: The status with the latest reports applied.
    """
    last = status.last_recovery
    is_recovering = last is not None and last.recover_seconds is None
    if status.torchrun_fallback is not None or (status.snapshot_use is None and not is_recovering):
        return None
    report = get_first_report(observed)
    if observed.job.status.finished or (report is not None and _has_new_step(report, status)):
        return None
    if not is_recovering and report is None and is_true(status.conditions, ConditionType.RUNNING):
        return None  # It is unknown whether the group has made a step since its resize.
    if _uses_memory(report, status):
        return RecoveryMode.MEMORY
    return RecoveryMode.CHECKPOINT if is_recovering else None


def _uses_memory(report: Report | None, status: Status) -> bool:
    if status.snapshot_use is SnapshotUse.EXPECTED:
        return True  # Even if the ranks have found no snapshot, because the shortcut may be at fault.
    if report is not None and report.restore is not None and not program.is_earlier_call(report.restore, status):
        return report.restore.source == "memory"
    return status.snapshot_use is SnapshotUse.RETRIED


def is_first_snapshot_attempt(status: Status, method: RecoveryMode | None) -> bool:
    """Return whether `method` has failed with a snapshot that no earlier incarnation has failed with."""
    return method is RecoveryMode.MEMORY and status.snapshot_use in (None, SnapshotUse.EXPECTED)


def has_open_method(observed: ObservedJob, status: Status) -> bool:
    """Return whether a recorded failure still waits for its first new step."""
    last = status.last_recovery
    return last is not None and last.recover_seconds is None and find_pending_method(observed, status) is not None


def find_restored_method(observed: ObservedJob) -> RecoveryMode:
    """Return the method with which the current incarnation has got its state."""
    report = get_first_report(observed)
    if report is not None and report.restore is not None and report.restore.source == "memory":
        return RecoveryMode.MEMORY
    return RecoveryMode.CHECKPOINT


def find_failed_method(observed: ObservedJob, status: Status, cause: MemberFailure) -> RecoveryMode | None:
    """Return the method that may have caused a failure, or None if it is a failure of its own, such as a lost pod."""
    method = find_pending_method(observed, status)
    last = status.last_recovery
    if cause.failure_class is FailureClass.RECOVERY:
        if method is not RecoveryMode.CHECKPOINT or last is None:
            return method
        # The ranks reject a checkpoint that fails their checks, so the next attempt takes an older one.
        has_attempts = status.incarnation - last.incarnation < MAX_ATTEMPTS
        return method if has_attempts and last.failure_class is not FailureClass.RECOVERY else None
    if method is RecoveryMode.CHECKPOINT and cause.failure_class is FailureClass.CODE:
        report = get_first_report(observed)
        if report is not None and report.restore is not None and report.restore.is_stored_snapshot:
            return RecoveryMode.MEMORY  # It gets two attempts as well, and the checkpoints are not at fault.
        return method if _has_loaded_additions(status) and observed.job.spec.allows_incomplete else None
    if cause.symptom is Symptom.CUT_LINK or _precedes_second_load(observed, status, cause.step):
        return None
    is_crash = cause.failure_class is FailureClass.SIGNAL and not cause.is_external_kill
    return method if method is RecoveryMode.MEMORY and (is_crash or cause.failure_class in _METHOD_ERRORS) else None


def _precedes_second_load(observed: ObservedJob, status: Status, step: int | None) -> bool:
    """Return whether the second attempt is still in the program's set-up, whose problems are not the snapshot's.

    A rank has a step as soon as it has found the snapshot, which is before rank zero reports the restore.
    """
    report = get_first_report(observed)
    return status.snapshot_use is SnapshotUse.RETRIED and not step and (report is None or report.restore is None)


def _has_loaded_additions(status: Status) -> bool:
    """Return whether the ranks have restored more from a checkpoint than their framework would."""
    last = status.last_recovery
    if last is None or last.method != RecoveryMode.CHECKPOINT or not last.restored_step or last.uses_plain_resume:
        return False
    return status.instrumentation is not None and status.instrumentation.integration in _FRAMEWORKS


def describe_obstacle(observed: ObservedJob, status: Status, now: datetime) -> str | None:
    """Return why the pending method will not lead to a step although no rank has failed, or None if it still may."""
    method = find_pending_method(observed, status)
    if method is not RecoveryMode.MEMORY:
        return None
    report = get_first_report(observed)
    pods = group.member_pods(observed).values()
    if report is None and is_true(status.conditions, ConditionType.RUNNING):
        return None  # The operator has restarted, and does not know yet how far the ranks are.
    is_restored = report is not None and report.restore is not None
    stall = hangs.find_stall(observed)
    if _precedes_second_load(observed, status, stall.stall.step if stall is not None else None):
        return None
    may_be_pause = stall is not None and stall.stall.is_outside_collectives and _has_paused_before(status)
    if stall is not None and stall.is_deadlock and not may_be_pause:
        return stall.message
    if stall is not None and _has_paused_before(status):
        return None  # The program has also paused without a recovery, so `findings` decides.
    timeout = compute_timeout(observed)
    if is_waiting_for_pause(observed, status):
        timeout *= BUSY_FACTOR
    elif is_restored and not all(pod.report is not None and pod.report.is_idle for pod in pods):
        # The next method would repeat that work, and lose steps. A task's agents find its hangs by themselves.
        if status.snapshot_use is not SnapshotUse.EXPECTED or observed.job.spec.runs_task:
            return None
        timeout *= BUSY_FACTOR
    awaits_bucket = not is_restored and _has_outage(observed, status)  # The next method would wait for it too.
    if awaits_bucket or (deadline := find_deadline(observed, status, timeout, now)) is None or deadline > now:
        return None
    problem = "the ranks made no new step" if is_restored else "the state was not restored"
    return f"{problem} within {timeout.total_seconds():.0f} s (spec.recovery.timeoutSeconds)"


def is_waiting_for_pause(observed: ObservedJob, status: Status) -> bool:
    """Return whether the last attempt with a snapshot gets more time, because the program may pause by itself."""
    if (
        status.snapshot_use is not SnapshotUse.RETRIED
        or observed.job.spec.recovery_timeout
        or _has_paused_before(status)
    ):
        return False
    report, stall = get_first_report(observed), hangs.find_stall(observed)
    if report is None or report.restore is None or stall is None or stall.is_deadlock or stall.stall.busy:
        return False
    return find_pending_method(observed, status) is RecoveryMode.MEMORY


def _has_paused_before(status: Status) -> bool:
    is_allowed = any(each.failure_class is FailureClass.HANG for each in status.tolerances)
    return is_allowed or any(each.failure_class is FailureClass.HANG for each in status.occurrences)


def next_timeout_check(observed: ObservedJob, status: Status, now: datetime) -> datetime | None:
    """Return when the pending method may time out."""
    if find_pending_method(observed, status) is not RecoveryMode.MEMORY:
        return None
    deadline = find_deadline(observed, status, compute_timeout(observed), now)
    return deadline if deadline is None or deadline > now else now + timedelta(seconds=HEARTBEAT_SECONDS)


def find_deadline(observed: ObservedJob, status: Status, timeout: timedelta, now: datetime) -> datetime | None:
    """Return when a running group has used up `timeout`, without the time in which data was moving."""
    # Scripts often let the first pod download before all others. The sum of all would hide a stall in a large job.
    longest = sorted(group.list_transfer_seconds(observed))[-2:]
    timeout += timedelta(seconds=min(max(0, sum(longest)), _MAX_TRANSFER_SECONDS))
    running = find(status.conditions, ConditionType.RUNNING)
    if running is None or running.status != "True":
        return None
    start = running.since
    if observed.job.spec.is_remote_only:  # An outage may have begun or ended.
        problem = find_warning(status, WarningType.REMOTE_COPY)
        start = max(start, problem.since if problem else status.remote_recovery_time or start)
    return timing.wait_end(start, timeout, now)


def _has_outage(observed: ObservedJob, status: Status) -> bool:
    """Return whether the bucket of a job without a volume is unavailable, or its return is not recorded yet."""
    sources = (find_bucket_problem(observed), find_warning(status, WarningType.REMOTE_COPY))
    return observed.job.spec.is_remote_only and any(s is not None and s.reason in _OUTAGES for s in sources)


def compute_timeout(observed: ObservedJob) -> timedelta:
    """Return how long a new group may take to make a step."""
    job = observed.job
    default = BASE_TIMEOUT_SECONDS + STARTUP_FACTOR * (job.status.startup_seconds or 0.0)
    return job.spec.recovery_timeout or timedelta(seconds=default)


def get_first_report(observed: ObservedJob) -> Report | None:
    """Return the current report of rank zero's pod, which is the only one that has the restore and the progress."""
    pod = group.member_pods(observed).get(0)
    report = pod.report if pod is not None else None
    return report if report is not None and report.incarnation == observed.job.status.incarnation else None


def _has_new_step(report: Report, status: Status) -> bool:
    restore = report.restore
    progress = report.progress
    if restore is None:
        return progress is not None
    if program.is_earlier_call(restore, status):
        return False
    if report.recovery is not None and report.recovery.step == restore.step:
        return True
    return progress is not None and progress.step > restore.step  # A start at step 0 has no checks to report.
