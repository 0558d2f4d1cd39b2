"""The transitions that stop a job: success, failure and the cleanup after them, and suspend and resume.

`plan` and `restart` call these functions. `conclude` and `fail` only record the outcome. `clean_up` acts on it in the
following reconciles.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.labels import KEEP_CLAIM
from disttrain_contract.names import UPLOAD_INDEX
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Action, DeleteJob, DeletePod, Plan, StopPod
from disttrain_operator.core.conditions import (
    PREPARING,
    UPLOAD_BLOCKED,
    UPLOADING,
    ConditionType,
    WarningType,
    find,
    is_true,
)
from disttrain_operator.core.lifecycle import result
from disttrain_operator.core.model import CleanPodPolicy, Job, ObservedJob, Pod, Recovery, Spec, Status
from disttrain_operator.core.reporting.status import (
    describe_recoveries,
    has_non_finite_weights,
    has_started_over,
    set_job_condition,
)
from disttrain_operator.core.warnings import clear_warnings
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import group, program, progress
from disttrain_operator.core.workers.members import all_member_pods, default_members, member_indices

STOP_GRACE = timedelta(seconds=15)
"""How long the agents of a finished job have to exit before their pods are deleted. An exited pod keeps its logs."""
_LOSS_SEPARATOR = "; training ended"
"""Separates the cause from the lost steps in the message of a failed job."""
ADVICE_SEPARATOR = ". After a fix, "
"""Begins the instructions for kubectl in the message of a failed job. The CLI prints its own command instead."""
_ERROR_REASONS = frozenset({"ProgramError", "NoProgress", "BudgetExhausted", "UpdateFailed", *FailureClass})
"""A status that an earlier release has stored has NoProgress in the place of ProgramError."""
_OWN_ADVICE = frozenset({FailureClass.INEXACT, FailureClass.RUN_CHANGED, FailureClass.LAUNCH})
"""The failures whose message says what to do, which is not just to continue."""
_ACTIVITIES = frozenset({PREPARING, UPLOADING, UPLOAD_BLOCKED})
"""The reasons of WorkersReady that describe work in progress, which ends with the job."""
_STOP_REASON = "the job has finished"


def is_finished(status: Status) -> bool:
    """Return whether the job has succeeded or failed. Both are final."""
    return is_true(status.conditions, ConditionType.SUCCEEDED) or is_true(status.conditions, ConditionType.FAILED)


def can_continue(reason: str) -> bool:
    """Return whether a corrected job should continue from the state of one that has failed for this reason."""
    return reason in _ERROR_REASONS and reason not in _OWN_ADVICE


def conclude(observed: ObservedJob, status: Status, now: datetime) -> Plan:
    """End a job whose members have all exited with code 0. It succeeds unless its result is known to be wrong."""
    if (defect := result.find_defect(observed.job.spec, status)) is not None:
        return fail(observed, status, now, defect.reason, defect.message)
    last = status.progress
    count = len(member_indices(observed.job))
    workers = {1: "the worker", 2: "both workers"}.get(count, f"all {count} workers")
    step = f" at step {last.step}" if last is not None else ""
    reason = "WorkersFinished"
    message = f"{workers} finished{step}{describe_recoveries(observed.job.spec, status)}"
    if has_started_over(status):
        message += "; the program started over from step 0 when it was last started"
    if last is not None and status.inherited_path is not None and last.step == status.inherited_step:
        reason = "NothingToTrain"
        message = _describe_nothing_to_train(observed, status)
    elif last is not None and last.ended is not None:
        reason = last.ended.reason if _is_valid_reason(last.ended.reason) else reason
        message = f"{message}: {last.ended.message}"
    if has_non_finite_weights(status):
        message += f"; a training has diverged (see the warning {WarningType.LEARNING})"
    if status.checks.difference or status.checks.not_restored:
        message += f"; the result may differ from that of an undisturbed run (see {ConditionType.RECOVERY_EXACT})"
    status = set_job_condition(observed, status, ConditionType.SUCCEEDED, True, reason, message, now)
    return _complete(observed, status, now, message)


def fail(observed: ObservedJob, status: Status, now: datetime, reason: str, message: str) -> Plan:
    """Mark the job as failed with the given condition reason and message."""
    status = set_job_condition(observed, status, ConditionType.FAILED, True, reason, message, now)
    status = set_job_condition(observed, status, ConditionType.SUCCEEDED, False, reason, message, now)
    return _complete(observed, status, now, message)


def _complete(observed: ObservedJob, status: Status, now: datetime, message: str) -> Plan:
    was_running = is_true(status.conditions, ConditionType.RUNNING)
    for kind in (ConditionType.RUNNING, ConditionType.WORKERS_READY):
        current = find(status.conditions, kind)
        if current is None:
            continue
        never_ready = kind is ConditionType.WORKERS_READY and current.status == "False" and not was_running
        if never_ready and current.reason not in _ACTIVITIES:
            continue  # It says why the workers could not start.
        status = set_job_condition(observed, status, kind, False, "Finished", _STOP_REASON, now)
    status = replace(status, completion_time=now, restart_after=None, replacement=None)
    return Plan(status=status, requeue_at=now, reason=message)


def _describe_nothing_to_train(observed: ObservedJob, status: Status) -> str:
    early_end = status.progress.ended if status.progress is not None else None
    detail = f" ({early_end.message})" if early_end is not None else ""
    rest = ""
    if not observed.job.spec.runs_task:  # That may be all that the user wants, as after the fix of a final save.
        rest = " The rest of the program has run."
    if observed.is_local:
        origin = ", possibly with other code or arguments" if observed.job.spec.resumes_always else ""
        return (
            f"trained 0 steps: an earlier run in this directory had already reached step {status.inherited_step}"
            f"{detail}{origin}, and its model is in {status.inherited_path}.{rest} To train again, add --fresh"
        )
    # With any other policy a changed run does not resume. Reports do not tell whether this one has changed.
    caveat = (
        " Because spec.checkpoint.resume is Always, that model may have been trained with a different entrypoint, "
        "args, image or env."
        if observed.job.spec.resumes_always
        else ""
    )
    return (
        f"trained 0 steps: an earlier job of this name had already reached step {status.inherited_step}{detail}, and "
        f"its model is in {status.inherited_path}.{rest}{caveat} To train again, delete this job and submit it with "
        f"spec.checkpoint.resume: Never (--fresh){describe_claim_deletion(observed)}"
    )


def describe_claim_deletion(observed: ObservedJob) -> str:
    """Return the sentence that follows the advice to delete a job, or an empty string if its claim outlives it."""
    claim = observed.job.spec.claim
    if claim is None or not claim.is_deleted_with_job:
        return ""
    return (
        ". Deleting the job also deletes its files (whenDeleted), unless you first run: "
        f"kubectl annotate --overwrite dtj {observed.job.name} {KEEP_CLAIM}=true"
    )


def _is_valid_reason(reason: str) -> bool:
    """Return whether a string from an untrusted report has the format of a condition reason."""
    return reason.isascii() and reason.isalnum() and reason[:1].isalpha()


def clean_up(observed: ObservedJob, now: datetime) -> Plan:
    """Apply `spec.cleanPodPolicy` and `spec.ttlSecondsAfterFinished` to a finished job."""
    job = observed.job
    # Final reports may still update the progress and the checkpoint, but not the outcome.
    status = replace(
        progress.apply_reports(observed, now),
        workers=job.status.workers,
        finished=job.status.finished,
        last_recovery=job.status.last_recovery,
    )
    status = _record_lost_steps(observed, status)
    expiry = timing.ttl_expiry(job)
    if expiry is not None and expiry <= now:
        return Plan(status=status, actions=(DeleteJob(),), reason="spec.ttlSecondsAfterFinished has expired")
    requeue_at = expiry
    if any(_uses_resources(pod) for pod in observed.pods) and job.status.completion_time is not None:
        grace_end = job.status.completion_time + STOP_GRACE
        requeue_at = timing.earliest(expiry, grace_end if grace_end > now else None)
    return Plan(status=status, actions=tuple(_clean_up_pods(observed, now)), requeue_at=requeue_at, reason="finished")


def _record_lost_steps(observed: ObservedJob, status: Status) -> Status:
    """Add the lost steps and the way to continue to a failed job's message, once all members have saved and exited.

    The result is the same on every call, so it is written once.
    """
    failed = find(status.conditions, ConditionType.FAILED)
    if len(status.finished) == len(member_indices(observed.job)):  # Its result is wrong, but no step is missing.
        return status
    loss = _describe_loss(observed.job.spec, status)
    may_save = any(pod.exit is None and pod.lost is None for pod in all_member_pods(observed))
    if failed is None or failed.status != "True" or may_save or not loss:
        return status
    message = f"{failed.message.partition(_LOSS_SEPARATOR)[0]}{_LOSS_SEPARATOR}{loss}"
    message += _describe_way_to_continue(observed, status, failed.reason)
    conditions = (replace(c, message=message) if c.message == failed.message else c for c in status.conditions)
    return replace(status, conditions=tuple(conditions), lost_steps=_count_lost_steps(observed.job.spec, status))


def format_replacement(name: str, options: str = "", *, deletes_claim: bool) -> str:
    """Return the kubectl command that replaces a job and keeps its files. `options` starts with a space."""
    command = f"kubectl replace --force{options} -f FILE"
    if deletes_claim:  # A replacement deletes the job first.
        return f"kubectl annotate --overwrite{options} dtj {name} {KEEP_CLAIM}=true && {command}"
    return command


def _describe_way_to_continue(observed: ObservedJob, status: Status, reason: str) -> str:
    """Return the sentences that tell a user of kubectl how a corrected program continues, or an empty string."""
    step = _find_stored_step(observed.job.spec, status)
    source = observed.job.run.source
    has_manifest = not (observed.is_local or (source is not None and source.archive))
    if not step or not has_manifest or not can_continue(reason):
        return ""
    text = f"{ADVICE_SEPARATOR}continue from the stored step {step} with spec.checkpoint.resume: Always in the manifest"
    claim = observed.job.spec.claim
    deletes_claim = claim is not None and claim.is_deleted_with_job
    text += f" and: {format_replacement(observed.job.name, deletes_claim=deletes_claim)}"
    if status.last_recovery is not None and status.last_recovery.traceback:
        text += ". The traceback is in status.recovery.last.traceback"
    return text


def _clean_up_pods(observed: ObservedJob, now: datetime) -> Iterator[Action]:
    job = observed.job
    members = all_member_pods(observed)
    member_uids = {pod.uid for pod in members}
    standbys = [pod for pod in observed.pods if not pod.foreign and pod.uid not in member_uids]
    pods = (*members, *standbys)
    if job.spec.clean_pod_policy is CleanPodPolicy.NONE:
        yield from group.stop_agents(job, pods, _STOP_REASON)  # Otherwise they would keep training or waiting.
        # These take no assignment.
        unreachable = (pod for pod in pods if pod.ip is None or pod.index == UPLOAD_INDEX)
        yield from (_delete(pod) for pod in unreachable if pod.exit is None and not pod.deleting)
        if job.spec.queue is not None and _has_grace_ended(job, now):  # Kueue gives its quota to the next job.
            yield from (StopPod(p.name, p.uid) for p in pods if _uses_resources(p) and _can_be_stopped(p))
    elif job.spec.clean_pod_policy is CleanPodPolicy.ALL:
        yield from (_delete(pod) for pod in pods if not pod.deleting)
    else:
        yield from (_delete(pod) for pod in standbys if not pod.deleting)  # They have no training logs.
        if not _has_grace_ended(job, now):
            yield from group.stop_agents(job, members, _STOP_REASON)
        else:
            active = [pod for pod in members if _uses_resources(pod) and not pod.deleting]
            yield from (_delete(pod) for pod in active if pod.exit is None)
            yield from (StopPod(pod.name, pod.uid) for pod in active if pod.exit is not None and not pod.is_stopping)


def _has_grace_ended(job: Job, now: datetime) -> bool:
    return now >= timing.wait_end(job.status.completion_time or now, STOP_GRACE, now)


def _can_be_stopped(pod: Pod) -> bool:
    return pod.ip is not None and not pod.deleting and not pod.is_stopping


def _uses_resources(pod: Pod) -> bool:
    return pod.exit is None or pod.outlives_trainer


def _delete(pod: Pod) -> DeletePod:
    """Delete a pod, by force if an earlier deletion has not completed."""
    return DeletePod(pod.name, pod.uid, force=pod.deleting)


def suspend(observed: ObservedJob, now: datetime) -> Plan:
    """Delete the job's pods, and set Suspended once they are gone. SIGTERM makes their ranks save a checkpoint."""
    status = record_stop(observed, progress.apply_reports(observed, now), "Suspending", "Suspended", now)
    if count_remaining_pods(observed) and not is_true(status.conditions, ConditionType.SUSPENDED):
        message = _describe_stop(observed)
        status = set_job_condition(observed, status, ConditionType.SUSPENDED, False, "Suspending", message, now)
    else:
        message = f"suspended{_describe_loss(observed.job.spec, status)}: set spec.suspend to false to resume"
        status = replace(status, start_time=None, restart_after=None)
        status = set_job_condition(observed, status, ConditionType.SUSPENDED, True, "Suspended", message, now)
    return Plan(status=status, actions=delete_pods(observed), reason=message)


