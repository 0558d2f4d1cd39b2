"""The process group of the current incarnation: its members and standbys, and the actions that bring it up.

The rest of the planner uses the queries in this module to classify pods. `reconcile_pods` and `assign_agents` turn the
difference between `status.members` and the observed pods into actions. `membership` chooses the members of the next
incarnation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from itertools import count, islice, zip_longest
from math import gcd

from disttrain_contract import topology
from disttrain_contract.agent_protocol import AgentState, Assignment, Membership, Revision
from disttrain_contract.failures import FailureClass
from disttrain_contract.rollback import RestoreRules
from disttrain_operator.core import admission, timing
from disttrain_operator.core.actions import Assign, CreatePod, DeletePod
from disttrain_operator.core.conditions import UPDATING, ConditionType, find, is_true
from disttrain_operator.core.model import HARMLESS_LOCATION, Job, ObservedJob, Pod, Status
from disttrain_operator.core.workers import node_health, program, relocation, silence
from disttrain_operator.core.workers.members import all_member_pods, member_indices

# Worker indices


def desired_indices(observed: ObservedJob) -> tuple[int, ...]:
    """Return the worker indices that should have a pod: the members' indices, then the lowest free ones."""
    spec = observed.job.spec
    members = member_indices(observed.job)
    extra = max(0, spec.workers + spec.standby - len(members)) + _count_targets(observed)
    return (*members, *islice(free_indices(observed), extra))


def list_target_indices(observed: ObservedJob) -> tuple[int, ...]:
    """Return the worker indices of the pods that are added to take the places of members that leave."""
    return desired_indices(observed)[-targets:] if (targets := _count_targets(observed)) else ()


def _count_targets(observed: ObservedJob) -> int:
    return max(_count_move_targets(observed), silence.count_successors(observed))


def _count_move_targets(observed: ObservedJob) -> int:
    if old := find_members_to_replace(observed):
        return 0 if relocation.describe_obstacle_to_successors(observed) else len(old)
    return int(_needs_move_target(observed))


def _needs_move_target(observed: ObservedJob) -> bool:
    """Return whether the job gets one more pod, to which a member of a running group can move."""
    job = observed.job
    if job.spec.queue is not None or job.status.finished:
        return False
    if len(member_indices(job)) > job.spec.workers:
        return False  # The group shrinks first.
    # The pod is still needed if the member has gone before the operator saw it terminate.
    is_missing = len(all_member_pods(observed)) < len(member_indices(job))
    has_left = is_missing and is_true(job.status.conditions, ConditionType.RUNNING)
    is_evicted = not job.spec.standby and find_evicted_member(observed) is not None
    return (
        bool(has_left or is_evicted or find_leaving_members(observed))
        and relocation.describe_obstacle(observed) is None
    )


def free_indices(observed: ObservedJob) -> Iterator[int]:
    """Return the worker indices that are available for pods outside the group, in ascending order and without end."""
    used = blocked_indices(observed).union(member_indices(observed.job))
    return (index for index in count() if index not in used)


def blocked_indices(observed: ObservedJob) -> frozenset[int]:
    """Return the worker indices whose pod name is blocked by a finalizer.

    Such a name may never become free: Kueue removes its finalizer only when a replacement pod exists.
    """
    return frozenset(pod.index for pod in observed.pods if is_blocked_by_finalizer(pod))


def missing_indices(observed: ObservedJob) -> list[int]:
    """Return the worker indices that should have a pod but have none, members first."""
    present = {pod.index for pod in observed.pods} | set(observed.job.status.finished)
    return [index for index in desired_indices(observed) if index not in present]


def count_vacancies(job: Job) -> int:
    """Return by how many workers the group is smaller than `spec.workers`."""
    return max(0, job.spec.workers - len(member_indices(job)))


