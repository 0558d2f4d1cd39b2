"""Replaces members that are still alive after a failure, so that their snapshot survives.

`plan` holds the group back while `status.replacement` names such members. Their ranks stop as after any failure.

1. `group` adds a pod for each of them, as it does for a move off an unhealthy node.
2. Each successor copies the memory of its predecessor, which needs neither a volume nor a buddy.
3. One status write gives the successors their group ranks, and has the old pods deleted.

A member without a successor is kept if it can train. Otherwise it is deleted and created again, once a buddy or the
volume has its snapshot. Only the request is stored, and every wait has a limit. A straggler is moved by `relocation`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_contract.agent_protocol import AgentState, Assignment, SnapshotTransfer, TransferAction, TransferState
from disttrain_operator.core import admission, timing
from disttrain_operator.core.actions import Assign, Event, Plan
from disttrain_operator.core.lifecycle import gang
from disttrain_operator.core.model import MAX_CAUSE_LENGTH, ObservedJob, Pod, Replacement, Status
from disttrain_operator.core.recovery import membership
from disttrain_operator.core.workers import group, relocation, versions
from disttrain_operator.core.workers.members import member_indices

ROOM_TIME = timedelta(seconds=30)
"""How long a new pod may be refused or unscheduled, unless an autoscaler has announced a node."""
ERROR_TIME = timedelta(minutes=2)
"""How long the kubelet may report that it cannot start a new pod."""
START_TIME = timedelta(minutes=10)
"""How long a new pod may take to pull its image and to connect."""
REPLY_TIME = timedelta(seconds=30)
"""How long the agent of an old pod may take to offer its snapshot. An agent of an older version never does."""
TOTAL_TIME = timedelta(minutes=45)
"""Ends every wait. The agents give up a transfer that makes no progress much earlier."""
MAX_ROUNDS = 4
"""If only some successors have room, the pods that leave make room for the next ones, in about this many rounds."""
_MAX_NAMED_PODS = 4


@dataclass(frozen=True, slots=True)
class Wait:
    """A replacement that has yet to end: when to look again, and each agent's action meanwhile, by pod UID."""

    until: datetime | None = None
    transfers: Mapping[str, SnapshotTransfer] = field(default_factory=dict)


def is_blocking_start(observed: ObservedJob) -> bool:
    """Return whether the group waits for a replacement, or for a replaced pod to begin its last upload."""
    job = observed.job
    replaced = (pod for pod in observed.pods if job.spec.is_remote_only and pod.uid in job.status.replacing)
    alive = (pod for pod in replaced if pod.exit is None and not group.is_unreachable(pod))
    has_files = any(group.has_state(pod, job.status.incarnation, AgentState.IDLE) for pod in alive)
    return has_files or relocation.get_blocking_request(job.status) is not None


def needs_scale_ups(observed: ObservedJob, now: datetime) -> bool:
    """Return whether the next decision depends on `ObservedJob.scale_ups`."""
    request = relocation.get_blocking_request(observed.job.status)
    return request is not None and request.requested_at + ROOM_TIME <= now and any(map(_is_unscheduled, observed.pods))


def advance(observed: ObservedJob, status: Status, now: datetime) -> Plan | Wait:
    """Return the plan that ends the replacement or one of its rounds, or else the `Wait`."""
    if (request := observed.job.status.replacement) is None:
        return Wait()
    if {pod.uid for pod in group.member_pods(observed).values()}.isdisjoint(request.pods):
        return Plan(status=replace(status, replacement=None), requeue_at=now, reason="the pods to replace are gone")
    if not (old := group.find_members_to_replace(observed)):
        return Wait()
    job = admission.apply_claim_access_modes(observed.job, observed.claim)
    if request.excluded_nodes and admission.is_kept_on_one_node(job):
        old = list(group.member_pods(observed).values())  # The volume can follow only all of them.
    start = max(request.requested_at, status.restart_after or request.requested_at)
    offers = {pod.uid: _build_transfer(status, pod, TransferAction.OFFER) for pod in old if _has_state(observed, pod)}
    if timing.is_backing_off(status, now):
        return Wait(status.restart_after, offers)
    # The clock of the previous leader may have been ahead.
    limit = start + TOTAL_TIME if start <= now + TOTAL_TIME else now
    successors = _pair_successors(observed, request, old)
    if len(successors) < len(old) or any(_may_share_fault(observed, request, pod) for pod in successors.values()):
        deadlines = (min(deadline, limit) for deadline in _list_start_deadlines(observed, start, now))
        if until := timing.earliest(*(deadline for deadline in deadlines if deadline > now)):
            return Wait(until, offers)
    return _Round(observed, status, request, old, successors, start, limit, now).decide()


