"""Merges the agents' reports into the status: worker counts, progress, checkpoints and recovery measurements.

Nearly every plan starts with `apply_reports`. Only reports from members of the current incarnation count, and the
lowest group rank takes precedence. Committed checkpoints are the exception: they count whichever pod reports them.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.agent_protocol import Report, SourceVersion
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    EVAL_LOSS,
    EVAL_LOSS_NAMES,
    MAX_METRICS,
    Checkpoint,
    CheckpointProblem,
    Progress,
    RecoveryMode,
    RecoveryReport,
    Restore,
    SnapshotReport,
)
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.model import ObservedJob, Recovery, Spec, Status, TimeBucket, WorkerCounts
from disttrain_operator.core.workers import budget, group, program, step_times
from disttrain_operator.core.workers.members import all_member_pods, list_current_reports, member_indices
from disttrain_operator.core.workers.stragglers import add_observed_times

_STORAGE_SOURCES = ("volume", "remote")
RESTORED_SOURCES = frozenset({"memory", *_STORAGE_SOURCES})
"""The sources of state that the runtime, and not the script, has loaded."""
PODS_ARE_LOST = "pods are lost"
"""Ends the cause of a failure that has taken several pods."""
UNKNOWN_SOURCE = "unknown"
"""A script has loaded something, but its step cannot be told."""


def apply_reports(observed: ObservedJob, now: datetime) -> Status:
    """Return the job's status updated from the observed pods and their reports. Conditions are not changed."""
    job = observed.job
    status = observed.job.status
    reports = list_current_reports(observed)
    restores = tuple(r.restore for r in reports if r.restore is not None and r.restore.source != UNKNOWN_SOURCE)
    restore = restores[0] if restores else None
    reported = add_observed_times(observed, find_progress(observed))
    start = find_restore(observed)
    finished = _list_finished_members(observed)
    status = replace(
        status,
        observed_generation=job.generation,
        finished=finished,
        workers=_count_workers(observed),
        progress=_merge_progress(status.progress, reported and replace(reported, snapshot=None)),
        instrumentation=program.merge_instrumentation(status, reports, start),
        source=status.source or _find_source(status, reports),
        inputs=status.inputs or next((report.inputs for report in reports if report.inputs), ()),
        checkpoint=_find_newest_checkpoint(observed),
        has_finite_trial=status.has_finite_trial or any(report.has_finite_trial for report in reports),
    )
    status = replace(status, snapshot=_find_newest_snapshot(status, restore, reported))
    status = replace(status, is_uploaded=_is_uploaded(observed, status.checkpoint))
    status = replace(status, inherited_step=_get_inherited_step(status, restores))
    status = replace(status, inherited_path=_get_inherited_path(status, restores))
    status = replace(status, stored_snapshot_step=_find_stored_snapshot(observed, status))
    status = _track_startup(observed, status, now)
    if start is None or not program.precedes_training(start, status):
        status = _track_resize(observed, status, restore, reported)
        status = replace(status, last_recovery=_track_recovery(observed, status, restore, reported, now))
        if start is not None and reported is not None:  # Until then, `status.progress` describes the previous one.
            spike_step = None if program.begins_next_training(start, status) else status.first_spike_step
            status = replace(status, training=start.training, first_spike_step=spike_step)
    status = _advance_to_checkpoint(observed, status, start)
    return replace(status, charges=budget.refill(job.spec, status, now))


def has_run(status: Status) -> bool:
    """Return whether the job has ever been running."""
    has_trained = status.progress is not None or status.goodput.seconds.get(TimeBucket.PRODUCTIVE)
    return status.first_run is not None or bool(has_trained)


def has_new_checkpoint(observed: ObservedJob, status: Status) -> bool:
    """Return whether `status` has a newer commit than the job's stored status."""
    old = observed.job.status.checkpoint
    new = status.checkpoint
    return new is not None and (old is None or _get_commit_order(new) > _get_commit_order(old))


def find_progress(observed: ObservedJob) -> Progress | None:
    """Return the progress as the current incarnation last reported it, without earlier values merged in."""
    return next((r.progress for r in list_current_reports(observed) if r.progress is not None), None)


def find_restore(observed: ObservedJob) -> Restore | None:
    """Return the state from which the current incarnation started, if it has been reported."""
    return next((r.restore for r in list_current_reports(observed) if r.restore is not None), None)


def find_recovery_report(observed: ObservedJob) -> RecoveryReport | None:
    """Return the recovery checks of the current incarnation, if its ranks have reported them."""
    return next((r.recovery for r in list_current_reports(observed) if r.recovery is not None), None)


