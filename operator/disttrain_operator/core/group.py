"""The group of the present incarnation: who is in it, who is missing, who stands by, what the agents are told."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import count, islice
from math import gcd

from disttrain_contract import topology
from disttrain_contract.messages import AgentState, Assignment, Membership
from disttrain_operator.core import node_health as marks
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Assign, CreatePod, DeletePod
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.model import Job, JobSnapshot, Pod, Status


def default_members(job: Job) -> tuple[int, ...]:
    """The seats of a group whose pods are all new: pod i in place i."""
    return tuple(range(job.spec.workers))


def member_indices(job: Job) -> tuple[int, ...]:
    """Group position → worker index of the pod that holds it."""
    return job.status.seats or default_members(job)


def desired_indices(world: JobSnapshot) -> tuple[int, ...]:
    """The worker indices that should have a pod: those that have a seat, then the lowest that are free."""
    job, taken = world.job, member_indices(world.job)
    more = job.spec.workers + job.spec.standby - len(taken)
    return (*taken, *islice(free(world), max(0, more)))


def kept(world: JobSnapshot) -> frozenset[int]:
    """Indices whose pod is long gone but for somebody's finalizer. Their names are not free, and may never be: Kueue lifts its own when the
    successor is there."""
    return frozenset(p.index for p in world.pods if is_kept(p))


def is_kept(pod: Pod) -> bool:
    """Nothing is left of it but its name."""
    over = pod.lost is not None or (pod.exit is not None and not pod.lingers)
    return over and pod.deleting and pod.finalized and not pod.foreign


def free(world: JobSnapshot) -> Iterator[int]:
    """Indices that a new pod may have beside those of the seats, the lowest first."""
    held = kept(world).union(member_indices(world.job))
    return (i for i in count() if i not in held)


def workers_per_replica(job: Job, processes: int) -> int:
    """Workers that hold one replica of the model."""
    ranks = job.spec.ranks_per_replica
    return job.spec.workers_per_replica or ranks // gcd(ranks, processes)


def whole(world: JobSnapshot, places: tuple[int, ...]) -> tuple[int, ...]:
    """As many of these seats as make whole replicas of the model.

    Where some are left over, replicas that are whole stay, and of the rest whoever has a part that is needed: a part that no member has
    would have to come from a checkpoint.
    """
    reported = (p.report.processes for p in world.pods if p.report is not None and not p.foreign)
    size = workers_per_replica(
        world.job, world.job.spec.processes or max(reported, default=1)
    )  # who was never heard counts as one
    if not len(places) % size:
        return places
    old, empty = member_indices(world.job), _emptied(world)
    replicas = [old[at : at + size] for at in range(0, len(old), size)]
    intact = {i for replica in replicas if set(replica) <= set(places) - empty for i in replica}
    waiting = sorted(places, key=lambda i: (i in empty, i not in intact))
    parts = {index: at % size for at, index in enumerate(old)}
    chosen: list[int | None] = []
    for at in range(len(places) - len(places) % size):
        fits = next((i for i in waiting if parts.get(i) == at % size), None)
        chosen.append(fits)
        waiting = [i for i in waiting if i != fits]
    return tuple(waiting.pop(0) if i is None else i for i in chosen)


def _emptied(world: JobSnapshot) -> set[int]:
    """Whose rank has died, and has not been given its part again: the group has not gone on since."""
    last = world.job.status.last_recovery
    return {p.index for p in world.pods if last is not None and last.restored_step is None and p.name == last.pod}


def absent(job: Job) -> int:
    """How many workers the group is short of."""
    return max(0, job.spec.workers - len(member_indices(job)))


def seated(world: JobSnapshot) -> tuple[Pod, ...]:
    """The pods that hold a seat, in whatever state they are."""
    held = frozenset(member_indices(world.job))
    return tuple(p for p in world.pods if not p.foreign and p.index in held)


def member_pods(world: JobSnapshot) -> dict[int, Pod]:
    """Group position → its pod, without the pods that are on their way out."""
    doomed, place = frozenset(world.job.status.replacing), {i: at for at, i in enumerate(member_indices(world.job))}
    found = (p for p in seated(world) if p.uid not in doomed and not is_outdated(p, world.job))
    return {place[p.index]: p for p in sorted(found, key=lambda p: place[p.index])}


def unseated(world: JobSnapshot) -> list[Pod]:
    """Pods that are wanted but hold no seat, in whatever state they are, by index. Those on their way out are not among them."""
    doomed, free = (
        frozenset(world.job.status.replacing),
        frozenset(desired_indices(world)) - frozenset(member_indices(world.job)),
    )
    found = (p for p in world.pods if not p.foreign and p.index in free and p.uid not in doomed)
    return sorted(found, key=lambda p: p.index)


def standbys(world: JobSnapshot) -> list[Pod]:
    """Those of them that can take a seat now."""
    return [p for p in unseated(world) if is_ready(p)]


def is_outdated(pod: Pod, job: Job) -> bool:
    """Ended in an earlier incarnation: it is deleted so that its name becomes free. Who failed before it was told of any (0) has to be
    charged first."""
    if pod.exit is None and pod.lost is None:
        return False
    report = pod.report
    if report is None or (report.incarnation == 0 and pod.dead):
        return is_failed_start_counted(pod, job.status)
    return report.incarnation < job.status.incarnation


def is_failed_start_counted(pod: Pod, status: Status) -> bool:
    """Return whether a pod failed at start in the same attempt and the same way as the last recorded failure.

    Pods that are created together fail together, a moment apart. Counting each of them would let a job with many
    workers spend its whole budget on one attempt, without any back-off.
    """
    last, report = status.last_recovery, pod.report
    if last is None or pod.incarnation > last.incarnation or is_true(status.conditions, ConditionType.RUNNING):
        return False
    if pod.exit is None or not pod.dead or pod.lost is not None or pod.deleting:
        return False
    never_joined = report is None or (report.incarnation == 0 and report.state is AgentState.FAILED)
    exit_code = pod.exit.exit_code if pod.exit.init is None else None  # that of an init container is not recorded
    return never_joined and exit_code == last.exit_code


def is_ready(pod: Pod) -> bool:
    """Its agent is connected and can be told to start."""
    return (
        pod.ip is not None and not pod.deleting and pod.exit is None and pod.agent is not None and pod.agent.connected
    )


def is_finished(pod: Pod, incarnation: int) -> bool:
    """All its ranks ended with 0 in this incarnation."""
    if pod.exit is not None:
        return pod.exit.exit_code == 0 and (pod.exit.report is None or pod.exit.report.incarnation == incarnation)
    report = pod.report
    return report is not None and report.incarnation == incarnation and report.state is AgentState.FINISHED


def is_active(pod: Pod, incarnation: int) -> bool:
    """Its ranks are training in this incarnation."""
    report = pod.report
    return (
        pod.exit is None
        and report is not None
        and report.incarnation == incarnation
        and report.state is AgentState.RUNNING
    )


def membership(world: JobSnapshot) -> Membership | None:
    """The group, once everybody is there. A pure function of job and pods, so it is the same whoever computes it."""
    job, group = world.job, member_pods(world)
    if len(group) < len(member_indices(job)):
        return None
    if not all(is_ready(p) or is_finished(p, job.status.incarnation) for p in group.values()):
        return None
    leader = group[0]
    if leader.ip is None:
        return None
    records_run = job.spec.reports_steps and job.spec.claim is not None
    # An agent can connect before the kubelet reports its image. Only the first start waits for that, never a recovery.
    if records_run and leader.image_digest is None and job.status.progress is None:
        return None
    return Membership(
        incarnation=job.status.incarnation,
        workers=len(group),
        processes_per_worker=processes_per_worker(group),
        master_addr=leader.ip,
        master_port=topology.master_port(job.status.incarnation),
        image_digest=(leader.image_digest or "") if records_run else "",
    )


def pod_of_rank(world: JobSnapshot, rank: int) -> Pod | None:
    """The member that runs it."""
    found = member_pods(world)
    return found.get(rank // processes_per_worker(found)) if 0 in found else None


def processes_per_worker(group: dict[int, Pod]) -> int:
    """As the agents count them (GPUs are counted in the pod). Unequal pods are reported by `unequal`."""
    report = group[0].report
    return report.processes if report is not None else 1


def unequal(world: JobSnapshot) -> str | None:
    """A sentence when the pods differ in ranks: such a group cannot form."""
    counts = {p.name: p.report.processes for p in member_pods(world).values() if p.report is not None and is_ready(p)}
    if len(set(counts.values())) <= 1:
        return None
    words = ", ".join(f"{name} has {n}" for name, n in sorted(counts.items()))
    return f"workers differ in their number of processes ({words}): set spec.processesPerWorker or use equal nodes"


def assignments(world: JobSnapshot, group: Membership | None) -> Iterator[Assign]:
    """What each connected agent should do now. An agent that does it already is left alone."""
    job, n, planned = world.job, world.job.status.incarnation, is_planned(world.job.status)
    for place, pod in member_pods(world).items():
        if is_ready(pod) and not is_active(pod, n):
            join = Assignment(job_uid=job.uid, incarnation=n, membership=group, group_rank=place, planned=planned)
            yield Assign(pod.uid, join)
    for pod in standbys(world):
        if not _waits(pod, n):
            yield Assign(pod.uid, Assignment(job_uid=job.uid, incarnation=n, planned=planned))


def is_planned(status: Status) -> bool:
    """Return whether the current incarnation follows an orderly stop and is not running yet."""
    running = find(status.conditions, ConditionType.RUNNING)
    orderly = ("Resized", "StatusPutBack", "GracefulRestart")
    return running is not None and running.status == "False" and running.reason in orderly


def is_resized(status: Status) -> bool:
    """The present incarnation began with another size and without a failure, and does not run yet."""
    running = find(status.conditions, ConditionType.RUNNING)
    return running is not None and (running.status, running.reason) == ("False", "Resized")


def _waits(pod: Pod, incarnation: int) -> bool:
    report = pod.report
    return report is not None and report.incarnation == incarnation and report.state is AgentState.IDLE


def stops(job: Job, pods: Iterable[Pod], reason: str) -> Iterator[Assign]:
    """Tell every connected agent to end."""
    for pod in pods:
        if is_ready(pod):
            yield Assign(pod.uid, Assignment(job_uid=job.uid, incarnation=job.status.incarnation, stop=reason))


def replacements(world: JobSnapshot, now: datetime) -> Iterator[CreatePod | DeletePod]:
    """Delete what is dead and charged, or no longer wanted; create what is missing. A name is free only when its old pod is gone.

    During a back-off no pod is created, because one that fails at start would be charged at once. Failed pods stay
    until then, so that their logs can be read.
    """
    job, indices = world.job, frozenset(desired_indices(world))
    backing_off = timing.is_held(job.status, now)
    for pod in world.pods:
        if pod.foreign or pod.deleting and not is_stuck(pod):
            continue
        if backing_off and pod.dead and pod.lost is None and not pod.lingers:
            continue
        if pod.uid in job.status.replacing or pod.index not in indices or is_outdated(pod, job):
            yield DeletePod(pod.name, pod.uid, force=is_stuck(pod) or pod.exit is not None)
    if backing_off:
        return
    held, absent_pods = frozenset(member_indices(job)), missing(world)
    avoid = marks.avoided(world, now) if absent_pods else ()
    for index in absent_pods:
        if index in held or not timing.standby_is_held(job.status, now):
            yield CreatePod(index, job.status.incarnation, avoid)


def missing(world: JobSnapshot) -> list[int]:
    """Worker indices that should have a pod and have none; the seats first."""
    taken = {p.index for p in world.pods} | set(world.job.status.finished)
    return [i for i in desired_indices(world) if i not in taken]


def is_stuck(pod: Pod) -> bool:
    """Nobody will confirm its end: its node is gone."""
    return pod.lost is not None or (pod.exit is None and pod.agent is not None and not pod.agent.connected)
