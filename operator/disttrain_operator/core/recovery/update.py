"""Updates: a job continues from its state with another source, command, arguments or packages.

An update is a planned restart, like a resize. `begin` records the next revision and incarnation. The old ranks take a
last snapshot, and once all of them have exited, the agents copy the new source and start the new command. The revision
is pending until that has made a step. An error before then is the update's, so no state is given up for it, and `hold`
lets the job wait for the next one.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import Event, Plan, RefreshMounts
from disttrain_operator.core.conditions import UPDATING, ConditionType, WarningType, is_true, remove_condition
from disttrain_operator.core.diagnosis import bugs, source
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import CodeSpec, ObservedJob, Pod, RevisionState, SnapshotUse, Status, Symptom
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.warnings import clear_warnings, set_warning
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import budget, graceful_stop, group, program, progress
from disttrain_operator.core.workers.members import member_indices

FAILED = "UpdateFailed"
"""The reason with which a job fails if its updated code has made no step."""
PROGRAM_ERRORS = frozenset({
    FailureClass.CODE, FailureClass.ENTRYPOINT, FailureClass.LAUNCH, FailureClass.OOM, FailureClass.SIGNAL,
    FailureClass.HANG, FailureClass.NON_FINITE, FailureClass.DIVERGENCE, FailureClass.DEVICE, FailureClass.RECOVERY,
    FailureClass.INEXACT, FailureClass.UNUSABLE_IMAGE, FailureClass.PATH_NOT_WRITABLE, FailureClass.SOURCE,
    FailureClass.PACKAGES,
})  # fmt: skip
"""The failures of ranks that other code can cause or cure. A misspelled import counts as an unusable image."""
_MAY_PASS = frozenset({
    FailureClass.CODE, FailureClass.OOM, FailureClass.SIGNAL, FailureClass.HANG, FailureClass.DEVICE,
})  # fmt: skip


def has_been_updated(status: Status) -> bool:
    """Return whether the job runs other code than at its start."""
    return status.revision is not None and status.revision.number > 0


def begin(observed: ObservedJob, now: datetime) -> Plan | None:
    """Record the next revision if the spec has other code, or a held job's ConfigMap. Return None otherwise."""
    job = observed.job
    old = job.status.revision
    if old is None or job.code is None:
        return None
    awaits_fix = job.status.hold is not None or old.awaits_fix
    if old.matches(job.code) and not (awaits_fix and _has_new_source(observed)):
        return None
    status = end_hold(progress.apply_reports(observed, now))
    revision = _build_next_revision(observed, old, job.code)
    use = source.choose_snapshot_use(observed, status, member_indices(job))
    if is_true(status.conditions, ConditionType.RUNNING) and status.progress is not None:
        status = replace(status, resized_at_step=status.progress.step, lost_steps=None)
    message = f"revision {revision.number} begins: the ranks stop, and training continues with the updated code"
    status = set_job_condition(observed, _forget_faults(status), ConditionType.RUNNING, False, UPDATING, message, now)
    status = replace(status, incarnation=revision.incarnation, revision=revision, source=None, snapshot_use=use)
    return Plan(status=status, requeue_at=now, reason=message)


def end_hold(status: Status) -> Status:
    """Return the status without its hold, if it has one. To continue after that failure counts as a recovery."""
    return status if status.hold is None else replace(status, hold=None, recoveries=status.recoveries + 1)


def _build_next_revision(observed: ObservedJob, old: RevisionState, code: CodeSpec) -> RevisionState:
    has_stale_pods = old.replaces_pods and any(pod.incarnation < old.incarnation for pod in _list_pods(observed))
    version = observed.job.status.source
    is_only_relabeled = code.digest != old.digest and code.program_digest == old.program_digest
    return RevisionState(
        number=old.number + 1,
        digest=code.digest,
        program_digest=code.program_digest,
        earlier_source=version.digest if version is not None and is_only_relabeled else None,
        pod_digest=code.pod_digest,
        incarnation=observed.job.status.incarnation + 1,
        is_pending=True,
        replaces_pods=code.has_sub_path or code.pod_digest != old.pod_digest or has_stale_pods,
    )


def _forget_faults(status: Status) -> Status:
    """Drop what the job has concluded about the old code. A fault that ends now says nothing about a node."""
    last = status.last_recovery
    return replace(
        status,
        last_recovery=last and replace(last, plain_resume=False),
        occurrences=(),
        # The new code may have the same pause, which would otherwise look like a hang before its first step.
        tolerances=tuple(each for each in status.tolerances if each.failure_class is FailureClass.HANG),
        repetition=None,
        replacement=None,
        torchrun_fallback=None,
        restart_after=None,
        charges=(),
        without_progress=0,
    )


def _list_pods(observed: ObservedJob) -> list[Pod]:
    return [pod for pod in observed.pods if not pod.foreign]


def _has_new_source(observed: ObservedJob) -> bool:
    pods = filter(group.is_ready, group.member_pods(observed).values())
    return any(pod.report is not None and pod.report.has_new_source for pod in pods)


# From the update to the first step


def is_blocking_start(observed: ObservedJob) -> bool:
    """Return whether the new source must wait for old ranks, which share its directory and may still import from it."""
    revision = observed.job.status.revision
    return revision is not None and revision.is_pending and bool(graceful_stop.find_pods_with_old_ranks(observed))