def has_all_reports(observed: ObservedJob) -> bool:
    """Return whether every member that has not finished has reported in the current incarnation."""
    status = observed.job.status
    pods = group.member_pods(observed).values()
    reported = {pod.index for pod in pods if pod.report is not None and pod.report.incarnation == status.incarnation}
    return reported.union(status.finished).issuperset(member_indices(observed.job))


def find_checkpoint_problem(observed: ObservedJob) -> CheckpointProblem | None:
    """Return the error if the current incarnation has failed to save since its last commit."""
    return next((r.checkpoint_problem for r in list_current_reports(observed) if r.checkpoint_problem), None)


def _find_source(status: Status, reports: tuple[Report, ...]) -> SourceVersion | None:
    """Return the source of the current revision. An agent reports the previous one until it has copied that."""
    number = status.revision.number if status.revision is not None else 0
    return next((r.source for r in reports if r.source is not None and r.revision == number), None)


def _list_finished_members(observed: ObservedJob) -> tuple[int, ...]:
    """Include members that finished earlier, because their pods may be removed while others are still running."""
    status = observed.job.status
    finished = {pod.index for pod in group.member_pods(observed).values() if group.is_finished(pod, status.incarnation)}
    return tuple(index for index in member_indices(observed.job) if index in finished or index in status.finished)


def _count_workers(observed: ObservedJob) -> WorkerCounts:
    job = observed.job
    pods = group.member_pods(observed).values()
    incarnation = job.status.incarnation
    return WorkerCounts(
        desired=0 if job.spec.suspend else job.spec.workers,
        ready=sum(group.is_ready(pod) and not group.is_finished(pod, incarnation) for pod in pods),
        active=sum(group.is_active(pod, incarnation) for pod in pods),
        standby=max(0, len(group.ready_standbys(observed)) - group.count_vacancies(job)) if job.spec.standby else None,
    )


def _merge_progress(old: Progress | None, new: Progress | None) -> Progress | None:
    """Keep the metrics that a report lacks, so that an evaluation survives a restart until the next one replaces it."""
    if new is None:
        return old
    if old is None:
        return new
    merged = new.metrics if new.evaluated or EVAL_LOSS in new.metrics else {**old.metrics, **new.metrics}
    # Current values come before those of earlier reports, of which the evaluation loss is kept longest.
    by_priority = sorted(merged, key=lambda name: (name not in new.metrics, name not in EVAL_LOSS_NAMES))
    kept = frozenset(by_priority[:MAX_METRICS])
    omitted = max(new.omitted_metrics or 0, len(merged) - len(kept))
    if merged is not new.metrics:
        omitted = max(omitted, old.omitted_metrics or 0)
    return replace(
        new,
        metrics={name: value for name, value in merged.items() if name in kept},
        omitted_metrics=omitted or None,
        best=new.best or old.best,
        step_times=new.step_times or old.step_times,
        strategy=new.strategy or old.strategy,
    )


def _advance_to_checkpoint(observed: ObservedJob, status: Status, start: Restore | None) -> Status:
    """Raise the step to the last commit of the same training, which is reported sooner than the progress."""
    saved, known = status.checkpoint, status.progress
    if saved is None or known is None or saved.step <= known.step:
        return status
    if saved.incarnation == status.incarnation:
        is_same_training = start is not None and start.call == program.get_call(saved)
    else:  # The previous ranks have saved as they stopped.
        is_same_training = start is None and find_progress(observed) is None and has_new_checkpoint(observed, status)
        is_same_training &= program.get_call(saved) == program.get_call(observed.job.status.checkpoint or saved)
    return replace(status, progress=replace(known, step=saved.step)) if is_same_training else status


def _find_newest_snapshot(status: Status, restore: Restore | None, reported: Progress | None) -> SnapshotReport | None:
    """Keep the known snapshot during a recovery from it, because new ranks report only their own."""
    if not program.takes_snapshots(status.instrumentation):
        return None
    if reported is not None and reported.snapshot is not None:
        return reported.snapshot
    return status.snapshot if restore is None or restore.source == "memory" else None


def _find_newest_checkpoint(observed: ObservedJob) -> Checkpoint | None:
    """Return the newest commit of any incarnation. Each commit passed the fence when it was made."""
    reported = (pod.report.checkpoint for pod in observed.pods if not pod.foreign and pod.report is not None)
    restored = (report.restore.checkpoint for report in list_current_reports(observed) if report.restore is not None)
    commits = (c for c in (*reported, observed.job.status.checkpoint, *restored) if c is not None)
    return max(commits, key=_get_commit_order, default=None)


