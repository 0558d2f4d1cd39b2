"""Which pods are members according to the status, and their reports in the current incarnation."""

from __future__ import annotations

from disttrain_contract.agent_protocol import Report
from disttrain_contract.messages import RemoteCopy, UnevenSteps
from disttrain_operator.core.model import Job, ObservedJob, Pod


def default_members(job: Job) -> tuple[int, ...]:
    """Return the members of a group of new pods, in which worker i has group rank i."""
    return tuple(range(job.spec.workers))


def member_indices(job: Job) -> tuple[int, ...]:
    """Return the worker index for each group rank."""
    return job.status.members or default_members(job)


def all_member_pods(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the job's pods that have a member's worker index, in any state."""
    members = frozenset(member_indices(observed.job))
    return tuple(pod for pod in observed.pods if not pod.foreign and pod.index in members)


def has_incomplete_state(observed: ObservedJob) -> bool:
    """Return whether a restart would send the job back, because its ranks know that their state is incomplete."""
    attached = (report.instrumentation for report in list_current_reports(observed))
    return not observed.job.spec.allows_incomplete and any(each is not None and each.is_incomplete for each in attached)


def list_current_reports(observed: ObservedJob) -> tuple[Report, ...]:
    """Return the members' reports for the current incarnation, ordered by group rank."""
    group_ranks = {index: group_rank for group_rank, index in enumerate(member_indices(observed.job))}
    reports = (pod.report for pod in sorted(all_member_pods(observed), key=lambda pod: group_ranks[pod.index]))
    return tuple(r for r in reports if r is not None and r.incarnation == observed.job.status.incarnation)


def find_uneven_steps(observed: ObservedJob) -> UnevenSteps | None:
    """Return a member's report that one rank has left its training loop while others go on."""
    attached = (report.instrumentation for report in list_current_reports(observed))
    return next((each.uneven_steps for each in attached if each is not None and each.uneven_steps), None)


def find_remote_copy(observed: ObservedJob) -> RemoteCopy | None:
    """Return the result of the current incarnation's latest upload. A problem of any member takes precedence."""
    copies = (r.remote_copy for r in list_current_reports(observed) if r.remote_copy is not None)
    return min(copies, key=lambda copy: not copy.reason, default=None)


def find_bucket_problem(observed: ObservedJob) -> RemoteCopy | None:
    """Return the problem that a member of a job without a volume has with the bucket, if any."""
    copy = find_remote_copy(observed) if observed.job.spec.is_remote_only else None
    return copy if copy is not None and copy.reason else None
