"""The hold: a job that would fail by its own error keeps its pods, and waits for an update.

A hold is an incarnation whose group is never formed. The agents end their ranks, keep the snapshot and also store it.
`update` ends the hold, or else the job fails after all, with the reason and the message that `Status.hold` has kept.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_operator.core import timing
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import WAITING_FOR_FIX, ConditionType, find
from disttrain_operator.core.diagnosis import faults
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import MAX_CAUSE_LENGTH, Hold, ObservedJob, Status
from disttrain_operator.core.recovery import update
from disttrain_operator.core.reporting.readiness import update_workers_ready
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import group, progress

AFTER_UPDATE = timedelta(minutes=15)
"""The default after an update that has failed. Its author is present, and the job may have been healthy before."""
_MAX_MESSAGE_LENGTH = 3 * MAX_CAUSE_LENGTH
"""Leaves room for the advice in the condition."""


def hold_instead_of_failing(observed: ObservedJob, decision: Plan | None, now: datetime) -> Plan | None:
    """Return the response to a failure, or a hold if that would fail a job which corrected code could continue."""
    failed = find(decision.status.conditions, ConditionType.FAILED) if decision is not None else None
    if decision is None or failed is None or failed.status != "True":
        return decision
    hold = Hold(since=now, reason=failed.reason, message=failed.message[:_MAX_MESSAGE_LENGTH])
    if _compute_end(observed, hold) <= now or not _may_be_fixed(observed, decision.status):
        return decision
    before = observed.job.status
    status = replace(decision.status, conditions=before.conditions, completion_time=None, hold=hold)
    if (last := status.last_recovery) is not None:
        status = faults.blame_program(status, last.failure_class)
    status = _describe(observed, replace(status, incarnation=status.incarnation + 1, occurrences=()), hold, now)
    return Plan(status=status, requeue_at=now, reason=f"waiting for an update: {hold.message}")


def _may_be_fixed(observed: ObservedJob, status: Status) -> bool:
    """Return whether the job can be updated, and its program has failed, as opposed to a pod before its start."""
    job = observed.job
    if job.spec.claim is None or job.run.strategy.privacy is not None or job.status.revision is None:
        return False
    last = status.last_recovery
    if last is None or last.incarnation != status.incarnation:  # The ranks have formed no group, or made no step.
        return True
    has_started = any(pod.report is not None and pod.report.incarnation > 0 for pod in observed.pods)
    return has_started and last.failure_class in update.PROGRAM_ERRORS


def _compute_end(observed: ObservedJob, hold: Hold) -> datetime:
    """Return the end of a hold. It follows the present spec, so that the user can extend the hold or end it."""
    duration = observed.job.spec.hold
    if duration is None:
        duration = AFTER_UPDATE if hold.reason == update.FAILED else timedelta(0)
    return hold.since + min(duration, observed.max_hold)


def _describe(observed: ObservedJob, status: Status, hold: Hold, now: datetime) -> Status:
    source = observed.job.run.source
    change = "spec.source, spec.command, spec.args, spec.pip or spec.revision"
    if source is not None and source.config_map:
        change = f"ConfigMap {source.config_map}, {change}"
    message = (
        f"{hold.message}. The job keeps its pods and its state until {_compute_end(observed, hold):%Y-%m-%dT%H:%M:%SZ}"
        f", and then fails. It continues if you change {change}"
    )
    return set_job_condition(observed, status, ConditionType.RUNNING, False, WAITING_FOR_FIX, message, now)


def wait(observed: ObservedJob, now: datetime) -> Plan | None:
    """Keep the pods of a held job idle, and return None for any other job.

    A lost pod is replaced. That is no failure, because nothing runs in it.
    """
    if (hold := observed.job.status.hold) is None:
        return None
    status = progress.apply_reports(observed, now)
    existing = {pod.uid for pod in observed.pods}
    status = replace(status, replacing=tuple(uid for uid in status.replacing if uid in existing))
    # A pod that has failed before its first assignment stays, because its replacement would fail in the same way.
    ended = [
        pod.uid
        for pod in observed.pods
        if not pod.foreign
        and pod.uid not in status.replacing
        and (pod.lost or pod.deleting or (pod.exit is not None and pod.report is not None and pod.report.incarnation))
    ]
    status = _describe(observed, update_workers_ready(observed, status, now), hold, now)
    if ended:
        status = replace(status, replacing=(*status.replacing, *ended))
        return Plan(status=status, requeue_at=now, reason="replacing the pods that have ended during the hold")
    actions = (*group.reconcile_pods(observed, now), *group.assign_agents(observed, None))
    requeue_at = timing.earliest(_compute_end(observed, hold), timing.active_deadline(observed.job))
    return Plan(status=status, actions=actions, requeue_at=requeue_at, reason="waiting for an update")


def fail_if_expired(observed: ObservedJob, now: datetime) -> Plan | None:
    """Fail a job whose hold has ended without an update. Return None for any other job."""
    job = observed.job
    hold, revision = job.status.hold, job.status.revision
    if hold is None or now < _compute_end(observed, hold):
        return None
    if job.code is not None and revision is not None and not revision.matches(job.code):
        return None  # The update may have arrived in time, while no operator was running.
    return finish.fail(observed, progress.apply_reports(observed, now), now, hold.reason, hold.message)


def clear_if_suspended(status: Status) -> Status:
    """End the hold of a suspended job, so that resuming starts it once more, perhaps with other resources.

    The job still takes the fix that it has waited for, if its new pods find one in its ConfigMap.
    """
    if status.hold is None or not finish.was_suspended(status):
        return status
    return replace(update.end_hold(status), revision=status.revision and replace(status.revision, awaits_fix=True))