def delete_pods(observed: ObservedJob) -> tuple[DeletePod, ...]:
    """Delete all pods of the job. Their ranks have the termination grace period to save."""
    pods = (pod for pod in observed.pods if not pod.foreign)
    return tuple(_delete(pod) for pod in pods if not pod.deleting or pod.lost is not None)


def count_remaining_pods(observed: ObservedJob) -> int:
    """Return the number of the job's pods, except the pods that only a finalizer keeps."""
    return sum(not pod.foreign and not group.is_blocked_by_finalizer(pod) for pod in observed.pods)


def record_stop(observed: ObservedJob, status: Status, stopping: str, stopped: str, now: datetime) -> Status:
    """Update the status of a job that gives up all its pods.

    The conditions about pods get the reason `stopping` while pods remain, and then the reason `stopped`.
    """
    kinds: tuple[ConditionType, ...] = (ConditionType.RUNNING,)
    if count_remaining_pods(observed) and not is_true(status.conditions, ConditionType.SUSPENDED):
        reason = stopping
        message = _describe_stop(observed)
    else:
        reason = stopped
        message = f"{stopped.lower()}{_describe_loss(observed.job.spec, status)}"
        kinds += (ConditionType.WORKERS_READY,)
        status = replace(
            clear_warnings(status, WarningType.SNAPSHOT, WarningType.NODE, WarningType.STANDBY, WarningType.PREFLIGHT),
            replacing=(),
            lost_steps=_count_lost_steps(observed.job.spec, status),
        )
    for kind in kinds:
        if find(status.conditions, kind) is not None:
            status = set_job_condition(observed, status, kind, False, reason, message, now)
    return replace(status, replacement=None)