def assign_transfers(observed: ObservedJob, wait: Wait, actions: Iterable[Assign]) -> Iterator[Assign]:
    """Add the transfers to the assignments of `group.assign_agents`."""
    job = observed.job
    standing_by = Assignment(job_uid=job.uid, incarnation=job.status.incarnation)
    assignments = dict.fromkeys(wait.transfers, standing_by) | {a.pod_uid: a.assignment for a in actions}
    ready = {pod.uid for pod in observed.pods if pod.uid in wait.transfers and group.is_ready(pod)}
    for uid, assignment in assignments.items():
        if uid not in wait.transfers:
            yield Assign(uid, assignment)
        elif uid in ready:
            yield Assign(uid, replace(assignment, transfer=wait.transfers[uid]))


# Successors


def _pair_successors(observed: ObservedJob, request: Replacement, old: Sequence[Pod]) -> dict[str, Pod]:
    """Return a ready pod for as many of the old pods as possible, by the old pod's UID."""
    compatible = frozenset(membership.list_compatible_standbys(observed, group.member_pods(observed).values()))
    excluded = relocation.find_nodes_to_leave(observed)
    ready = [pod for pod in group.ready_standbys(observed) if pod.index in compatible and pod.node not in excluded]
    ready = [pod for pod in ready if pod.lost is None and not (pod.report and pod.report.is_volume_hanging)]
    # A pod that becomes ready later must not displace one that is copying.
    ready.sort(key=lambda pod: (_may_share_fault(observed, request, pod), not (pod.report and pod.report.transfer)))
    free = sorted(ready[: len(old)], key=lambda pod: pod.index)
    successors = {}
    for pod in old:
        if (position := next((i for i, new in enumerate(free) if new.node == pod.node), None)) is not None:
            successors[pod.uid] = free.pop(position)
    return successors | dict(zip([pod.uid for pod in old if pod.uid not in successors], free, strict=False))


def _may_share_fault(observed: ObservedJob, request: Replacement, pod: Pod) -> bool:
    """Return whether a new pod is a better test than this standby. A storage driver's restart breaks all old mounts."""
    return not request.excluded_nodes and pod.incarnation < observed.job.status.incarnation


def _list_start_deadlines(observed: ObservedJob, start: datetime, now: datetime) -> Iterator[datetime]:
    """Yield until when each pod outside the group that is not ready yet is awaited."""
    pods = {pod.index: pod for pod in observed.pods}
    is_refused = observed.pod_create_error is not None or timing.is_standby_backing_off(observed.job.status, now)
    # Without added pods, as under Kueue, the standbys are the successors.
    standbys = group.desired_indices(observed)[len(member_indices(observed.job)) :]
    for index in group.list_target_indices(observed) or standbys:
        pod = pods.get(index)
        if pod is None and is_refused:
            yield start if observed.is_local else start + ROOM_TIME
        elif pod is None or pod.deleting or pod.exit or pod.uid in observed.job.status.replacing:
            yield start + START_TIME
        elif _is_unscheduled(pod) or pod.foreign:
            announced = observed.scale_ups.get(pod.uid)
            yield announced + gang.SCALE_UP_TIME if announced else max(start, pod.created or start) + ROOM_TIME
        elif not group.is_ready(pod):
            yield max(start, pod.scheduled_at or start) + (ERROR_TIME if pod.waiting else START_TIME)


def _is_unscheduled(pod: Pod) -> bool:
    return pod.node is None and pod.ip is None


