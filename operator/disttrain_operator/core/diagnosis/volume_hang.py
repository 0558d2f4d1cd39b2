"""The planner's actions while agents report that the job's volume does not respond.

Neither a new pod nor an older state would help, and each would lose the snapshots. So the job waits without a limit,
and a failure that the wait can have caused counts against neither the budget, a node nor a method of recovery.
The exception is a mount that hangs on a single node, while the other nodes reach the volume.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import VOLUME_HANG_SECONDS
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob, Pod, Status, Symptom
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning
from disttrain_operator.core.workers import graceful_stop, group
from disttrain_operator.core.workers.members import member_indices

MOUNT_TIMEOUT, MAX_MOUNT_TIMEOUT = timedelta(minutes=2), timedelta(minutes=10)
"""A probe may wait for minutes behind a large save on the same node. See `_compute_mount_timeout`."""
_MOUNT_REASON = "MountNotResponding"
_TIMEOUT_CLASSES = frozenset({
    FailureClass.CODE, FailureClass.HANG, FailureClass.NETWORK, FailureClass.OUTAGE, FailureClass.SIGNAL,
    FailureClass.STORAGE, FailureClass.DEVICE,
})  # fmt: skip
"""The ways in which the timeout of a collective, a data loader or a script's own watchdog can end a rank."""


def list_affected_members(observed: ObservedJob) -> list[Pod]:
    """Return the connected members in which the volume hangs."""
    pods = (pod for pod in group.member_pods(observed).values() if pod.exit is None)
    return [pod for pod in pods if pod.agent is not None and pod.agent.connected and pod.agent.report.is_volume_hanging]


def may_have_caused(observed: ObservedJob, cause: MemberFailure) -> bool:
    """Return whether a failure may be due to the volume. An error of the program recurs later, and counts then."""
    may_be_timeout = cause.failure_class in _TIMEOUT_CLASSES and cause.symptom is not Symptom.HUNG_MOUNT
    return may_be_timeout and bool(list_affected_members(observed))


def is_blocking_restart(observed: ObservedJob) -> bool:
    """Return whether old ranks cannot exit. The new ranks of the other pods would time out in their rendezvous."""
    affected = {pod.uid for pod in list_affected_members(observed)}
    return bool(affected) and any(pod.uid in affected for pod in graceful_stop.find_pods_with_old_ranks(observed))


def _find_replaceable_pods(observed: ObservedJob) -> list[Pod]:
    """Return the affected members if they share a node, others reach the volume, and a restart would lose no state."""
    affected = list_affected_members(observed)
    if len({pod.node for pod in affected}) != 1 or group.find_members_to_replace(observed):
        return []
    members = group.member_pods(observed).values()
    others = [pod for pod in members if pod.node != affected[0].node]
    if not others or len(members) < len(member_indices(observed.job)) or not all(map(group.is_ready, others)):
        return []
    has_snapshot = all(map(group.has_snapshot, others))
    has_nothing_to_lose = is_blocking_restart(observed) and not any(map(group.has_snapshot, affected))
    return affected if has_snapshot or has_nothing_to_lose else []


def _compute_mount_timeout(status: Status) -> timedelta:
    """Allow for two saves. The short limit applies once, so that it cannot keep interrupting a longer save."""
    recoveries = filter(None, (*status.earlier_recoveries, status.last_recovery))
    if any(recovery.failure_class is FailureClass.STORAGE for recovery in recoveries):
        return MAX_MOUNT_TIMEOUT
    seconds = max(0.0, 2 * status.checkpoint.seconds) if status.checkpoint is not None else 0.0
    return MOUNT_TIMEOUT + timedelta(seconds=min((MAX_MOUNT_TIMEOUT - MOUNT_TIMEOUT).total_seconds(), seconds))


def compute_mount_deadline(status: Status, now: datetime) -> datetime | None:
    """Return when the pods whose mount hangs are replaced, if that is yet to come."""
    since = _get_hang_start(status)
    return deadline if since is not None and (deadline := since + _compute_mount_timeout(status)) > now else None


def _get_hang_start(status: Status) -> datetime | None:
    warning = find_warning(status, WarningType.VOLUME)
    return warning.since if warning is not None and warning.reason == _MOUNT_REASON else None


def find_hung_mount(observed: ObservedJob, now: datetime) -> MemberFailure | None:
    """Return a failure if the volume has hung on a single node for too long."""
    status = observed.job.status
    is_due = _get_hang_start(status) is not None and compute_mount_deadline(status, now) is None
    if not is_due or not (pods := _find_replaceable_pods(observed)):
        return None
    message = (
        f"the volume does not respond in pod {pods[0].name} on node {pods[0].node}, but it does on the other nodes"
    )
    cause = MemberFailure.from_pod(pods[0], FailureClass.STORAGE, message)
    return replace(cause, symptom=Symptom.HUNG_MOUNT, suspects=tuple(pod.uid for pod in pods))


def update_warning(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Set or clear the warning that names the volume."""
    members = group.member_pods(observed).values()
    if not (affected := list_affected_members(observed)):
        is_known = all(pod.agent is not None or pod.running_seconds is None or pod.exit for pod in members)
        return clear_warnings(status, WarningType.VOLUME) if is_known else status
    claim = observed.job.spec.claim
    volume = "the output directory" if observed.is_local or claim is None else f"the volume of claim {claim.name}"
    where, fix = "", "Check the storage system, and keep the pods, because their memory may have the newest state"
    if len(affected) < len(members):
        where = f" in pod {affected[0].name}" + (f" and {len(affected) - 1} more" if len(affected) > 1 else "")
        fix = "Check the storage system. Delete a pod only if the volume keeps working on the other nodes"
    reason = "VolumeNotResponding"
    if _find_replaceable_pods(observed):
        minutes = round(_compute_mount_timeout(status).total_seconds() / 60)
        reason, fix = _MOUNT_REASON, f"A new pod is tried if this lasts for {minutes} minutes"
    if (current := find_warning(status, WarningType.VOLUME)) is not None and current.reason != reason:
        status = clear_warnings(status, WarningType.VOLUME)  # The time starts again when the other pods recover.
    effect = "No checkpoint is written, and a program that uses the volume waits for it"
    if is_blocking_restart(observed):
        effect = "The restart waits for it, because the old ranks cannot exit"
    message = f"{volume} has not responded for over {VOLUME_HANG_SECONDS:g} s{where}. {effect}. {fix}"
    return set_warning(status, WarningType.VOLUME, reason, message, now)
