"""What is said to people: conditions, the one-word state, events. The same reason string everywhere."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.messages import AgentState
from disttrain_operator.core import admission, group, progress, restored, standby, timing
from disttrain_operator.core.actions import Event
from disttrain_operator.core.conditions import Condition, ConditionType, find, is_true, remove_condition, set_condition
from disttrain_operator.core.model import JobSnapshot, Pod, Status

WARNINGS = frozenset(
    {
        (ConditionType.ADMITTED, "False"),
        (ConditionType.RESTARTING, "True"),
        (ConditionType.FAST_RESTART, "False"),
        (ConditionType.CHECKPOINTED, "False"),
        (ConditionType.REMOTE_COPIED, "False"),
        (ConditionType.RESTORE_VERIFIED, "False"),
        (ConditionType.STRAGGLER, "True"),
        (ConditionType.LEARNING, "False"),
        (ConditionType.FAILED, "True"),
    }
)
"""Transitions that somebody should look at."""

QUIET = frozenset(
    {
        "Starting",
        "WaitingForWorkers",
        "NotStarted",
        "WorkersReady",
        "Recovered",
        "Finished",
        "Restarting",
        "GracefulRestart",
        "WaitingForStandby",
        "StandbyReady",
    }
)
"""Reasons that only say that things take their course: no event."""

_UNBOUND = ("unbound immediate PersistentVolumeClaims", "binding volumes: ")
"""The scheduler's words for a claim that was made a moment ago, and for one for which it has waited in vain."""
AGENT_CALLS = 30.0
"""Seconds after which it is worth a word that a container runs and its agent was never heard."""
POD_STARTS = timedelta(minutes=5)
"""Large images take as long. The next pass comes within minutes by itself."""
EVENTLESS = QUIET | {"WaitingForVolume"}
"""Shown in state and condition while it lasts, but nothing to alert anybody about."""
_PAUSE = frozenset({"Suspended", "Suspending"})
"""Said once, by the condition of that name."""


def with_condition(
    world: JobSnapshot, status: Status, kind: ConditionType, holds: bool, reason: str, message: str, now: datetime
) -> Status:
    """Set one condition of the job."""
    found = set_condition(status.conditions, kind, holds, reason, message, generation=world.job.generation, now=now)
    return replace(status, conditions=found)