def replace_stale_pods(observed: ObservedJob, now: datetime) -> Plan | None:
    """Replace the pods that cannot run the current revision, once their ranks have saved. Return None without any."""
    revision = observed.job.status.revision
    if revision is None or not revision.replaces_pods:
        return None
    older = [pod for pod in _list_pods(observed) if pod.incarnation < revision.incarnation]
    stale = [pod.uid for pod in older if pod.uid not in observed.job.status.replacing]
    if not stale or graceful_stop.find_pods_with_old_ranks(observed):
        return None
    status = progress.apply_reports(observed, now)
    # The wait for the workers begins again, or an elastic group would start without the replacements at once.
    conditions = remove_condition(status.conditions, ConditionType.WORKERS_READY)
    status = replace(status, replacing=(*status.replacing, *stale), conditions=conditions)
    message = (
        f"replacing {format_count(len(stale), 'pod')} for revision {revision.number}, because a running pod cannot "
        "take another ConfigMap, kind of source, interpreter or number of ranks, and never sees a change of a "
        "ConfigMap that sets its variables or is mounted with a subPath"
    )
    return Plan(status=status, events=(Event("PodsReplaced", message),), requeue_at=now, reason=message)


def refresh_mounts(observed: ObservedJob) -> Iterator[RefreshMounts]:
    """Have the kubelets refresh the job's ConfigMaps, which they otherwise do only every minute or two."""
    job = observed.job
    revision = job.status.revision
    if revision is None or job.code is None or not job.code.mounts_config_map:
        return
    for pod in _list_pods(observed):
        if pod.revision < revision.number and not pod.deleting and pod.uid not in job.status.replacing:
            yield RefreshMounts(pod.name, pod.uid, revision.number)


def is_pending(observed: ObservedJob, status: Status, now: datetime) -> bool:
    """Return whether the job has been updated, and has made no step since. `status` has the latest reports."""
    revision = observed.job.status.revision
    if revision is None or not revision.is_pending:
        return False
    if not program.reports_steps(observed.job.spec, status):
        return not budget.has_run_for(status, budget.MIN_COMMAND_RUN_TIME, now)
    restore, reported = progress.find_restore(observed), progress.find_progress(observed)
    if reported is None:
        return True
    return restore is not None and (reported.step <= restore.step or program.is_earlier_call(restore, status))


def may_have_caused(observed: ObservedJob, cause: MemberFailure) -> bool:
    """Return whether a failure may be the code's, so that the same code would only fail again."""
    reports = [pod.report for pod in _list_pods(observed) if pod.uid == cause.pod_uid]
    # A pod may have failed under the earlier code, or before its first assignment.
    has_begun = all(each is not None and each.incarnation == observed.job.status.incarnation for each in reports)
    is_external = cause.is_external_kill or cause.is_before_trainer
    return has_begun and cause.failure_class in PROGRAM_ERRORS and not is_external


def deserves_retry(status: Status, cause: MemberFailure) -> bool:
    """Return whether the same code gets another start, because the job may be healthy and nobody may be watching it."""
    if cause.symptom not in (None, Symptom.MISMATCH):  # The escalation tolerates a finding that returns.
        return True
    since = status.revision.incarnation if status.revision is not None else 0
    recoveries = filter(None, (*status.earlier_recoveries, status.last_recovery))
    has_retried = any(each.incarnation >= since and each.failure_class in PROGRAM_ERRORS for each in recoveries)
    return cause.failure_class in _MAY_PASS and not bugs.is_bug(cause.message) and not has_retried


def describe_failure(cause: str) -> str:
    """Return the message for `FAILED`."""
    return f"the updated code has made no step, and the state from before the update is kept: {cause}"


# The status


def track_revision(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Record the job's first code and the first step of an update, and warn of a ConfigMap that is not in use."""
    code = observed.job.code
    if code is None or status.incarnation == 0:
        return status
    revision = status.revision or RevisionState(digest=code.digest)
    if revision.matches(code):  # A suspended job may get another number of ranks without an update.
        revision = replace(revision, program_digest=code.program_digest, pod_digest=code.pod_digest)
    if is_true(status.conditions, ConditionType.RUNNING):
        revision = replace(revision, awaits_fix=False)
    old = observed.job.status.revision
    is_same = old is not None and old.number == revision.number
    if revision.is_pending and is_same:
        is_succeeded = is_true(status.conditions, ConditionType.SUCCEEDED)
        revision = replace(revision, is_pending=not is_succeeded and is_pending(observed, status, now))
    status = replace(status, revision=revision)
    if revision.is_pending and status.snapshot_use is SnapshotUse.EXPECTED:
        # The new command starts from its top, also after a lost pod, and its set-up may take any time.
        status = replace(status, snapshot_use=SnapshotUse.RETRIED)
    if not (is_true(status.conditions, ConditionType.RUNNING) and _has_new_source(observed)):
        return clear_warnings(status, WarningType.SOURCE)
    message = (
        "the ConfigMap of spec.source has changed, but the job runs its earlier content. To continue with the new "
        "content, change spec.revision"
    )
    return set_warning(status, WarningType.SOURCE, "SourceChanged", message, now)