def _describe_lack_of_room(observed: ObservedJob) -> str:
    if (obstacle := relocation.describe_obstacle_to_successors(observed)) is not None:
        return obstacle
    pod = next((pod for pod in reversed(group.standby_pods(observed)) if not group.is_ready(pod)), None)
    if pod is not None and pod.waiting is not None:
        return f"a new pod cannot start ({pod.waiting.message.rstrip('. ') or pod.waiting.reason})"
    if observed.pod_create_error is not None:
        return f"a new pod was refused ({observed.pod_create_error})"
    return "no suitable pod has become ready"


# The snapshot


def _has_state(observed: ObservedJob, pod: Pod) -> bool:
    return group.has_snapshot(pod) and not observed.job.status.state_source.drops_snapshot


def _build_transfer(status: Status, old: Pod, action: TransferAction) -> SnapshotTransfer:
    return SnapshotTransfer(action=action, key=f"{status.incarnation}/{old.uid}", host=old.ip or "")


def _have_buddies(observed: ObservedJob, lost: Collection[str]) -> bool:
    """Return whether the snapshot stays as complete as it is without the memory of the pods with these UIDs."""
    members = group.member_pods(observed)
    builds = versions.index_by_build(members.values())
    if lost and any(versions.get_build(pod) not in builds for pod in group.ready_standbys(observed)):
        return False  # A new pod would have another version, so `upgrade` would replace the buddies too.
    size = len(member_indices(observed.job))
    holders = {rank for rank, pod in members.items() if group.has_snapshot(pod) and pod.uid not in lost}
    # The next pod holds the copy of a pod's own parts, and the previous pod may depend on this one.
    return all({(rank + 1) % size, (rank - 1) % size} <= holders for rank, pod in members.items() if pod.uid in lost)