def _find_stored_snapshot(observed: ObservedJob, status: Status) -> int | None:
    """Return the step of the snapshot that the exiting members have stored, until training goes on or commits it."""
    reports = (pod.report for pod in all_member_pods(observed) if pod.report is not None)
    step = max((each.stored_step for each in reports if each.incarnation >= status.last_started), default=0)
    if not step and not is_true(status.conditions, ConditionType.RUNNING):
        step = status.stored_snapshot_step or 0
    saved = status.checkpoint
    committed = status.inherited_step or 0
    if saved is not None:
        start = find_restore(observed)
        is_later_call = start is not None and start.call > program.get_call(saved)  # It counts its steps from 0.
        committed = 0 if is_later_call or (start is None and step == status.stored_snapshot_step) else saved.step
    if step > committed:
        return step
    return None


def _is_uploaded(observed: ObservedJob, checkpoint: Checkpoint | None) -> bool | None:
    old = observed.job.status
    if checkpoint is None or not observed.job.spec.is_remote_only:
        return None
    if old.is_uploaded and old.checkpoint is not None and old.checkpoint.digest == checkpoint.digest:
        return True
    reports = (pod.report for pod in observed.pods if not pod.foreign and pod.report is not None)
    digests = (
        r.remote_copy.digest if r.remote_copy and not r.remote_copy.reason else r.uploaded_digest for r in reports
    )
    return checkpoint.digest in digests


def _get_commit_order(checkpoint: Checkpoint) -> tuple[int, int, int]:
    """Order by incarnation first, because a later incarnation may have resumed from an earlier step.

    Each `train()` or `fit()` call of a script counts its steps from 0, in a directory with a higher number.
    """
    return checkpoint.incarnation, program.get_call(checkpoint), checkpoint.step


def _get_inherited_step(status: Status, restores: tuple[Restore, ...]) -> int | None:
    """Return the step at which this job resumed from an earlier job's checkpoint, or None.

    Until this job has committed a checkpoint, one that it restores from storage must be an earlier job's. After its
    first commit, or a start from step 0, the result is None. A restore from memory keeps the known step.
    """
    if status.checkpoint is not None:
        return None
    steps = {restore.source: restore.step for restore in restores}
    stored = (steps[source] for source in _STORAGE_SOURCES if source in steps)
    return None if "none" in steps else next(stored, status.inherited_step)


def _get_inherited_path(status: Status, restores: tuple[Restore, ...]) -> str | None:
    """Return the path of the checkpoint of `inherited_step`. A restore from memory keeps the known one."""
    if status.inherited_step is None:
        return None
    return next((r.inherited_path for r in restores if r.source in _STORAGE_SOURCES), status.inherited_path) or None