def workers_per_replica(job: Job, processes: int) -> int:
    """Return the smallest number of workers, with `processes` ranks each, that contains only complete replicas."""
    ranks = job.spec.ranks_per_replica
    return job.spec.workers_per_replica or ranks // gcd(ranks, processes)


def processes_per_worker(members: dict[int, Pod]) -> int:
    """Return the number of ranks per pod as reported by the agent of group rank 0, which counts the pod's GPUs."""
    report = members[0].report
    return report.processes if report is not None else 1


# Pods


def member_pods(observed: ObservedJob) -> dict[int, Pod]:
    """Return the members' pods, keyed and ordered by group rank, except pods that are being replaced."""
    job = observed.job
    replacing = frozenset(job.status.replacing)
    group_ranks = {index: group_rank for group_rank, index in enumerate(member_indices(job))}
    pods = (pod for pod in all_member_pods(observed) if pod.uid not in replacing and not is_outdated(pod, job))
    return {group_ranks[pod.index]: pod for pod in sorted(pods, key=lambda pod: group_ranks[pod.index])}


def standby_pods(observed: ObservedJob) -> list[Pod]:
    """Return the desired pods outside the group, ordered by worker index, except pods that are being replaced."""
    replacing = frozenset(observed.job.status.replacing)
    indices = frozenset(desired_indices(observed)) - frozenset(member_indices(observed.job))
    pods = (pod for pod in observed.pods if not pod.foreign and pod.index in indices and pod.uid not in replacing)
    return sorted(pods, key=lambda pod: pod.index)


def ready_standbys(observed: ObservedJob) -> list[Pod]:
    """Return the standbys that can join the group now."""
    return [pod for pod in standby_pods(observed) if is_ready(pod)]


def find_leaving_members(observed: ObservedJob) -> list[Pod]:
    """Return the members that must leave their nodes."""
    pods = member_pods(observed).values() if observed.unhealthy_nodes or observed.job.status.replacement else ()
    return [pod for pod in pods if relocation.describe_reason_to_leave(observed, pod)]


def find_members_to_replace(observed: ObservedJob) -> list[Pod]:
    """Return the members whose replacement the group waits for."""
    if (request := relocation.get_blocking_request(observed.job.status)) is None:
        return []
    uids = frozenset(request.pods)
    return [pod for pod in member_pods(observed).values() if pod.uid in uids]


def find_evicted_member(observed: ObservedJob) -> Pod | None:
    """Return the member that is being evicted from a running group, if all others stay and the runtime saves them."""
    job = observed.job
    if not any(pod.deleting for pod in observed.pods) or not is_true(job.status.conditions, ConditionType.RUNNING):
        return None
    members = member_pods(observed).values()
    deleted = [pod for pod in members if pod.deleting]
    if len(deleted) != 1 or len(members) == 1 or not program.is_managed(job.spec, job.status):
        return None
    return deleted[0] if deleted[0].disrupted or deleted[0].node in observed.unhealthy_nodes else None


def find_starting_targets(observed: ObservedJob) -> list[Pod]:
    """Return the pods that were added for a move, if they have a healthy node and are starting normally."""
    targets = list_target_indices(observed)
    pods = (pod for pod in standby_pods(observed) if pod.index in targets and pod.node and not is_ready(pod))
    return [pod for pod in pods if may_take_over(observed, pod)]


def may_take_over(observed: ObservedJob, pod: Pod) -> bool:
    """Return whether nothing is known that keeps a standby from starting and replacing a member that leaves."""
    is_misplaced = pod.node in relocation.find_nodes_to_leave(observed)
    return not (pod.waiting or pod.deleting or pod.exit or pod.lost or is_misplaced)