def observed(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """The conditions that are seen rather than decided."""
    status = _workers_ready(world, status, now)
    status = _standby_ready(world, status, now)
    status = _running(world, status, now)
    status = _update_fast_restart(world, status, now)
    status = _checkpointed(world, status, now)
    status = _remote_copied(world, status, now)
    status = _restore_verified(world, status, now)
    status = _straggler(world, status, now)
    return _learning(world, status, now)


def _workers_ready(world: JobSnapshot, status: Status, now: datetime) -> Status:
    counts, seats = status.workers, frozenset(group.member_indices(world.job))
    connected, differ = counts.ready + counts.succeeded, group.unequal(world)
    if connected >= len(seats) and differ is None and group.absent(world.job):
        return with_condition(
            world, status, ConditionType.WORKERS_READY, False, "Shrunk", _shrunk(world, status, now), now
        )
    if connected >= len(seats) and differ is None:
        message = f"all {len(seats)} workers are connected"
        return with_condition(world, status, ConditionType.WORKERS_READY, True, "WorkersReady", message, now)
    reason, message = (
        _no_volume(world, status, seats, now)
        or _pod_obstacle(world, seats)
        or _unheard(world, seats)
        or (("UnequalWorkers", differ) if differ is not None else None)
        or _refused(world)
        or _not_started(world, seats, now)
        or ("WaitingForWorkers", f"{connected} of {len(seats)} workers are connected")
    )
    return with_condition(world, status, ConditionType.WORKERS_READY, False, reason, message, now)


def _no_volume(world: JobSnapshot, status: Status, seats: frozenset[int], now: datetime) -> tuple[str, str] | None:
    """A StorageClass that binds late makes the volume when the scheduler has found a node; until it is there (for ten minutes, where the class
    cannot make such a volume) nobody says a word about the pod. One that finds no node has words of its own, and its claim waits for it."""
    if world.claim_refused is not None:
        return "ClaimRefused", world.claim_refused
    claim, before = world.claim, find(status.conditions, ConditionType.WORKERS_READY)
    if claim is None or claim.phase == "Bound" or before is None or before.status == "True":
        return None
    silent = any(p.index in seats and p.node is None and p.waiting is None and not p.foreign for p in world.pods)
    if not silent or timing.due(before.since, timing.VOLUME_MADE, now) > now:
        return None
    return "WaitingForVolume", f"claim {claim.name} has no volume yet: kubectl describe pvc {claim.name} says why"


def _unheard(world: JobSnapshot, seats: frozenset[int]) -> tuple[str, str] | None:
    """An agent dials within a second of its start. Only its own log says what is in its way."""
    name = next((name for name, seconds in _silent(world, seats) if seconds >= AGENT_CALLS), None)
    if name is None:
        return None
    why = "a NetworkPolicy, DNS or the operator's certificate may be in its way"
    return (
        "AgentUnheard",
        f"pod {name} runs, and its agent does not reach the operator: {why}; kubectl logs {name} says more",
    )


def _not_started(world: JobSnapshot, seats: frozenset[int], now: datetime) -> tuple[str, str] | None:
    """The kubelet says ContainerCreating for ever where a Secret is missing or a volume cannot be mounted; why, only the pod's events tell."""
    there = (p for p in world.pods if p.index in seats and not p.foreign and not p.deleting and p.exit is None)
    waiting = (p for p in there if p.agent is None and p.running_seconds is None)
    pod = next((p for p in waiting if p.placed is not None and now - p.placed >= POD_STARTS), None)
    if pod is None:
        return None
    why = "its image is still pulled, or a volume, Secret or ConfigMap is missing"
    return (
        "PodNotStarted",
        f"pod {pod.name} has a node and does not start: {why}; kubectl describe pod {pod.name} says which",
    )


def unheard_at(world: JobSnapshot, now: datetime) -> datetime | None:
    """When the next such pod is worth a word. No event will tell."""
    left = (AGENT_CALLS - seconds for _, seconds in _silent(world, frozenset(group.member_indices(world.job))))
    return min((now + timedelta(seconds=seconds) for seconds in left if seconds > 0), default=None)


def _silent(world: JobSnapshot, seats: frozenset[int]) -> Iterator[tuple[str, float]]:
    """Name of each pod that runs and whose agent was never heard, and for how many seconds."""
    for pod in (p for p in world.pods if p.index in seats and not p.foreign and p.agent is None and p.exit is None):
        if pod.running_seconds is not None:
            yield pod.name, pod.running_seconds


def _refused(world: JobSnapshot) -> tuple[str, str] | None:
    """The API server's refusal of a pod, as a reason and a message."""
    return ("PodRefused", world.refused) if world.refused is not None else None


def _shrunk(world: JobSnapshot, status: Status, now: datetime) -> str:
    """Why the group is small, as far as it is known."""
    why = standby.trouble(status, now) or _pod_obstacle(world, _free(world)) or _refused(world)
    goes_on = f"the group goes on with {len(group.member_indices(world.job))} of {world.job.spec.workers} workers"
    return f"{goes_on} until more are ready (spec.elastic){f'; {why[1]}' if why is not None else ''}"


def _free(world: JobSnapshot) -> frozenset[int]:
    return frozenset(group.desired_indices(world)) - frozenset(group.member_indices(world.job))


def _standby_ready(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """Nothing depends on it but how long the next recovery takes."""
    asked, ready = world.job.spec.standby, status.workers.standby
    if ready is None:
        return replace(status, conditions=remove_condition(status.conditions, ConditionType.STANDBY_READY))
    if ready >= asked:
        message = f"{ready} of {asked} standbys are connected"
        return with_condition(world, status, ConditionType.STANDBY_READY, True, "StandbyReady", message, now)
    reason, message = (
        standby.trouble(status, now)
        or _pod_obstacle(world, _free(world))
        or _refused(world)
        or ("WaitingForStandby", f"{ready} of {asked} standbys are connected")
    )
    return with_condition(world, status, ConditionType.STANDBY_READY, False, reason, message, now)


def _pod_obstacle(world: JobSnapshot, indices: frozenset[int]) -> tuple[str, str] | None:
    """What keeps one of these pods from starting."""
    for pod in sorted((p for p in world.pods if p.index in indices), key=lambda p: p.index):
        if pod.foreign and pod.deleting:
            return "WaitingForWorkers", f"pod {pod.name} of an earlier job of this name is still ending"
        if pod.foreign:
            return "NameConflict", f"pod {pod.name} exists and is not this job's: rename one of them or delete it"
        if pod.waiting is not None and any(words in pod.waiting[1] for words in _UNBOUND):
            return "WaitingForVolume", f"pod {pod.name}: {pod.waiting[1]}"
        if pod.waiting is not None:
            return pod.waiting[0], f"pod {pod.name}: {pod.waiting[1] or pod.waiting[0]}"
    return None


def _running(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """True once every member of the incarnation has started; it stays so until the incarnation is left."""
    n, members = status.incarnation, group.member_pods(world).values()
    started = [p for p in members if group.is_active(p, n) or group.is_finished(p, n) or _failed_in(p, n)]
    before = find(status.conditions, ConditionType.RUNNING)
    if before is not None and before.status == "True":
        return replace(status, first_run=status.first_run or before.since)  # an older operator did not write it down
    if len(started) < len(group.member_indices(world.job)):
        if before is None:
            return with_condition(
                world, status, ConditionType.RUNNING, False, "NotStarted", "the first incarnation has not started", now
            )
        return status
    message = f"incarnation {n} runs on {len(started)} workers"
    status = with_condition(world, status, ConditionType.RUNNING, True, "Running", message, now)
    status = replace(status, first_run=status.first_run or now)
    if is_true(status.conditions, ConditionType.RESTARTING):
        status = with_condition(world, status, ConditionType.RESTARTING, False, "Recovered", message, now)
    return status


def _failed_in(pod: Pod, n: int) -> bool:
    report = pod.report
    return report is not None and report.incarnation == n and report.state is AgentState.FAILED


def _update_fast_restart(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """Report pods, standbys included, whose fork server is unavailable."""
    pods = [p for p in world.pods if not p.foreign and not p.deleting and p.exit is None and p.lost is None]
    errors = sorted((p.index, p.name, e) for p in pods if p.report is not None and (e := p.report.fork_server_error))
    if errors:
        _, name, error = errors[0]
        others = f" and {len(errors) - 1} more" if len(errors) > 1 else ""
        message = f"ranks in pod {name}{others} restart slowly until the agent has a working fork server again: {error}"
        return with_condition(world, status, ConditionType.FAST_RESTART, False, "ForkServerUnavailable", message, now)
    # An agent that has not reconnected yet, for example after an operator restart, may still have the problem.
    unknown = not pods or any(p.ip is not None and not group.is_ready(p) for p in pods)
    if unknown or find(status.conditions, ConditionType.FAST_RESTART) is None:
        return status
    message = "no pod reports a problem with its fork server"
    return with_condition(world, status, ConditionType.FAST_RESTART, True, "ForkServerRecovered", message, now)


def _checkpointed(world: JobSnapshot, status: Status, now: datetime) -> Status:
    problem = progress.checkpoint_problem(world)
    if world.job.spec.claim is None or problem is None:
        return committed(world, status, now)
    message = f"step {problem.step} could not be saved, training goes on: {problem.message}"
    return with_condition(world, status, ConditionType.CHECKPOINTED, False, problem.reason, message, now)


def committed(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """That nobody complains is no success: ranks of a new incarnation may not have tried. Only a newer commit ends a problem."""
    said = find(status.conditions, ConditionType.CHECKPOINTED)
    fails = said is not None and said.status == "False"
    if world.job.spec.claim is None or status.checkpoint is None or progress.checkpoint_problem(world) is not None:
        return status
    if fails and not progress.has_saved(world, status):
        return status
    message = "the newest checkpoint is in status.checkpoint.lastCommitted"
    if warning := admission.too_small(world, status.checkpoint):
        return with_condition(world, status, ConditionType.CHECKPOINTED, True, "ClaimTooSmall", warning, now)
    return with_condition(world, status, ConditionType.CHECKPOINTED, True, "Committed", message, now)


def _remote_copied(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """The newest word of the agents; a job without a second tier has no such condition."""
    said = progress.remote_copy(world)
    if said is None:
        return status
    if said.reason:
        message = f"step {said.step} is not copied to {said.url}, training goes on: {said.message}"
        return with_condition(world, status, ConditionType.REMOTE_COPIED, False, said.reason, message, now)
    message = f"step {said.step} is at {said.url} as {said.digest[:19]}…, read back and verified"
    return with_condition(world, status, ConditionType.REMOTE_COPIED, True, "Copied", message, now)


def _restore_verified(world: JobSnapshot, status: Status, now: datetime) -> Status:
    start = progress.restored(world)
    said = restored.verdict(status.incarnation, start, world.job.status.checkpoint) if start is not None else None
    return with_condition(world, status, ConditionType.RESTORE_VERIFIED, *said, now) if said is not None else status


def _straggler(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """Rank 0 names it, and has made sure of it; a condition appears only when there was one."""
    said = progress.latest(world)
    if said is None:
        return status
    if (slow := said.straggler) is not None:
        pod = group.pod_of_rank(world, slow.rank)
        where = f" on {pod.name} (node {pod.node or '?'})" if pod is not None else ""
        message = f"rank {slow.rank}{where} takes {slow.factor:g} times as long as the median rank for its own part of a step: all wait for it"
        return with_condition(world, status, ConditionType.STRAGGLER, True, "SlowRank", message, now)
    if find(status.conditions, ConditionType.STRAGGLER) is None:
        return status
    return with_condition(
        world, status, ConditionType.STRAGGLER, False, "NoStraggler", "all ranks are about equally fast", now
    )


def _learning(world: JobSnapshot, status: Status, now: datetime) -> Status:
    """Steps advance, and training changes nothing: only a person knows whether that is meant. A condition appears only when it was so."""
    said = progress.latest(world)
    if said is None:
        return status
    if said.unchanged_since is not None:
        message = (
            f"not one bit of the parameters has changed since step {said.unchanged_since}, though steps advance: the learning rate or all "
            "gradients are 0, updates are too small for the parameters' precision, or every step overflows"
        )
        return with_condition(world, status, ConditionType.LEARNING, False, "WeightsStandStill", message, now)
    if find(status.conditions, ConditionType.LEARNING) is None or not said.parameters_changed:
        return status
    return with_condition(
        world, status, ConditionType.LEARNING, True, "WeightsChange", "training changes the parameters", now
    )


def state(status: Status) -> str:
    """One word for the printer column, from the conditions."""
    held = {c.type: c for c in status.conditions if c.status == "True"}
    if ConditionType.FAILED in held:
        return "Failed"
    if ConditionType.SUCCEEDED in held:
        return "Succeeded"
    suspended = find(status.conditions, ConditionType.SUSPENDED)
    if suspended is not None and suspended.reason in ("Suspended", "Suspending"):
        return suspended.reason
    admitted = find(status.conditions, ConditionType.ADMITTED)
    if admitted is not None and admitted.status == "False":
        return admitted.reason
    if ConditionType.RUNNING in held:
        return "Running"
    if group.is_resized(status):
        return "Resizing"
    ready = find(status.conditions, ConditionType.WORKERS_READY)
    if ready is not None and ready.status == "False" and ready.reason not in QUIET:
        return ready.reason
    return "Restarting" if ConditionType.RESTARTING in held else "Starting"


def events(old: Status, new: Status) -> tuple[Event, ...]:
    """One event for each condition whose status or reason changed, in the order of the conditions."""
    before = {c.type: c for c in old.conditions}
    return tuple(_event(c) for c in new.conditions if _is_news(before.get(c.type), c))


def _is_news(old: Condition | None, new: Condition) -> bool:
    if new.reason in EVENTLESS or (new.reason in _PAUSE and new.type is not ConditionType.SUSPENDED):
        return False
    if old is None:
        return True
    return (old.status, old.reason) != (new.status, new.reason) or (
        new.type is ConditionType.RESTARTING and old.message != new.message
    )


def _event(condition: Condition) -> Event:
    warning = (condition.type, condition.status) in WARNINGS or (
        condition.type in (ConditionType.WORKERS_READY, ConditionType.STANDBY_READY) and condition.status == "False"
    )
    return Event(condition.reason, condition.message, warning)