@dataclass(slots=True)
class _Round:
    """One decision about the old pods, once no further successor is awaited.

    Attributes:
        successors: The result of `_pair_successors`.
        start: When the round began.
        limit: When it ends at the latest.
    """

    observed: ObservedJob
    status: Status
    request: Replacement
    old: Sequence[Pod]
    successors: Mapping[str, Pod]
    start: datetime
    limit: datetime
    now: datetime
    _transfers: dict[str, SnapshotTransfer] = field(default_factory=dict)
    _deadlines: list[datetime] = field(default_factory=list)

    def decide(self) -> Plan | Wait:
        """Secure the snapshots of the pods that leave in this round, and then record the change."""
        observed = self.observed
        has_next_round = len(self.successors) < len(self.old) <= MAX_ROUNDS * len(self.successors)
        if not (leaving := self._list_leaving_pods(has_next_round=has_next_round)):
            return self._keep_pods(_describe_lack_of_room(observed))
        for pod in leaving:
            if pod.agent is None and pod.running_seconds is not None:  # The operator has restarted.
                self._wait_until(self.now + 2 * REPLY_TIME - timedelta(seconds=pod.running_seconds))
        uncopied = [pod for pod in leaving if _has_state(observed, pod) and not self._copy(pod)]
        is_safe = _have_buddies(observed, {pod.uid for pod in uncopied})
        # Several pods may have all replicas of a shard between them.
        if not self._deadlines and (not is_safe or len(uncopied) > 1):
            is_safe |= all([self._store(pod) for pod in uncopied])
        if self._deadlines:
            return Wait(min(self._deadlines), self._transfers)
        if not is_safe and not self._is_last_resort():
            was_tried = any(pod.uid in self.successors for pod in uncopied)
            cause = "a new pod could not copy the snapshot" if was_tried else _describe_lack_of_room(observed)
            return self._keep_pods(f"{cause}, and neither another pod nor a volume has the newest state")
        return self._replace_pods(leaving, {pod.uid for pod in uncopied})

    def _list_leaving_pods(self, *, has_next_round: bool) -> list[Pod]:
        if has_next_round or len(self.successors) == len(self.old):
            return [pod for pod in self.old if pod.uid in self.successors]
        return [] if self.request.is_working else list(self.old)

    def _is_last_resort(self) -> bool:
        """Return whether keeping the pods has been tried, so that the job would fail and lose the snapshot anyway."""
        previous = self.status.earlier_recoveries[-1] if self.status.earlier_recoveries else None
        was_kept = previous is not None and previous.obstacle is not None and previous.recover_seconds is None
        return was_kept and not self.request.is_working

    def _copy(self, pod: Pod) -> bool:
        """Have the successor copy the pod's memory, and return whether it has done so."""
        port = self._request_offer(pod)
        successor = self.successors.get(pod.uid)
        if successor is None or versions.get_build(successor) != versions.get_build(pod):
            return False  # Another build may have another format.
        if port is None:
            return self._wait_for_offer(pod)
        transfer = replace(_build_transfer(self.status, pod, TransferAction.COPY), port=port)
        return self._request_transfer(successor, transfer)

    def _store(self, pod: Pod) -> bool:
        """Have the pod store its snapshot on the volume, and return whether it has done so."""
        if self.observed.job.spec.claim is None or (pod.report is not None and pod.report.is_volume_hanging):
            return False
        if self._request_offer(pod) is None:
            return self._wait_for_offer(pod)
        return self._request_transfer(pod, _build_transfer(self.status, pod, TransferAction.STORE))

    def _request_offer(self, pod: Pod) -> int | None:
        self._transfers[pod.uid] = _build_transfer(self.status, pod, TransferAction.OFFER)
        return pod.report.snapshot_port if pod.report is not None else None

    def _wait_for_offer(self, pod: Pod) -> bool:
        # The previous operator process may have ended before it could ask.
        known = min(pod.agent.known_seconds if pod.agent else 0.0, REPLY_TIME.total_seconds())
        return self._wait_until(max(self.start, self.now - timedelta(seconds=known)) + REPLY_TIME)

    def _request_transfer(self, pod: Pod, transfer: SnapshotTransfer) -> bool:
        self._transfers[pod.uid] = transfer
        result = pod.report.transfer if pod.report is not None else None
        if result is None or result.key != transfer.key or result.state is TransferState.RUNNING:
            return self._wait_until(self.limit)
        return result.state is TransferState.COMPLETE

    def _wait_until(self, deadline: datetime) -> bool:
        """Postpone the decision unless the deadline has passed. Return False, because the awaited result is missing."""
        if (deadline := min(deadline, self.limit)) > self.now:
            self._deadlines.append(deadline)
        return False

    def _keep_pods(self, obstacle: str) -> Plan:
        last = self.status.last_recovery
        status = replace(self.status, last_recovery=last and replace(last, obstacle=obstacle[:MAX_CAUSE_LENGTH]))
        message = f"the job keeps {_join([f'pod {pod.name}' for pod in self.old])}, because {obstacle}"
        return self._conclude(replace(status, replacement=None), Event("PodsKept", message, warning=True))

    def _replace_pods(self, leaving: Sequence[Pod], uncopied: Collection[str]) -> Plan:
        observed, status, request = self.observed, self.status, self.request
        indices = {pod.index: self.successors.get(pod.uid, pod).index for pod in leaving}
        remaining = tuple(pod.uid for pod in self.old if pod.index not in indices)
        # A standby on the node would bring the job back to it.
        standbys = [pod for pod in group.standby_pods(observed) if pod.node in request.excluded_nodes]
        holders = (pod for pod in group.member_pods(observed).values() if pod.uid not in uncopied)
        keeps_use = status.state_source.drops_snapshot or any(map(group.has_snapshot, holders))
        status = replace(
            status,
            members=tuple(indices.get(index, index) for index in member_indices(observed.job)),
            replacing=tuple(dict.fromkeys((*status.replacing, *(pod.uid for pod in (*leaving, *standbys))))),
            replacement=replace(request, pods=remaining, requested_at=self.now) if remaining else None,
            snapshot_use=status.snapshot_use if keeps_use else None,
        )
        changes = [
            f"pod {new.describe()} takes the place of {pod.describe()}"
            if (new := self.successors.get(pod.uid))
            else f"pod {pod.name} is deleted and created again"
            for pod in leaving
        ]
        return self._conclude(status, Event("PodsReplaced", f"{_join(changes)}; the fault was: {request.reason}"))

    def _conclude(self, status: Status, event: Event) -> Plan:
        return Plan(status=status, events=(event,), requeue_at=self.now, reason=event.message)


def _join(texts: Sequence[str]) -> str:
    more = len(texts) - _MAX_NAMED_PODS
    return ", ".join(texts[:_MAX_NAMED_PODS]) + (f" (and {more} more)" if more > 0 else "")