def _describe_stop(observed: ObservedJob) -> str:
    return f"waiting for {format_count(count_remaining_pods(observed), 'pod')} to save and exit"


def was_suspended(status: Status) -> bool:
    """Return whether the status shows a suspension that has not been followed by a resume."""
    suspended = find(status.conditions, ConditionType.SUSPENDED)
    return suspended is not None and suspended.reason in ("Suspended", "Suspending")


def resume(observed: ObservedJob, status: Status, now: datetime) -> Plan:
    """Record a new incarnation with new pods and the default members. The budget is not charged."""
    message = "the job continues with new pods"
    status = replace(status, preflight=None)
    if was_suspended(status):
        status = set_job_condition(observed, status, ConditionType.SUSPENDED, False, "Resumed", message, now)
        status = replace(status, start_time=None)
    if find(status.conditions, ConditionType.RUNNING) is not None:
        status = set_job_condition(observed, status, ConditionType.RUNNING, False, "Starting", message, now)
    status = replace(
        status,
        incarnation=status.incarnation + 1,
        start_time=status.start_time or now,
        replacing=tuple(pod.uid for pod in observed.pods if not pod.foreign),
        members=default_members(observed.job),
        snapshot_use=None,
        standby_failures=None,
        gang=replace(status.gang, release_at=None),
        lost_steps=None,
        resized_at_step=None if program.knows_checkpoints(observed.job.spec, status) else _get_last_step(status),
    )
    return Plan(status=status, requeue_at=now, reason=message)


