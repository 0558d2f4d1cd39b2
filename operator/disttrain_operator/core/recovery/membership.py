"""Chooses the members of the next incarnation, for `restart` after a failure and for `elastic` on a resize.

Members are a tuple of worker indices, ordered by group rank. Remaining members keep their position where possible,
because they have the training state in memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import islice

from disttrain_contract.agent_protocol import Assignment
from disttrain_contract.names import pod_name
from disttrain_operator.core.actions import Assign
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import ObservedJob, Pod, Status
from disttrain_operator.core.workers import group, program, progress, relocation, silence, versions
from disttrain_operator.core.workers.members import all_member_pods, member_indices

WARM_UP_SECONDS = 10.0
"""How long a new pod is assumed to need for its imports. If it joined earlier, the group would wait for it."""


def choose_members(observed: ObservedJob, pods_to_replace: tuple[str, ...]) -> tuple[int, ...]:
    """Return the members of the next incarnation after some pods were lost.

    A ready standby takes over the group rank of each lost member. If there is none, an elastic job drops the member as
    long as `minWorkers` remain, and any other job waits for the pod to be recreated. Further standbys fill a group that
    is below its desired size, since it restarts anyway. If a replica spans several workers, the remaining workers of an
    incomplete replica become standbys.

    Args:
        observed: The observed state.
        pods_to_replace: The UIDs of the pods that cannot be reused.
    """
    job = observed.job
    previous = member_indices(observed.job)
    min_workers = job.spec.min_workers
    usable = {
        pod.index: pod
        for pod in group.member_pods(observed).values()
        if pod.uid not in pods_to_replace and (min_workers is None or group.is_ready(pod) or may_reconnect(pod))
    }
    standbys = deque(list_compatible_standbys(observed, usable.values()))
    if min_workers is None and any(index not in usable for index in previous):
        standbys.extend(pod.index for pod in group.find_starting_targets(observed))  # A new pod would take longer.
    members = [index if index in usable or not standbys else standbys.popleft() for index in previous]
    if min_workers is None:
        return (*members, *standbys)[: job.spec.workers]
    available = trim_to_usable_size(observed, tuple(i for i in members if i in usable or i not in previous))
    chosen = available if available and len(available) >= min_workers else tuple(members)
    extended = (*chosen, *(i for i in (*usable, *standbys) if i not in chosen))
    if job.spec.sizes is not None and len(extended) < min_workers:  # The group waits for further pods.
        free = (index for index in group.free_indices(observed) if index not in extended)
        extended = (*extended, *islice(free, min_workers - len(extended)))
    return trim_to_usable_size(observed, extended[: job.spec.workers])


def trim_to_usable_size(observed: ObservedJob, candidates: tuple[int, ...]) -> tuple[int, ...]:
    """Return as many of the candidate worker indices as keep the global batch and form complete replicas.

    If some must be left out, intact replicas are preferred, and then workers that have a shard that is still needed. A
    shard that no member has would have to be loaded from a checkpoint.
    """
    job = observed.job
    if job.spec.sizes is not None and len(candidates) not in job.spec.sizes:
        count = max((size for size in job.spec.sizes if size < len(candidates)), default=0)
        return _select_snapshot_holders(observed, candidates, count)
    reported = (pod.report.processes for pod in observed.pods if pod.report is not None and not pod.foreign)
    size = group.workers_per_replica(job, job.spec.processes or max(reported, default=1))
    if not len(candidates) % size:
        return candidates
    previous = member_indices(job)
    stateless = _find_stateless_workers(observed)
    replicas = [previous[start : start + size] for start in range(0, len(previous), size)]
    intact = {i for replica in replicas if set(replica) <= set(candidates) - stateless for i in replica}
    unassigned = sorted(candidates, key=lambda i: (i in stateless, i not in intact))
    shards = {index: group_rank % size for group_rank, index in enumerate(previous)}
    chosen: list[int | None] = []
    for group_rank in range(len(candidates) - len(candidates) % size):
        match = next((i for i in unassigned if shards.get(i) == group_rank % size), None)
        chosen.append(match)
        unassigned = [i for i in unassigned if i != match]
    return tuple(unassigned.pop(0) if i is None else i for i in chosen)


def _select_snapshot_holders(observed: ObservedJob, candidates: tuple[int, ...], count: int) -> tuple[int, ...]:
    """Return `count` candidates that can continue from the snapshot, if there are any.

    The smaller group needs the own state of the first `count` group ranks. Each is in its pod and in the pods at the
    distances of the runtime's `Placement.list_buddy_distances`.
    """
    previous = member_indices(observed.job)
    holders = set(candidates).intersection(previous) - _find_stateless_workers(observed)
    distances = 0, 1, max(2, len(previous) // 2)
    places = ([previous[(rank + distance) % len(previous)] for distance in distances] for rank in range(count))
    needed = {next((index for index in place if index in holders), None) for place in places}
    chosen = sorted(candidates, key=lambda index: (index not in needed, index not in holders))[:count]
    return tuple(index for index in candidates if index in chosen)


def _find_stateless_workers(observed: ObservedJob) -> set[int]:
    """Return the index of the worker that failed last, unless it has a snapshot or has restored its state since."""
    last = observed.job.status.last_recovery
    pods = (pod for pod in observed.pods if not group.has_snapshot(pod))
    return {p.index for p in pods if last is not None and last.restored_step is None and p.name == last.pod}


def list_compatible_standbys(observed: ObservedJob, members: Collection[Pod]) -> list[int]:
    """Return the worker indices of the ready standbys that can join `members`.

    Standbys on healthy nodes come first, then standbys with the members' runtime, and then standbys that have warmed
    up. Otherwise the order is by index.
    """
    counts = {pod.report.processes for pod in members if pod.report is not None}
    pods = [p for p in group.ready_standbys(observed) if not counts or (p.report and p.report.processes in counts)]
    builds = versions.index_by_build(members)
    pods = [pod for pod in pods if versions.describe_obstacle(observed, pod, builds) is None]
    pods.sort(key=lambda pod: pod.agent is not None and pod.agent.known_seconds < WARM_UP_SECONDS)
    pods.sort(key=lambda pod: pod.report is not None and pod.report.is_importing)
    pods.sort(key=lambda pod: versions.get_build(pod) not in builds)
    nodes_to_leave = relocation.find_nodes_to_leave(observed)
    pods.sort(key=lambda pod: pod.node in nodes_to_leave)
    return [pod.index for pod in pods]


def find_member_to_move(observed: ObservedJob, status: Status) -> Pod | None:
    """Return a member that must leave its node, if the group is training and a pod is ready to take its place."""
    leaving = group.find_leaving_members(observed)
    return leaving[0] if leaving and _can_move(observed, status) and _has_ready_target(observed) else None


def answer_sigterms(observed: ObservedJob, status: Status) -> Iterator[Assign]:
    """Let an evicted member train while its replacement starts, and stop every other pod that holds SIGTERM back."""
    job = observed.job
    evicted = group.find_evicted_member(observed)
    seconds = relocation.compute_handover_seconds(observed, status, evicted) if evicted is not None else 0
    answer = Assignment(job_uid=job.uid, incarnation=job.status.incarnation)
    for pod in observed.pods:
        if pod is evicted and pod.deleting_seconds < seconds and _is_target_starting(observed, status, pod):
            group_rank = member_indices(job).index(pod.index)
            yield Assign(pod.uid, replace(answer, group_rank=group_rank, handover_seconds=seconds))
        # The report of SIGTERM can arrive before the deletion that has caused it.
        elif pod.report is not None and pod.report.holds_sigterm and (pod.deleting or observed.is_local):
            yield Assign(pod.uid, replace(answer, stop="the pod is terminating"))


def _is_target_starting(observed: ObservedJob, status: Status, evicted: Pod) -> bool:
    if not is_true(status.conditions, ConditionType.RUNNING) or not _can_move(observed, status, evicted):
        return False
    will_be_created = bool(group.missing_indices(observed)) and observed.pod_create_error is None
    # In a drain, the previous worker to be evicted may still have the name.
    awaits_name = any(pod.uid in status.replacing for pod in observed.pods)
    is_starting = any(group.may_take_over(observed, pod) for pod in group.standby_pods(observed))
    return (will_be_created or awaits_name or is_starting) and not _has_ready_target(observed)


def _can_move(observed: ObservedJob, status: Status, evicted: Pod | None = None) -> bool:
    """Return whether all members are training, and could resume after a move."""
    if relocation.describe_obstacle(observed) is not None:
        return False
    pods = group.member_pods(observed).values()
    active = sum((pod is evicted or group.is_ready(pod)) and group.is_active(pod, status.incarnation) for pod in pods)
    spec = observed.job.spec
    if active < len(member_indices(observed.job)):
        return False
    # A drain evicts the next worker as soon as the state is restored, which is before the first step.
    is_starting = program.is_managed(spec, status) and progress.find_progress(observed) is None
    if evicted is None and (is_starting or not program.has_resumed(spec, status)):
        return False
    return all(map(group.takes_snapshots, pods)) or not program.takes_snapshots(status.instrumentation)


def _has_ready_target(observed: ObservedJob) -> bool:
    standbys = list_compatible_standbys(observed, group.member_pods(observed).values())
    nodes_to_leave = relocation.find_nodes_to_leave(observed)
    pods = (pod for pod in observed.pods if pod.index in standbys and pod.node not in nodes_to_leave)
    return any(pod.report is not None and not pod.report.is_importing for pod in pods)


def may_reconnect(pod: Pod) -> bool:
    """Return whether a member that is not ready lost its connection so recently that it is expected back."""
    is_alive = pod.exit is None and not pod.deleting
    return is_alive and pod.agent is not None and pod.agent.silent_seconds < silence.SILENCE_SECONDS


def extend_replacing(
    observed: ObservedJob, members: tuple[int, ...], pods_to_replace: tuple[str, ...] = ()
) -> tuple[str, ...]:
    """Return the new `status.replacing`: the UIDs of the pods to delete and create again.

    A pod in that list is not used as a member, and its failure is not counted again. This adds `pods_to_replace` and
    the pods that leave the group but cannot become standbys, because they have exited or are unreachable.
    """
    removed = (pod for pod in all_member_pods(observed) if pod.index not in members)
    unusable = (pod.uid for pod in removed if pod.exit is not None or group.is_unreachable(pod))
    return tuple(dict.fromkeys((*observed.job.status.replacing, *pods_to_replace, *unusable)))


def describe_change(observed: ObservedJob, members: tuple[int, ...]) -> str:
    """Describe how `members` differs from the current group, in clauses that each begin with "; "."""
    job = observed.job
    previous = member_indices(observed.job)
    removed = [pod_name(job.name, index) for index in previous if index not in members]
    added = [pod_name(job.name, index) for index in members if index not in previous]
    kind = "standby" if job.spec.standby else "pod"
    text = "".join(f"; {kind} {new} takes the place of {old}" for new, old in zip(added, removed, strict=False))
    if len(members) != len(previous):
        text += f"; the group continues with {len(members)} of {job.spec.workers} workers"
    return text
