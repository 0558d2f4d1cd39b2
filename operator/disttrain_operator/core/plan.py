"""The whole life of a job, top to bottom. Pure: the world in, the answer out.

Intent first: an answer either changes the durable numbers (incarnation, attempts, replacing, the end) or acts on pods,
never both. A crash between the status write and the actions is repaired by the next pass, whoever makes it.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import SECONDARY_FAILURE_DELAY_SECONDS
from disttrain_operator.core import (
    admission,
    conditions,
    elastic,
    failure,
    finish,
    goodput,
    graceful_stop,
    group,
    progress,
    restart,
    standby,
    timing,
)
from disttrain_operator.core import drill as fire_drill
from disttrain_operator.core import etcd_rollback as ahead
from disttrain_operator.core import status as narrate
from disttrain_operator.core.actions import Action, CreateClaim, CreateService, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.failure import Found
from disttrain_operator.core.model import JobSnapshot, Pod, Status


def plan(world: JobSnapshot, now: datetime) -> Plan:
    """What the job becomes, what to do, what to say, when to look again."""
    decided = _decide(world, now)
    status = decided.status
    if progress.has_saved(world, status):  # also with the last words of a group that has failed or was told to stop
        status = narrate.committed(world, status, now)
    status = replace(status, state=narrate.state(status))
    if status.incarnation != world.job.status.incarnation:
        status = replace(status, finished=())
    if decided.status is not world.job.status:  # a job that is not ours is not clocked either
        # Or `kubectl wait` would not believe a condition that was set before the spec was last edited.
        seen = tuple(replace(c, observed_generation=world.job.generation) for c in status.conditions)
        status = replace(status, conditions=seen)
        ledger = goodput.stalled(status.goodput, world.job.status.checkpoint, status.checkpoint, now)
        status = replace(status, goodput=goodput.switch_bucket(ledger, goodput.bucket_of(world.job.spec, status), now))
    said = narrate.events(world.job.status, status)
    return replace(decided, status=status, events=decided.events + said)


def _decide(world: JobSnapshot, now: datetime) -> Plan:
    job, status = world.job, world.job.status
    if job.deleting or job.spec.managed_by not in (None, admission.OUR_NAME):
        return Plan(status=status, reason="not ours to touch")
    if finish.is_finished(status):
        return finish.clean_up(world, now)
    if job.spec.suspend:
        return finish.suspend(world, now)
    if finish.was_suspended(status) and status.incarnation > 0:
        return finish.resume(world, now)
    if status.incarnation == 0:
        return _admit(world, now)
    if (deadline := timing.active_deadline(job)) is not None and deadline <= now:
        message = f"active for longer than spec.activeDeadlineSeconds ({_seconds(job.spec.active_deadline)} s)"
        return finish.fail(world, progress.fold(world, now), now, "DeadlineExceeded", message)
    if (pod := ahead.ahead(world)) is not None:
        return ahead.catch_up(world, pod, now)
    if found := failure.failures(world):
        return _failed(world, found, now)
    if (stuck := failure.deadlock(world)) is not None:
        return restart.restart(world, stuck, (), now)
    return _go_on(world, now)


def _admit(world: JobSnapshot, now: datetime) -> Plan:
    """The first incarnation is written down before anything is made."""
    job, status = world.job, replace(world.job.status, observed_generation=world.job.generation)
    if finish.was_suspended(status):
        status = narrate.with_condition(world, status, ConditionType.SUSPENDED, False, "Resumed", "resumed", now)
    if no := admission.refusal(world):
        status = narrate.with_condition(world, status, ConditionType.ADMITTED, False, no.reason, no.message, now)
        return Plan(status=status, wake_at=now + timing.CLAIM_RETRY if no.waits else None, reason=no.message)
    message = f"{job.spec.workers} workers"
    status = narrate.with_condition(
        world, status, ConditionType.ADMITTED, True, "Accepted", f"accepted: {message}", now
    )
    return Plan(
        status=replace(status, incarnation=1, start_time=now, seats=group.default_members(job)),
        wake_at=now,
        reason=f"start incarnation 1 with {message}",
    )


def _failed(world: JobSnapshot, found: tuple[Found, ...], now: datetime) -> Plan:
    """Somebody failed: while only victims have spoken, wait for the culprit's word; then charge and restart."""
    cause = failure.root_cause(found)
    if cause.seconds_ago < _WHY_SECONDS and (killed := failure.unexplained(world, cause)):
        return _wait_for(world, killed, cause, now)
    if cause.is_victim and (silent := failure.suspects(world)):
        lost = tuple(map(failure.lost, failure.gone(world))) or failure.leaving(world)
        if not lost:
            return _wait_for(world, silent, cause, now)
        cause, found = lost[0], (*found, *lost)
    elif cause.is_victim and cause.seconds_ago < _WHY_SECONDS and (ended := failure.stopped(world)):
        return _wait_for(world, ended, cause, now)
    elif cause.is_victim and cause.seconds_ago < SECONDARY_FAILURE_DELAY_SECONDS and (quiet := failure.unheard(world)):
        return _any_moment(world, quiet, cause, now) or _wait_for(world, quiet, cause, now)
    if savers := failure.last_savers(world):
        return _wait_for(world, savers, cause, now)
    return restart.restart(world, cause, _doomed(world, found), now)