def find_pod_of_rank(observed: ObservedJob, rank: int) -> Pod | None:
    """Return the member that runs a global rank, or None if it is not present."""
    members = member_pods(observed)
    if 0 not in members:
        return None
    launch = report.launch if (report := members[0].report) is not None else None
    return members.get(rank // max(1, launch.processes if launch is not None else processes_per_worker(members)))


def is_ready(pod: Pod) -> bool:
    """Return whether the pod is alive, prepared and connected, so that it can receive an assignment."""
    is_alive = pod.ip is not None and not pod.deleting and pod.exit is None
    return is_alive and pod.agent is not None and pod.agent.connected and pod.agent.report.preparation is None


def has_state(pod: Pod, incarnation: int, state: AgentState) -> bool:
    """Return whether the pod's latest report is for this incarnation and has this state."""
    report = pod.report
    return report is not None and report.incarnation == incarnation and report.state is state


def is_active(pod: Pod, incarnation: int) -> bool:
    """Return whether the pod's ranks are running in this incarnation."""
    return pod.exit is None and has_state(pod, incarnation, AgentState.RUNNING)


def is_finished(pod: Pod, incarnation: int) -> bool:
    """Return whether all of the pod's ranks exited with code 0 in this incarnation."""
    if pod.exit is not None:
        return pod.exit.exit_code == 0 and (pod.exit.report is None or pod.exit.report.incarnation == incarnation)
    return has_state(pod, incarnation, AgentState.FINISHED)


def has_snapshot(pod: Pod) -> bool:
    """Return whether a pod holds a part of a snapshot, and will still exist for the next group."""
    return is_staying(pod) and pod.report is not None and pod.report.has_snapshot


def takes_snapshots(pod: Pod) -> bool:
    """Return whether the pod's ranks are in a training call that takes a snapshot before it stops."""
    return pod.report is not None and program.takes_snapshots(pod.report.instrumentation)


def is_staying(pod: Pod) -> bool:
    """Return whether the pod has neither ended nor been lost or deleted."""
    return pod.exit is None and pod.lost is None and not pod.deleting


def is_outdated(pod: Pod, job: Job) -> bool:
    """Return whether the pod ended in an earlier incarnation and only needs to be deleted to free its name.

    A pod that failed before its first assignment reports incarnation 0. It is outdated once its failure is counted.
    """
    if pod.exit is None and pod.lost is None:
        return False
    report = pod.report
    if report is None or (report.incarnation == 0 and pod.is_dead):
        return is_failed_start_counted(pod, job.status)
    return report.incarnation < job.status.incarnation


def is_failed_start_counted(pod: Pod, status: Status) -> bool:
    """Return whether a pod failed at start in the same attempt and the same way as the last recorded failure.

    Pods that are created together fail together, a moment apart. Counting each of them would let a job with many
    workers spend its whole budget on one attempt, without any back-off.
    """
    last = status.last_recovery
    report = pod.report
    if last is None or pod.incarnation > last.incarnation or is_true(status.conditions, ConditionType.RUNNING):
        return False
    if pod.exit is None or not pod.is_dead or pod.lost is not None or pod.deleting:
        return False
    never_joined = report is None or (report.incarnation == 0 and report.state is AgentState.FAILED)
    exit_code = pod.exit.exit_code if pod.exit.init_container is None else None  # Only the trainer's is recorded.
    return never_joined and exit_code == last.exit_code


def is_unreachable(pod: Pod) -> bool:
    """Return whether the pod's node appears to be gone, so that no kubelet would complete a graceful deletion."""
    return pod.lost is not None or silence.is_silent(pod)


def is_blocked_by_finalizer(pod: Pod) -> bool:
    """Return whether the pod has ended and been deleted, and only a finalizer keeps its object."""
    has_ended = pod.lost is not None or (pod.exit is not None and not pod.outlives_trainer)
    return has_ended and pod.deleting and pod.has_finalizers and not pod.foreign


# The group as a whole


def is_planned_restart(status: Status) -> bool:
    """Return whether the current incarnation follows an orderly stop and is not running yet."""
    running = find(status.conditions, ConditionType.RUNNING)
    orderly = ("Resized", "WorkerReplaced", "StatusRolledBack", "GracefulRestart", UPDATING)
    return running is not None and running.status == "False" and running.reason in orderly


def _has_oom_kill(status: Status) -> bool:
    """Return whether the kernel has killed a process for lack of memory. A full GPU has the same failure class."""
    return any(
        recovery.oom_kill for recovery in (*status.earlier_recoveries, status.last_recovery) if recovery is not None
    )


def drops_memory(job: Job) -> bool:
    """Return whether the agents clear the state in their memory before the ranks start, to leave them more room."""
    return _has_oom_kill(job.status) and not has_only_memory(job)


def has_only_memory(job: Job) -> bool:
    """Return whether the job would have to start over without its snapshot."""
    return program.takes_snapshots(job.status.instrumentation) and not job.spec.has_storage


def is_resizing(status: Status) -> bool:
    """Return whether the current incarnation was started by a resize and is not running yet."""
    running = find(status.conditions, ConditionType.RUNNING)
    return running is not None and (running.status, running.reason) == ("False", "Resized")


def is_reforming(status: Status) -> bool:
    """Return whether a group that has run is between two incarnations, so that its pods may have the training state."""
    running = find(status.conditions, ConditionType.RUNNING)
    is_restarting = running is not None and (running.status, running.reason) == ("False", "Restarting")
    return status.first_run is not None and (is_restarting or is_planned_restart(status) or status.hold is not None)


def describe_process_mismatch(observed: ObservedJob) -> str | None:
    """Return a message if the ready members have different numbers of ranks and so cannot form a group."""
    counts = {p.name: p.report.processes for p in member_pods(observed).values() if p.report and is_ready(p)}
    if len(set(counts.values())) <= 1:
        return None
    details = ", ".join(f"{name} has {processes}" for name, processes in sorted(counts.items()))
    return (
        f"workers differ in their number of processes ({details}). Set spec.processesPerWorker or use nodes with the "
        "same number of GPUs"
    )


def build_membership(observed: ObservedJob, completed_launches: int = 0) -> Membership | None:
    """Return the group's size and rendezvous address, or None until all members are ready.

    The result depends only on the job and its pods, so a restarted operator computes the same one.
    """
    job = observed.job
    members = member_pods(observed)
    if len(members) < len(member_indices(job)):
        return None
    if not all(is_ready(pod) or is_finished(pod, job.status.incarnation) for pod in members.values()):
        return None
    master = members[0]
    if master.ip is None:
        return None
    records_run = job.spec.has_storage
    # An agent can connect before the kubelet reports its image. Only the first start waits for that, never a recovery.
    # The pods of a recovery name the first one's digest.
    is_first_start = job.status.progress is None and job.status.first_run is None
    if is_first_start and (records_run or len(members) > 1) and any(p.image_digest is None for p in members.values()):
        return None
    return Membership(
        incarnation=job.status.incarnation,
        workers=len(members),
        processes_per_worker=processes_per_worker(members),
        completed_launches=completed_launches,
        master_addr=master.ip,
        master_port=topology.master_port(job.status.incarnation, master.report.port_block if master.report else None),
        image_digest=(master.image_digest or "") if records_run else "",
        source=job.status.state_source,
        rules=_build_restore_rules(job),
        damaged_step=_find_damaged_step(job.status),
        desired_workers=job.spec.workers,
        allows_batch_change=job.spec.allows_batch_change,
        was_oom_killed=drops_memory(job),
        revision=_build_revision(job),
    )


def _build_revision(job: Job) -> Revision | None:
    revision = job.status.revision
    if revision is None or revision.number == 0:
        return None
    return Revision(
        number=revision.number,
        command=job.run.command,
        args=job.run.args,
        source=job.run.source,
        pip=job.run.pip,
        is_pending=revision.is_pending,
        awaits_mounts=job.code is not None and job.code.mounts_config_map,
    )


def _build_restore_rules(job: Job) -> RestoreRules:
    status, last = job.status, job.status.last_recovery
    # Faulty hardware may have computed the first attempt wrongly, which would look like lost state.
    follows_faulty_hardware = last is not None and last.failure_class is FailureClass.HARDWARE
    return RestoreRules(
        rollbacks=status.rollbacks,
        repetition=status.repetition,
        tolerates_differences=follows_faulty_hardware,
        allows_incomplete=job.spec.allows_incomplete,
    )


def _find_damaged_step(status: Status) -> int:
    """Return the value for `Membership.damaged_step`. Another failure may have interrupted the repeated steps."""
    recoveries = filter(None, [status.last_recovery, *status.earlier_recoveries])
    classes = FailureClass.NON_FINITE, FailureClass.DIVERGENCE
    return max((each.step or 0 for each in recoveries if each.failure_class in classes and not each.verdict), default=0)


# Actions


def reconcile_pods(observed: ObservedJob, now: datetime) -> Iterator[CreatePod | DeletePod]:
    """Delete pods that are being replaced or are surplus, and create the missing ones.

    A replacement reuses the name of its predecessor, so it is created only after that pod is gone. During a back-off no
    pod is created, because one that fails at start would be charged at once. Failed pods stay until the back-off ends,
    so that their logs can be read.
    """
    job = observed.job
    desired = frozenset(desired_indices(observed))
    backing_off = timing.is_backing_off(job.status, now)
    targets = dict(zip_longest(list_target_indices(observed), find_members_to_replace(observed)))
    nodes_to_leave = relocation.find_nodes_to_leave(observed)
    stopping = {pod.uid for pod in _find_stopping_surplus(observed)}
    for pod in observed.pods:
        # A pod whose agent has never connected would otherwise stay until Kubernetes gives its node up.
        has_no_kubelet = is_unreachable(pod) or (pod.agent is None and pod.node in observed.not_ready_nodes)
        if pod.foreign or pod.uid in stopping or (pod.deleting and not has_no_kubelet):
            continue
        if backing_off and pod.is_dead and pod.lost is None:
            continue
        is_stranded = has_no_kubelet and pod.node in observed.not_ready_nodes
        is_misplaced = pod.index in targets and (pod.node in nodes_to_leave or is_stranded)
        excludes_healthy = pod.node is None and not nodes_to_leave.issuperset(pod.excluded_nodes)
        is_surplus = pod.index not in desired or is_misplaced or excludes_healthy
        if pod.uid in job.status.replacing or is_surplus or is_outdated(pod, job):
            yield DeletePod(pod.name, pod.uid, force=has_no_kubelet or pod.exit is not None)
    if backing_off or _is_leaving_shared_node(observed):
        return
    members = frozenset(member_indices(job))
    missing = missing_indices(observed)
    avoid = node_health.find_nodes_to_avoid(observed, now) if missing else ()
    for index in missing:
        if index in members or not timing.is_standby_backing_off(job.status, now):
            action = CreatePod(index, job.status.incarnation, avoid)
            yield _place_target(action, targets[index], nodes_to_leave) if index in targets else action


def _place_target(action: CreatePod, old: Pod | None, nodes_to_leave: frozenset[str]) -> CreatePod:
    """Keep a successor off the nodes to leave. It prefers any other node of `old`, so that only the pod changes."""
    action = replace(action, excluded=tuple(sorted(nodes_to_leave)))
    if old is None or old.node is None or old.node in nodes_to_leave or old.node in action.avoid:
        return action
    if old.report is not None and old.report.is_volume_hanging:  # The pods of a node often share one connection.
        return replace(action, avoid=(old.node, *action.avoid))
    return replace(action, preferred=old.node)


def _find_stopping_surplus(observed: ObservedJob) -> list[Pod]:
    """Return the pods that a resize removes, while their ranks run. The last snapshot may outlast a grace period."""
    status = observed.job.status
    running = find(status.conditions, ConditionType.RUNNING)
    if running is None or running.reason not in ("Resized", "WorkerReplaced"):
        return []
    desired = frozenset(desired_indices(observed))
    pods = (pod for pod in observed.pods if not pod.foreign and pod.lost is None and is_ready(pod))
    removed = (pod for pod in pods if pod.index not in desired or pod.uid in status.replacing)
    return [pod for pod in removed if pod.report is not None and pod.report.state is AgentState.RUNNING]


def _is_leaving_shared_node(observed: ObservedJob) -> bool:
    """Return whether only old pods are left on the volume's node, to which their affinity would draw the new ones."""
    job = admission.apply_claim_access_modes(observed.job, observed.claim)
    last = job.status.last_recovery
    if last is None or last.recover_seconds is not None or not admission.is_kept_on_one_node(job):
        return False
    uids = {pod.uid for pod in observed.pods if not pod.foreign and not is_blocked_by_finalizer(pod)}
    return bool(uids) and uids.issubset(job.status.replacing)


def list_tolerated(job: Job) -> tuple[FailureClass, ...]:
    """Return the value of `Assignment.tolerated`."""
    return tuple(
        kind
        for kind in (FailureClass.NON_FINITE, FailureClass.DIVERGENCE)
        if job.spec.only_warns_of(kind) or (job.status.find_tolerance(kind) and not job.spec.has_rule_for(kind))
    )


def tolerates_harmless(job: Job) -> bool:
    """Return the value of `Assignment.tolerates_harmless`."""
    kind = FailureClass.NON_FINITE
    return job.status.find_tolerance(kind, HARMLESS_LOCATION) is not None and not job.spec.has_rule_for(kind)


def assign_agents(observed: ObservedJob, membership: Membership | None) -> Iterator[Assign]:
    """Assign the current incarnation to each connected agent that is not yet running it or standing by for it.

    Args:
        observed: The observed state.
        membership: The group that the members should join, or None if they should wait.
    """
    job = observed.job
    wait = Assignment(job_uid=job.uid, incarnation=job.status.incarnation, planned=is_planned_restart(job.status))
    start = replace(wait, tolerated=list_tolerated(job), tolerates_harmless=tolerates_harmless(job))
    start = replace(start, is_held=job.status.hold is not None)
    members = member_pods(observed)
    for group_rank, pod in members.items():
        if is_ready(pod) and not is_active(pod, wait.incarnation):
            needs_peers = membership is not None and not observed.job.run.independent_workers
            peers = list_peers(members, group_rank) if needs_peers else ()
            yield Assign(pod.uid, replace(start, group_rank=group_rank, membership=membership, peers=peers))
    for pod in (*ready_standbys(observed), *_find_stopping_surplus(observed)):
        has_copy = pod.report is not None and pod.report.transfer is not None
        if has_copy or not has_state(pod, wait.incarnation, AgentState.IDLE):
            yield Assign(pod.uid, wait)


def list_peers(members: dict[int, Pod], group_rank: int) -> tuple[str, ...]:
    """Return the value of `Assignment.peers`. With hostNetwork, the pods of a node share an address."""
    ranks = 0, (group_rank - 1) % len(members), (group_rank + 1) % len(members)
    addresses = dict.fromkeys(members[rank].ip for rank in ranks)
    return tuple(address for address in addresses if address is not None and address != members[group_rank].ip)


def list_transfer_seconds(observed: ObservedJob) -> list[int]:
    """Return each member's `Report.transfer_seconds` in the current incarnation."""
    reports = (pod.report for pod in member_pods(observed).values())
    return [r.transfer_seconds for r in reports if r is not None and r.incarnation == observed.job.status.incarnation]


def stop_agents(job: Job, pods: Iterable[Pod], reason: str) -> Iterator[Assign]:
    """Ask the connected agents of these pods to stop their ranks and exit."""
    for pod in pods:
        if is_ready(pod):
            yield Assign(pod.uid, Assignment(job_uid=job.uid, incarnation=job.status.incarnation, stop=reason))