def _track_startup(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Record how long the program took to reach the first step of the job."""
    job = observed.job
    running = find(status.conditions, ConditionType.RUNNING)
    is_first_step = job.status.progress is None and status.progress is not None
    if not is_first_step or running is None or running.status != "True":
        return status
    return replace(status, startup_seconds=round(max(0.0, (now - running.since).total_seconds()), 1))


def _track_resize(observed: ObservedJob, status: Status, restore: Restore | None, reported: Progress | None) -> Status:
    """Record how many steps a resized group repeats, and clear `resized_at_step` once it has caught up."""
    step = status.resized_at_step
    if step is None:
        return status
    if restore is None:  # A restore is reported before the first step, so the lost steps stay unknown.
        return replace(status, resized_at_step=None) if reported is not None else status
    if restore.source == "none":  # The step is that of the last report, after which the ranks may have trained on.
        step = max(step, find_previous_step(observed))
    lost = 0 if program.begins_next_training(restore, status) else step - restore.step
    caught_up = lost <= 0 or _has_passed(reported, step)
    return replace(
        status, lost_steps=lost if lost > 0 else status.lost_steps, resized_at_step=None if caught_up else step
    )


def _track_recovery(
    observed: ObservedJob, status: Status, restore: Restore | None, reported: Progress | None, now: datetime
) -> Recovery | None:
    """Complete the last recovery with the restored state and, once training has resumed, its duration.

    A script that is only observed has resumed with its first step, and any other program when it passes the step of the
    failure. A value that the program does not report stays unknown.
    """
    last = status.last_recovery
    spec = observed.job.spec
    if last is None or last.incarnation >= status.incarnation or last.recover_seconds is not None:
        return last
    if last.restored_step is None and restore is not None:
        last = _apply_survivors_step(observed, _credit_unobserved_steps(observed.job.status, last, restore), restore)
        last = _apply_method(status, _apply_restore(spec, status, last, restore), restore)
        last = _add_later_losses(observed, last)
    if program.is_managed(spec, status):
        is_in_next_call = reported is not None and reported.step < (last.restored_step or 0)
        has_resumed = _has_passed(reported, last.step or 0) or is_in_next_call
        # A loop reports no total, and may have failed in its last step.
        has_resumed |= reported is not None and len(status.finished) == len(member_indices(observed.job))
    else:
        has_resumed = reported is not None
    if has_resumed:
        last = replace(last, method=last.method or RecoveryMode.RESTART.value)
        step = (last.step or 0) + 1 if program.is_managed(spec, status) else 0
        resumed_at = step_times.find_step(observed, step, now) or now
        last = replace(
            last, recover_seconds=round(max(0.0, (resumed_at - _find_fault_start(status, last)).total_seconds()), 3)
        )
    return last


def _find_fault_start(status: Status, last: Recovery) -> datetime:
    """Return when the fault first appeared, if earlier stages of the escalation have not led to a new step."""
    incarnations = {each.incarnation for each in status.occurrences}
    start = last.failed_at
    for earlier in reversed(status.earlier_recoveries):
        if earlier.recover_seconds is not None or earlier.incarnation not in incarnations:
            break
        start = min(start, earlier.failed_at)
    return start


def find_previous_step(observed: ObservedJob) -> int:
    """Return the last step that the remaining pods completed before this incarnation, or 0 if none knows it."""
    return max((report.previous_step for report in list_current_reports(observed)), default=0)


def _apply_survivors_step(observed: ObservedJob, last: Recovery, restore: Restore) -> Recovery:
    """Replace a step from an old report with the one at which the ranks of the remaining pods have ended."""
    reached = find_previous_step(observed)
    is_old = last.step_is_lower_bound or (last.step is not None and last.step < restore.step)
    if not is_old or reached < max(restore.step, last.step or 0, 1):
        return last
    has_started_since = observed.job.status.incarnation > last.incarnation + 1
    return replace(last, step=reached, step_is_lower_bound=has_started_since)


def _credit_unobserved_steps(status: Status, last: Recovery, restore: Restore) -> Recovery:
    """Date a failure later if it was dated from the last recorded step, and the restored state has further steps."""
    recorded_at = status.goodput.last_step_at
    speed = status.progress.steps_per_second if status.progress is not None else None
    if recorded_at is None or not speed or abs(last.failed_at - recorded_at) > timedelta(milliseconds=10):
        return last
    detect_seconds = last.detect_seconds or 0.0
    seconds = min(max(0.0, (restore.step - (last.step or 0)) / speed), detect_seconds)
    failed_at = last.failed_at + timedelta(seconds=seconds)
    return replace(last, failed_at=failed_at, detect_seconds=round(detect_seconds - seconds, 3))


def _add_later_losses(observed: ObservedJob, last: Recovery) -> Recovery:
    """Say that all pods are lost, if the others have followed the first one before the group could form again."""
    pods = all_member_pods(observed)
    are_all_new = len(pods) > 1 and all(pod.incarnation > last.incarnation for pod in pods)
    is_loss = last.failure_class in (FailureClass.NODE, FailureClass.POD)
    if not (is_loss and are_all_new) or last.source == "memory" or last.cause.endswith(PODS_ARE_LOST):
        return last
    return replace(last, cause=f"{last.cause}; all {len(pods)} {PODS_ARE_LOST}")


def _apply_method(status: Status, last: Recovery, restore: Restore) -> Recovery:
    if last.source == "memory":
        return replace(last, method=RecoveryMode.MEMORY.value)
    lacks_snapshot = program.takes_snapshots(status.instrumentation) and not restore.is_stored_snapshot
    if lacks_snapshot and last.fallback is None and last.lost_steps:
        last = last.add_fallback(RecoveryMode.MEMORY, "the pods had no complete snapshot in their memory")
    method = RecoveryMode.CHECKPOINT if last.source in _STORAGE_SOURCES else RecoveryMode.RESTART
    return replace(last, method=method.value)


def _apply_restore(spec: Spec, status: Status, last: Recovery, restore: Restore) -> Recovery:
    saved = status.checkpoint
    if saved is not None and restore.call > program.get_call(saved) > 0 and saved.step == last.step:
        return replace(last, restored_step=saved.step, source="volume", lost_steps=0)  # It failed between two calls.
    if program.begins_next_training(restore, status):
        last = replace(last, step=0)  # The reported step was the last one of the previous training.
    # A script that resumed from an unknown step counted its steps from there, so the failure's step is too low.
    is_comparable = program.is_managed(spec, status) or restore.step <= (last.step or 0)
    lost = max(0, (last.step or 0) - restore.step) if is_comparable else None
    if restore.step > (last.step or 0) and (last.step is not None or last.step_is_lower_bound):
        last = replace(last, step=restore.step, step_is_lower_bound=True)
    return replace(last, restored_step=restore.step, source=restore.source, lost_steps=lost)


def _has_passed(reported: Progress | None, step: int) -> bool:
    """Return whether training is beyond `step` or has no step left."""
    return reported is not None and (reported.step > step or reported.step == reported.total_steps)
