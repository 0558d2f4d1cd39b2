"""What the planner does while agents report that the job's volume does not respond.

Neither a new pod nor an older state would help, and each would lose the snapshots. So the job waits without a limit,
and a failure that the wait can have caused counts against neither the budget, a node nor a method of recovery.
The exception is a mount that hangs in a single pod, while the other nodes reach the volume.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import VOLUME_HANG_SECONDS
from disttrain_operator.core import graceful_stop, group, memory
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.failure import MemberFailure
from disttrain_operator.core.members import member_indices
from disttrain_operator.core.model import JobSnapshot, Pod, Status
from disttrain_operator.core.warnings import clear_warnings, find_warning, set_warning

MOUNT_TIMEOUT = timedelta(minutes=10)
"""A probe may wait for minutes behind a large save on the same node."""
_MOUNT_REASON = "MountNotResponding"
_TIMEOUT_CLASSES = frozenset({
    FailureClass.CODE, FailureClass.HANG, FailureClass.NETWORK, FailureClass.OUTAGE, FailureClass.SIGNAL,
    FailureClass.STORAGE, FailureClass.DEVICE,
})  # fmt: skip
"""The ways in which the timeout of a collective, a data loader or a script's own watchdog can end a rank."""


def list_affected_members(snapshot: JobSnapshot) -> list[Pod]:
    """Return the connected members in which the volume hangs."""
    pods = (pod for pod in group.member_pods(snapshot).values() if pod.exit is None)
    return [pod for pod in pods if pod.agent is not None and pod.agent.connected and pod.agent.report.is_volume_hanging]


def may_have_caused(snapshot: JobSnapshot, failure_class: FailureClass) -> bool:
    """Return whether a failure may be due to the volume. An error of the program recurs later, and counts then."""
    return failure_class in _TIMEOUT_CLASSES and bool(list_affected_members(snapshot))


def is_blocking_restart(snapshot: JobSnapshot) -> bool:
    """Return whether old ranks cannot exit. The new ranks of the other pods would time out in their rendezvous."""
    affected = {pod.uid for pod in list_affected_members(snapshot)}
    return bool(affected) and any(pod.uid in affected for pod in graceful_stop.find_pods_with_old_ranks(snapshot))


def _find_replaceable_pod(snapshot: JobSnapshot) -> Pod | None:
    """Return the only affected member, if the others are on other nodes and a restart would lose no further state."""
    if len(affected := list_affected_members(snapshot)) != 1:
        return None
    others = [pod for pod in group.member_pods(snapshot).values() if pod.uid != affected[0].uid]
    if not others or len(others) + 1 < len(member_indices(snapshot.job)):
        return None
    if not all(group.is_ready(pod) and pod.node != affected[0].node for pod in others):
        return None
    has_snapshot = all(map(memory.has_snapshot, others))
    has_nothing_to_lose = is_blocking_restart(snapshot) and not memory.has_snapshot(affected[0])
    return affected[0] if has_snapshot or has_nothing_to_lose else None


def compute_mount_deadline(status: Status) -> datetime | None:
    """Return when the pod whose mount hangs is replaced, if there is one."""
    warning = find_warning(status, WarningType.VOLUME)
    return warning.since + MOUNT_TIMEOUT if warning is not None and warning.reason == _MOUNT_REASON else None


def find_hung_mount(snapshot: JobSnapshot, now: datetime) -> MemberFailure | None:
    """Return a failure if the volume has hung in a single pod for `MOUNT_TIMEOUT`."""
    deadline = compute_mount_deadline(snapshot.job.status)
    if deadline is None or now < deadline or (pod := _find_replaceable_pod(snapshot)) is None:
        return None
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=FailureClass.NODE,
        message=f"the volume does not respond in pod {pod.name} on node {pod.node}, but it does on the other nodes",
        node_at_fault=True,
    )


def update_warning(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Set or clear the warning that names the volume."""
    members = group.member_pods(snapshot).values()
    if not (affected := list_affected_members(snapshot)):
        is_known = all(pod.agent is not None or pod.running_seconds is None or pod.exit for pod in members)
        return clear_warnings(status, WarningType.VOLUME) if is_known else status
    claim = snapshot.job.spec.claim
    volume = "the output directory" if snapshot.is_local or claim is None else f"the volume of claim {claim.name}"
    where, fix = "", "Check the storage system, and keep the pods, because their memory may have the newest state"
    if len(affected) < len(members):
        where = f" in pod {affected[0].name}" + (f" and {len(affected) - 1} more" if len(affected) > 1 else "")
        fix = "Check the storage system. Delete a pod only if the volume keeps working on the other nodes"
    reason = "VolumeNotResponding"
    if _find_replaceable_pod(snapshot) is not None:
        reason, fix = _MOUNT_REASON, f"The pod is replaced if this lasts for {MOUNT_TIMEOUT.seconds // 60} minutes"
    if (current := find_warning(status, WarningType.VOLUME)) is not None and current.reason != reason:
        status = clear_warnings(status, WarningType.VOLUME)  # The time starts again when the other pods recover.
    effect = "No checkpoint is written, and a program that uses the volume waits for it"
    if is_blocking_restart(snapshot):
        effect = "The restart waits for it, because the old ranks cannot exit"
    message = f"{volume} has not responded for over {VOLUME_HANG_SECONDS:g} s{where}. {effect}. {fix}"
    return set_warning(status, WarningType.VOLUME, reason, message, now)
