"""Changes the members of a group in which nothing has failed.

`plan` asks `propose_resize` on every reconcile. A group grows when workers return, follows `spec.workers`, and starts
without a pod that does not become ready. A resize starts a new incarnation, but it is not a recovery and does not
charge the failure budget. Shrinking after a failure is part of `restart`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import chain, islice
from math import inf

from disttrain_contract.agent_protocol import AgentState
from disttrain_operator.core import conditions, timing
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.diagnosis import source
from disttrain_operator.core.model import ObservedJob, Pod, Status
from disttrain_operator.core.recovery import membership
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import group, program, progress, relocation
from disttrain_operator.core.workers.members import has_incomplete_state, list_current_reports, member_indices

GROW_AFTER = timedelta(seconds=10)
"""How long a group runs before it may grow, which limits the cost of a flapping pod.

A resize takes as long as a few steps, and a pod that has just returned is the most likely to fail again.
"""
GROW_PARTLY_AFTER = timedelta(seconds=60)
"""How long a group waits for all missing workers before it grows by the ones that are ready."""
START_PARTLY_AFTER = timedelta(seconds=10)
"""How long a starting group waits for all members before it starts without some. Pods start seconds apart."""


@dataclass(frozen=True, slots=True)
class Resize:
    """The proposed members, and the earliest time to change to them."""

    members: tuple[int, ...]
    at: datetime


def propose_resize(observed: ObservedJob, status: Status, now: datetime) -> Resize | None:
    """Return the next change of members, or None if none is needed or possible."""
    job = observed.job
    members = member_indices(observed.job)
    if status.finished:
        return None  # The job is about to succeed.
    if relocation.get_blocking_request(status) is not None:
        return None  # The pods outside the group are the successors of members.
    running = conditions.is_true(status.conditions, ConditionType.RUNNING)
    if _awaits_workers(observed):
        return Resize(tuple(islice(chain(members, group.free_indices(observed)), job.spec.workers)), now)
    if len(members) > job.spec.workers:
        return _propose_shrink(observed, status, running, now)
    if running:
        return _propose_growth(observed, status, now)
    if blocked := group.blocked_indices(observed).intersection(members):
        free = group.free_indices(observed)
        return Resize(tuple(next(free) if index in blocked else index for index in members), now)
    return None if timing.is_backing_off(status, now) else _propose_partial_start(observed, status, now)


def start_resize(observed: ObservedJob, status: Status, members: tuple[int, ...], now: datetime) -> Plan:
    """Record the next incarnation with the given members."""
    incarnation = status.incarnation + 1
    message = membership.describe_change(observed, members).removeprefix("; ") or "the group forms again"
    reason = "WorkerReplaced" if len(members) == len(member_indices(observed.job)) else "Resized"
    status = set_job_condition(observed, status, ConditionType.RUNNING, False, reason, message, now)
    step = status.progress.step if status.progress is not None else None
    status = replace(
        status,
        incarnation=incarnation,
        members=members,
        snapshot_use=source.choose_snapshot_use(observed, status, members),
        replacing=membership.extend_replacing(observed, members),
        resized_at_step=max((s for s in (step, status.resized_at_step) if s is not None), default=None),
        lost_steps=None,
    )
    return Plan(status=status, requeue_at=now, reason=message)


def _awaits_workers(observed: ObservedJob) -> bool:
    """Return whether the ranks wait for a new group, because they have found no state in one that had shrunk."""
    attached = (report.instrumentation for report in list_current_reports(observed))
    return any(each is not None and each.awaits_workers for each in attached)


def _propose_shrink(observed: ObservedJob, status: Status, running: bool, now: datetime) -> Resize | None:
    """Follow a reduced `spec.workers`. Ready members are preferred, because they have the training state."""
    spec = observed.job.spec
    members = member_indices(observed.job)
    can_save = progress.find_checkpoint_problem(observed) is None
    if running and spec.resize_needs_checkpoint and can_save and not _has_just_committed(observed, status):
        return None
    if running and group.has_only_memory(observed.job) and progress.find_progress(observed) is None:
        return None  # The pods that stay may not have fetched the snapshot yet.
    if running and spec.syncs_periodically and not _has_just_synced(observed, status):
        return None
    ready = {pod.index for pod in group.member_pods(observed).values() if group.is_ready(pod)}
    preferred = membership.trim_to_usable_size(observed, tuple(index for index in members if index in ready))
    return Resize((*preferred, *(index for index in members if index not in preferred))[: spec.workers], now)


def _propose_growth(observed: ObservedJob, status: Status, now: datetime) -> Resize | None:
    """Grow to the desired size or, after `GROW_PARTLY_AFTER`, by the pods that are ready."""
    spec = observed.job.spec
    members = member_indices(observed.job)
    pods = group.member_pods(observed).values()
    vacancies = group.count_vacancies(observed.job)
    if not vacancies or len(pods) < len(members) or not all(group.is_ready(pod) for pod in pods):
        return None
    if has_incomplete_state(observed):
        return None  # The larger group would have to go back, or the job would fail.
    if program.reports_steps(spec, status) and progress.find_progress(observed) is None:
        return None  # The ranks are building the model or loading state, and would have to start over.
    if spec.resize_needs_checkpoint and not _has_just_committed(observed, status):
        return None
    if spec.syncs_periodically and not _has_just_synced(observed, status):
        return None
    joining = membership.list_compatible_standbys(observed, pods)[:vacancies]
    grown = membership.trim_to_usable_size(observed, (*members, *joining))
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    if len(grown) <= len(members) or running is None:
        return None
    ages = [pod.agent.known_seconds for pod in observed.pods if pod.index in joining and pod.agent is not None] or [inf]
    delay = membership.WARM_UP_SECONDS - min(ages)
    if any(pod.index in grown[len(members) :] and pod.report and pod.report.is_importing for pod in observed.pods):
        delay = max(delay, GROW_PARTLY_AFTER.total_seconds() - min(ages))  # The members would only wait for it.
    if len(grown) < spec.workers:  # More pods may follow, and they should join in the same resize.
        delay = max(delay, GROW_PARTLY_AFTER.total_seconds() - max(ages))
    min_run_time = GROW_AFTER if len(grown) == spec.workers else GROW_PARTLY_AFTER
    at = max(timing.wait_end(running.since, min_run_time, now), now + timedelta(seconds=max(0.0, delay)))
    return Resize(grown, at)


def _propose_partial_start(observed: ObservedJob, status: Status, now: datetime) -> Resize | None:
    """Start without the members that are not ready: smaller if the job is elastic, and otherwise with standbys."""
    job = observed.job
    pods = group.member_pods(observed).values()
    if any(_may_be_saving(pod) for pod in observed.pods):
        return None
    ready = [pod for pod in pods if group.is_ready(pod)]
    unready = [pod for pod in pods if not group.is_ready(pod)]
    available = (*(pod.index for pod in ready), *membership.list_compatible_standbys(observed, ready))
    if job.spec.min_workers is None:
        members = membership.choose_members(observed, tuple(pod.uid for pod in unready))
        members = members if set(members) <= set(available) else ()
    else:
        members = membership.trim_to_usable_size(observed, available[: job.spec.workers])
    workers_ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    if len(ready) == len(member_indices(job)) or len(members) < (job.spec.min_workers or 1):
        return None
    if workers_ready is None or any(membership.may_reconnect(pod) for pod in unready):
        return None
    at = timing.wait_end(workers_ready.since, START_PARTLY_AFTER, now)
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    if not progress.has_run(status) or (running is not None and running.reason == "Starting"):
        # All pods of a new or resumed job pull the image and become ready at about the same time, so count from the
        # latest arrival. The limit covers pods that arrive one by one.
        ages = [pod.agent.known_seconds for pod in observed.pods if pod.index in members and pod.agent is not None]
        delay = min(START_PARTLY_AFTER.total_seconds() - min(ages), GROW_PARTLY_AFTER.total_seconds() - max(ages))
        at = max(at, now + timedelta(seconds=max(0.0, delay)))
    return Resize(members, at)


def _has_just_synced(observed: ObservedJob, status: Status) -> bool:
    """Return whether the step is newer than the stored status. Such ranks report a step only at sync points."""
    new = status.progress
    old = observed.job.status.progress
    return new is not None and (old is None or new.step != old.step)


def _has_just_committed(observed: ObservedJob, status: Status) -> bool:
    """Return whether the checkpoint is newer than the stored status, so that a resize repeats the fewest steps."""
    new = status.checkpoint
    old = observed.job.status.checkpoint
    return new is not None and (old is None or (new.incarnation, new.step) != (old.incarnation, old.step))


def _may_be_saving(pod: Pod) -> bool:
    """Return whether a terminating pod still runs ranks, for example after a suspend that was quickly undone.

    A new incarnation would fence its last checkpoint. The grace period bounds the wait.
    """
    is_terminating = pod.deleting and pod.exit is None and pod.agent is not None and pod.agent.connected
    return is_terminating and pod.report is not None and pod.report.state is AgentState.RUNNING