def _describe_loss(spec: Spec, status: Status) -> str:
    """Return text such as " at step 41, 3 steps lost", or nothing if no step is known."""
    step = _get_last_step(status)
    lost = _count_lost_steps(spec, status)
    is_lower_bound = (last := _find_open_failure(status)) is not None and last.step_is_lower_bound
    loss = f", {'at least ' if is_lower_bound else ''}{format_count(lost, 'step')} lost" if lost is not None else ""
    if status.is_uploaded is False:
        loss = ", and its last checkpoint may not have reached the bucket"
    return f" at step {step}{loss}" if step is not None else ""


def _find_open_failure(status: Status) -> Recovery | None:
    """Return the last failure if no ranks have restored a state or made a step since. Its step is then the job's."""
    last = status.last_recovery
    return last if last is not None and last.restored_step is None and last.recover_seconds is None else None


def _get_last_step(status: Status) -> int | None:
    """Return the last finished step. A rank that has failed may have been ahead of its last report."""
    reported = status.progress
    failed_step = last.step if (last := _find_open_failure(status)) is not None else None
    if reported is None or failed_step is None:
        return reported.step if reported is not None else failed_step
    return max(reported.step, failed_step)


def _count_lost_steps(spec: Spec, status: Status) -> int | None:
    """Return the number of finished steps that a later job would have to repeat, if that is known."""
    step, stored = _get_last_step(status), _find_stored_step(spec, status)
    if step is None or stored is None or status.outputs:
        return None
    return max(0, step - stored)


def _find_stored_step(spec: Spec, status: Status) -> int | None:
    """Return the step of the newest state that this or an earlier job has stored, if that is known."""
    if status.is_uploaded is False:
        return None
    saved = status.checkpoint.step if status.checkpoint is not None else status.inherited_step or 0
    if status.stored_snapshot_step is not None:
        return status.stored_snapshot_step
    # A job that has given up its restores keeps its checkpoints, and the next job continues from them.
    if program.knows_checkpoints(spec, status) or (status.torchrun_fallback is not None and saved):
        return saved
    if status.progress is not None and spec.has_storage and not program.is_managed(spec, status):
        return status.progress.saved_step
    return None
