"""One failure: charge it, write down the next incarnation, or end the job."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_operator.core import budget, failure, finish, goodput, graceful_stop, group, progress, timing
from disttrain_operator.core import drill as fire_drill
from disttrain_operator.core import membership as seating
from disttrain_operator.core import node_health as marks
from disttrain_operator.core import status as narrate
from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.failure import Found
from disttrain_operator.core.model import Job, JobSnapshot, NodeFailure, Recovery, RuleAction, Status

MAX_CAUSE = 1000
MAX_TRACEBACK = 4000
"""Kept in status after the pods are gone; enough for the frames that matter."""
_ROUNDED = timedelta(milliseconds=10)
"""Times in the status have milliseconds."""
MAX_AGO = timedelta(seconds=60)
"""An agent's age counter is not trusted beyond that, unless the group has gone on for longer."""


def restart(world: JobSnapshot, cause: Found, doomed: tuple[str, ...], now: datetime) -> Plan:
    """The plan after a failure. `doomed`: pods that cannot be used again."""
    plan = _restart(world, cause, doomed, now)
    return replace(plan, events=(*plan.events, *_newly_avoided(world, plan.status, now)))


def _restart(world: JobSnapshot, cause: Found, doomed: tuple[str, ...], now: datetime) -> Plan:
    spec, status = world.job.spec, fire_drill.apply_failure(world, progress.fold(world, now), cause)
    verdict, before = failure.verdict(spec, cause), status.last_recovery
    charged = verdict is RuleAction.RESTART_GROUP
    event = _recorded(world.job, status, cause, now)
    progressed = budget.progressed(spec, status, now)
    account = budget.charge(spec, status, charged=charged, progressed=progressed, now=now)
    status = replace(
        status, last_recovery=event, drills=fire_drill.results(status, event, None), charges=account.charges, charged_step=account.verified_step,
        without_progress=account.without_progress, attempts=status.attempts + charged,
        goodput=goodput.detected(status.goodput, now - event.failed_at, now),
        node_failures=_against_node(status, event, cause, verdict, now),
    )  # fmt: skip
    who = f"rank {cause.rank} on {cause.pod}" if cause.rank is not None else cause.pod
    who = f"fire drill {event.drill}: {who}" if event.drill is not None else who
    if verdict is RuleAction.FAIL:
        return finish.fail(world, status, now, cause.failure_class, f"{who}: {cause.message}")
    if charged and len(account.charges) > spec.max_failures:
        limit = f"failure {len(account.charges)}, allowed are {spec.max_failures} (spec.recovery.budget.failures)"
        return finish.fail(world, status, now, "BudgetExhausted", f"{limit}; last: {who}: {cause.message}")
    worn = () if progressed or not charged else _worn(world, before, cause)
    if worn and before is not None:  # another pod there would prove no more
        status = replace(status, node_failures=_both_against_node(status, before, event, now))
    if charged and not worn and (sentence := budget.stuck(account, before, event)):
        return finish.fail(world, status, now, "NoProgress", f"{who} {sentence}")
    delay = timing.restart_delay(account.without_progress, charged=charged, progressed=progressed)
    if status.restart_after is not None and timing.is_held(status, now):  # a pod that goes meanwhile shortens it not
        delay = max(delay, status.restart_after - now)
    what = f"{who}: {cause.message}{f'; again without progress, so pod {cause.pod} is replaced' if worn else ''}"
    return _next_incarnation(world, status, what, (*doomed, *worn), delay, now)


def _worn(world: JobSnapshot, before: Recovery | None, cause: Found) -> tuple[str, ...]:
    """The UID of a pod that has failed twice in a row, and not another of its name: a GPU that is gone looks like a bug, and nothing is proven
    until the program has failed in another pod. It stays when it alone has the state of training, and when the fault is outside."""
    known = world.job.status
    alone = len(group.member_indices(world.job)) == 1 and known.progress is not None and known.checkpoint is None
    if before is None or before.pod != cause.pod or before.drill is not None or alone:
        return ()
    if cause.is_victim or cause.failure_class is FailureClass.OUTAGE:
        return ()
    return tuple(p.uid for p in world.pods if p.uid == cause.pod_uid and p.incarnation <= before.incarnation)