_WHY_SECONDS = 5.0
"""The kubelet says why it has ended a pod about a second behind the end of its container."""


_SETTLE = timedelta(seconds=SECONDARY_FAILURE_DELAY_SECONDS)
"""Also as often as the kubelet looks at its containers."""


_MOMENT = timedelta(seconds=0.1)
"""The culprit's word mostly comes within milliseconds of a victim's."""


def _wait_for(world: JobSnapshot, pods: tuple[Pod, ...], cause: Found, now: datetime) -> Plan:
    plan = _go_on(world, now, acting=False)
    wake = timing.earliest(plan.wake_at, now + _SETTLE)
    return replace(plan, wake_at=wake, reason=_waiting(pods, cause))


def _any_moment(world: JobSnapshot, pods: tuple[Pod, ...], cause: Found, now: datetime) -> Plan | None:
    """Write nothing yet: the word that is awaited would have to wait for that write. None: a moment has gone by, or
    nobody is there whose word grows older."""
    left = _MOMENT - timedelta(seconds=cause.seconds_ago)
    if left <= timedelta(0) or any(p.exit is not None for p in group.seated(world)):
        return None
    return Plan(status=world.job.status, wake_at=now + min(left, _MOMENT), reason=_waiting(pods, cause))


def _waiting(pods: tuple[Pod, ...], cause: Found) -> str:
    return f"{cause.message}; waiting for news of {', '.join(p.name for p in pods)}"


def _doomed(world: JobSnapshot, found: tuple[Found, ...]) -> tuple[str, ...]:
    """Members that cannot be used again: ended, lost, or on their way out. A pod whose ranks failed but whose agent lives stays."""
    gone = {f.pod_uid for f in found if f.failure_class in (FailureClass.NODE, FailureClass.POD)}
    return tuple(p.uid for p in group.seated(world) if p.exit or p.lost or p.deleting or p.uid in gone)


def _go_on(world: JobSnapshot, now: datetime, *, acting: bool = True) -> Plan:
    """Nothing has failed: keep the children there, the group together, the status true."""
    job, status = world.job, progress.fold(world, now)
    present = {p.uid for p in world.pods}
    status = replace(status, replacing=tuple(u for u in status.replacing if u in present))
    status = standby.replaced(world, status, now)
    status = narrate.observed(world, status, now)
    if len(status.finished) == len(group.member_indices(job)):
        return finish.succeed(world, status, now)
    if (deadline := _startup(world, status)) is not None and deadline <= now:
        return finish.fail(world, status, now, "StartupDeadlineExceeded", _not_started(world, status))
    change = elastic.resize(world, status, now) if acting else None
    if change is not None and change.at <= now:
        return elastic.resized(world, status, change.seats, now)
    if acting and (drill := fire_drill.due(world, status)) is not None:
        status = replace(status, drills=(*status.drills, drill))
        return Plan(status=status, wake_at=now, reason=f"fire drill: {drill.fault}, {drill.where}")
    held = timing.is_held(status, now)
    saving = graceful_stop.find_saving_pods(world)
    together = None if held or saving or group.unequal(world) else group.membership(world)
    actions: tuple[Action, ...] = (
        (
            *_children(world),
            *group.replacements(world, now),
            *group.assignments(world, together),
            *fire_drill.strike(world),
        )
        if acting
        else ()
    )
    actions += tuple(graceful_stop.request_stops(world))
    wake = timing.earliest(
        status.restart_after if held else None,
        timing.active_deadline(job),
        deadline,
        standby.wake_at(world, status, now),
        failure.silence_ends(world, now),
        narrate.unheard_at(world, now),
        change.at if change is not None else None,
    )
    return Plan(status=status, actions=actions, wake_at=wake, reason=_sentence(status, held, saving))


def _children(world: JobSnapshot) -> tuple[Action, ...]:
    wanted: list[Action] = [] if world.service_exists else [CreateService()]
    claim = world.job.spec.claim
    if claim is not None and claim.size is not None and world.claim is None:
        wanted.append(CreateClaim(claim))
    return tuple(wanted)


def _startup(world: JobSnapshot, status: Status) -> datetime | None:
    """Only a job that has never run can miss its startup deadline."""
    return None if progress.has_run(status) else timing.startup_deadline(world.job)


def _not_started(world: JobSnapshot, status: Status) -> str:
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    because = f": {ready.message}" if ready is not None else ""
    return f"not running within spec.startupDeadlineSeconds ({_seconds(world.job.spec.startup_deadline)} s){because}"


def _sentence(status: Status, held: bool, saving: tuple[Pod, ...]) -> str:
    if saving:
        return f"waiting for the ranks in {', '.join(p.name for p in saving)} to save and exit"
    if held:
        return "backing off before the next incarnation"
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    if running is not None and running.status == "True":
        return running.message
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    return ready.message if ready is not None else "starting"


def _seconds(length: timedelta | None) -> int:
    return int(length.total_seconds()) if length is not None else 0
