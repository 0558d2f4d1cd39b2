"""Another size for a group in which nobody has failed: it grows when workers are back, follows spec.workers, and does not wait
for ever for a pod that does not come. A resize is a new incarnation, but no failure and no recovery: nothing is charged."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from math import inf

from disttrain_contract.messages import AgentState
from disttrain_operator.core import conditions, group, progress, timing
from disttrain_operator.core import membership as seating
from disttrain_operator.core import status as narrate
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import JobSnapshot, Pod, Status

GROW_AFTER = timedelta(seconds=10)
"""A group that has just formed is left alone for this long. To form again costs every rank a few steps' time, and a pod that has
come back a moment ago is the likeliest to go again: whatever flaps, the group grows at most once in ten seconds."""
GROW_PARTLY_AFTER = timedelta(seconds=60)
"""For so long it waits for the last missing worker; then it takes those that are there. The others may never come."""
GATHER = timedelta(seconds=10)
"""Pods of a job start within seconds of each other. A group that has not formed waits for this long before it starts smaller; one that has
never run, since the last of its pods has come: who pulled an image together is ready together. But not for ever, should they come one by one."""


@dataclass(frozen=True, slots=True)
class Resize:
    """What the group could become, and when."""

    seats: tuple[int, ...]
    at: datetime


def resize(world: JobSnapshot, status: Status, now: datetime) -> Resize | None:
    """None: the group has the size that it should have, or that it can have."""
    job = world.job
    if status.finished:
        return None  # it is about to end
    seats = group.member_indices(job)
    running = conditions.is_true(status.conditions, ConditionType.RUNNING)
    if len(seats) > job.spec.workers:
        fails = progress.checkpoint_problem(world) is not None  # then there is nothing to wait for
        waits = running and job.spec.resize_rewinds and not fails and not _just_saved(world, status)
        waits = waits or (running and job.spec.meets_seldom and not _just_met(world, status))
        return None if waits else Resize(_remaining(world, seats), now)
    if running:
        return _grown(world, status, now)
    if kept := group.kept(world).intersection(seats):
        free = group.free(world)
        return Resize(tuple(next(free) if index in kept else index for index in seats), now)
    return None if timing.is_held(status, now) else _gathered(world, status, now)


def _remaining(world: JobSnapshot, seats: tuple[int, ...]) -> tuple[int, ...]:
    """Who is there has the state, so it stays before who is not."""
    there = {p.index for p in group.member_pods(world).values() if group.is_ready(p)}
    first = group.whole(world, tuple(i for i in seats if i in there))
    return (*first, *(i for i in seats if i not in first))[: world.job.spec.workers]


def _grown(world: JobSnapshot, status: Status, now: datetime) -> Resize | None:
    """All workers again, or after a while as many as there are."""
    seats, members, absent = group.member_indices(world.job), group.member_pods(world).values(), group.absent(world.job)
    if not absent or len(members) < len(seats) or not all(group.is_ready(p) for p in members):
        return None
    if world.job.spec.reports_steps and progress.latest(world) is None:
        return None  # it builds, or reads its state, and would begin that anew
    if world.job.spec.resize_rewinds and not _just_saved(world, status):
        return None
    if world.job.spec.meets_seldom and not _just_met(world, status):
        return None
    spare, running = seating.spares(world, members)[:absent], conditions.find(status.conditions, ConditionType.RUNNING)
    wider = group.whole(world, (*seats, *spare))
    if len(wider) <= len(seats) or running is None:
        return None
    wait = GROW_AFTER if len(wider) == world.job.spec.workers else GROW_PARTLY_AFTER
    known = [p.agent.known_seconds for p in world.pods if p.index in spare and p.agent is not None] or [inf]
    left = seating.BUILT_SECONDS - min(known)  # of the youngest
    if len(wider) < world.job.spec.workers:  # where one has come, others may: they are taken in together
        left = max(left, GROW_PARTLY_AFTER.total_seconds() - max(known))
    return Resize(wider, max(timing.due(running.since, wait, now), now + timedelta(seconds=max(0.0, left))))


def _just_met(world: JobSnapshot, status: Status) -> bool:
    """Such ranks tell their step at meetings only, and this pass is the first to hear of it, or its write is still due."""
    new, old = status.progress, world.job.status.progress
    return new is not None and (old is None or new.step != old.step)


def _just_saved(world: JobSnapshot, status: Status) -> bool:
    """This pass is the first to see the newest commit, or its write is still due. Where a resize runs the steps since then again, they are
    fewest now."""
    new, old = status.checkpoint, world.job.status.checkpoint
    return new is not None and (old is None or (new.incarnation, new.step) != (old.incarnation, old.step))


def _gathered(world: JobSnapshot, status: Status, now: datetime) -> Resize | None:
    """Those that are there, when somebody is not and enough are. Where nobody may be missing, a standby that is there takes the place of a pod
    that does not come."""
    job, members = world.job, group.member_pods(world)
    if any(_saves(p) for p in world.pods):
        return None
    here = {place: p for place, p in members.items() if group.is_ready(p)}
    late = [p for place, p in members.items() if place not in here]
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    ready_ones = (*(p.index for p in here.values()), *seating.spares(world, here.values()))
    least = job.spec.min_workers
    if least is None:
        seats = seating.after_loss(world, tuple(p.uid for p in late))
        seats = seats if set(seats) <= set(ready_ones) else ()
    else:
        seats = group.whole(world, ready_ones[: job.spec.workers])
    if len(here) == len(group.member_indices(job)) or not seats or len(seats) < (least or 1) or ready is None:
        return None
    if any(seating.patience(p) > 0 for p in late):
        return None  # its stream comes back, or it will be lost
    at = timing.due(ready.since, GATHER, now)
    ran = conditions.find(status.conditions, ConditionType.RUNNING)
    if not progress.has_run(status) or (ran is not None and ran.reason == "Starting"):  # resumed: all pods are new
        known = [p.agent.known_seconds for p in world.pods if p.index in seats and p.agent is not None]
        left = min(GATHER.total_seconds() - min(known), GROW_PARTLY_AFTER.total_seconds() - max(known))
        at = max(at, now + timedelta(seconds=max(0.0, left)))
    return Resize(seats, at)


def _saves(pod: Pod) -> bool:
    """It was told to end, as by a suspend that was soon taken back, and may be writing the last step. A newer group would shut that out; the pod's
    grace period bounds it."""
    there = pod.deleting and pod.exit is None and pod.agent is not None and pod.agent.connected
    return there and pod.report is not None and pod.report.state is AgentState.RUNNING


def resized(world: JobSnapshot, status: Status, seats: tuple[int, ...], now: datetime) -> Plan:
    """The next incarnation, with these seats."""
    n = status.incarnation + 1
    message = f"resized{seating.moves(world, seats)}; incarnation {n} starts"
    status = narrate.with_condition(world, status, ConditionType.RUNNING, False, "Resized", message, now)
    replacing = seating.replacing(world, seats)
    told = status.progress.step if status.progress is not None and world.job.spec.reports_steps else None
    status = replace(
        status,
        incarnation=n,
        seats=seats,
        replacing=replacing,
        resized_at_step=max((s for s in (told, status.resized_at_step) if s is not None), default=None),
        lost_steps=None,
    )
    return Plan(status=status, wake_at=now, reason=message)