def _both_against_node(status: Status, before: Recovery, event: Recovery, now: datetime) -> tuple[NodeFailure, ...]:
    """One suspicion does not keep the next pod away from a node, two do. Those of a program's errors steer its own pods alone."""
    found = status.node_failures
    for failed in (before, event):
        at = _known_at(failed)
        if failed.node is not None and not any(abs(f.at - at) < _ROUNDED for f in found):
            found = marks.recorded(found, NodeFailure(failed.node, failed.failure_class, at), now)
    return found


def _against_node(
    status: Status, event: Recovery, cause: Found, verdict: RuleAction, now: datetime
) -> tuple[NodeFailure, ...]:
    """What the job holds against nodes from now on. A suspicion that the job's own rules tell to ignore is none."""
    suspicious = cause.is_suspicious and verdict is not RuleAction.IGNORE
    if cause.node is None or event.drill is not None or not (cause.node_at_fault or suspicious):
        return status.node_failures
    return marks.recorded(status.node_failures, NodeFailure(cause.node, cause.failure_class, _known_at(event)), now)


def _known_at(failed: Recovery) -> datetime:
    """A mark fades from then: a hang that lasted an hour is no old one."""
    return failed.failed_at + timedelta(seconds=failed.detect_seconds or 0.0)


def _newly_avoided(world: JobSnapshot, status: Status, now: datetime) -> Iterator[Event]:
    """Said when a mark begins to steer, not at every failure that renews it."""
    before = {m.node for m in marks.steering(world, world.job.status.node_failures, now)}
    for mark in marks.steering(world, status.node_failures, now):
        if mark.node not in before:
            often = "a failure" if mark.failures == 1 else f"{mark.failures} failures"
            minutes = max(1, round(mark.avoided_for.total_seconds() / 60))
            message = (
                f"{often} of late on node {mark.node}: for the next {minutes} min new worker pods prefer other nodes"
            )
            yield Event("NodeAvoided", message, warning=True)


def _recorded(job: Job, status: Status, cause: Found, now: datetime) -> Recovery:
    seen = status.progress.step if status.progress is not None else None
    began = status.goodput.since  # no failure is older than what it has ended
    most = max(now - began, MAX_AGO) if began is not None else MAX_AGO
    ago = timedelta(seconds=min(cause.lasted, most.total_seconds()))
    return Recovery(
        incarnation=status.incarnation,
        cause=cause.message[:MAX_CAUSE],
        failure_class=cause.failure_class,
        failed_at=now - ago,
        detect_seconds=round(ago.total_seconds(), 3),
        rank=cause.rank,
        pod=cause.pod,
        node=cause.node,
        exit_code=cause.exit_code,
        step=cause.step if cause.step is not None else seen,
        traceback=cause.traceback[-MAX_TRACEBACK:] if cause.traceback else None,
        drill=fire_drill.fault_of(job, status, cause),
    )


def _next_incarnation(
    world: JobSnapshot, status: Status, what: str, doomed: tuple[str, ...], delay: timedelta, now: datetime
) -> Plan:
    n, kind = status.incarnation + 1, status.last_recovery.failure_class if status.last_recovery else "Unknown"
    after = f" in {int(delay.total_seconds())} s" if delay else ""
    seats = seating.after_loss(world, doomed)
    message = f"{what}{seating.moves(world, seats)}; incarnation {n} starts{after}"
    reason = "GracefulRestart" if graceful_stop.is_restart_graceful(world) else "Restarting"
    status = narrate.with_condition(world, status, ConditionType.RUNNING, False, reason, message, now)
    status = narrate.with_condition(world, status, ConditionType.RESTARTING, True, kind, message, now)
    status = replace(
        status,
        incarnation=n,
        seats=seats,
        recoveries=status.recoveries + 1,
        replacing=seating.replacing(world, seats, doomed),
        restart_after=now + delay if delay else None,
    )
    return Plan(status=status, wake_at=now, reason=message)
