"""The end of a job: succeed, fail, clean up, expire. And the pause: suspend and resume."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_operator.core import drill as fire_drill
from disttrain_operator.core import group, progress, timing
from disttrain_operator.core import status as narrate
from disttrain_operator.core.actions import Action, DeleteJob, DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType, find, is_true, remove_condition
from disttrain_operator.core.model import CleanPodPolicy, JobSnapshot, Pod, Status

STOP_GRACE = timedelta(seconds=15)
"""After the end the agents are told to stop and exit by themselves, so that their pods keep the logs; what still runs
after this long is deleted."""
_ENDED = "; training ended"
"""Joins the reason of a failure and what it has cost."""


def is_finished(status: Status) -> bool:
    """Nothing will be tried again."""
    return is_true(status.conditions, ConditionType.SUCCEEDED) or is_true(status.conditions, ConditionType.FAILED)


def succeed(world: JobSnapshot, status: Status, now: datetime) -> Plan:
    """Every worker ended with 0."""
    step = f" at step {status.progress.step}" if status.progress is not None else ""
    recoveries = "1 recovery" if status.recoveries == 1 else f"{status.recoveries} recoveries"
    message = f"all {len(group.member_indices(world.job))} workers finished{step} after {recoveries}"
    reason, ended = "WorkersFinished", status.progress.ended if status.progress is not None else None
    if (
        status.inherited_path is not None
        and status.progress is not None
        and status.progress.step == status.inherited_step
    ):
        reason = "NothingToTrain"
        message = (
            f"trained 0 steps: an earlier job of this name had already reached step {status.inherited_step}"
            f"{f' ({ended.message})' if ended is not None else ''}, and its model is in {status.inherited_path}. To train "
            "again, delete this job and submit it with spec.checkpoint.resume: Never (disttrain submit --fresh)"
        )
    elif ended is not None:
        reason, message = _word(ended.reason), f"{message}: {ended.message}"
    status = narrate.with_condition(world, status, ConditionType.SUCCEEDED, True, reason, message, now)
    return _ended(world, status, now, "Succeeded", message)


def _word(reason: str) -> str:
    """A condition's reason has a fixed form, and an agent may say anything."""
    return reason if reason.isascii() and reason.isalnum() and reason[:1].isalpha() else "WorkersFinished"


def fail(world: JobSnapshot, status: Status, now: datetime, reason: str, message: str) -> Plan:
    """It cannot go on; `message` says why and what to do."""
    status = narrate.with_condition(world, status, ConditionType.FAILED, True, reason, message, now)
    status = narrate.with_condition(world, status, ConditionType.SUCCEEDED, False, reason, message, now)
    return _ended(world, status, now, reason, message)


def _ended(world: JobSnapshot, status: Status, now: datetime, reason: str, message: str) -> Plan:
    status = replace(status, conditions=remove_condition(status.conditions, ConditionType.FAST_RESTART))
    for kind in (ConditionType.RUNNING, ConditionType.RESTARTING, ConditionType.STANDBY_READY):
        if find(status.conditions, kind) is not None:
            status = narrate.with_condition(world, status, kind, False, "Finished", message, now)
    return Plan(status=replace(status, completion_time=now, restart_after=None), wake_at=now, reason=message)


def clean_up(world: JobSnapshot, now: datetime) -> Plan:
    """After the end: pods by policy, the job itself by its time to live."""
    job = world.job
    last = job.status.last_recovery
    drills = fire_drill.results(job.status, last, job.drilled)
    status = replace(
        progress.fold(world, now),
        workers=job.status.workers, finished=job.status.finished, last_recovery=last, drills=drills,
    )  # fmt: skip
    status = _with_loss(world, status)
    expiry = timing.expiry(job)
    if expiry is not None and expiry <= now:
        return Plan(status=status, actions=(DeleteJob(),), reason="time to live is over")
    actions, wake = tuple(_remove(world, now)), expiry
    if any(_runs(p) for p in world.pods) and job.status.completion_time is not None:
        wake = timing.earliest(expiry, job.status.completion_time + STOP_GRACE)
    return Plan(
        status=status, actions=actions, wake_at=wake if wake is not None and wake > now else expiry, reason="finished"
    )


def _with_loss(world: JobSnapshot, status: Status) -> Status:
    """A failed job says where training ended and what is lost once all have ended: told to stop, they save first. Each pass comes
    to the same words."""
    failed, where = find(status.conditions, ConditionType.FAILED), _where(status)
    running = any(p.exit is None and p.lost is None for p in group.seated(world))
    if failed is None or failed.status != "True" or running or not where:
        return status
    message = f"{failed.message.partition(_ENDED)[0]}{_ENDED}{where}"
    told = (replace(c, message=message) if c.message == failed.message else c for c in status.conditions)
    return replace(status, conditions=tuple(told), lost_steps=_lost(status))


def _remove(world: JobSnapshot, now: datetime) -> Iterator[Action]:
    job = world.job
    policy, ended = job.spec.clean_pod_policy, job.status.completion_time or now
    seated = group.seated(world)
    held = {p.uid for p in seated}
    others = [p for p in world.pods if not p.foreign and p.uid not in held]
    if policy is CleanPodPolicy.NONE:
        yield from group.stops(job, (*seated, *others), "the job has finished")  # or they train on, or wait for ever
        yield from (_delete(p) for p in (*seated, *others) if p.ip is None and p.exit is None and not p.deleting)
        return
    if policy is CleanPodPolicy.ALL:
        yield from (_delete(p) for p in (*seated, *others) if not p.deleting)
        return
    yield from (_delete(p) for p in others if not p.deleting)  # they have trained nothing: no log to keep
    if now < timing.due(ended, STOP_GRACE, now):
        yield from group.stops(job, seated, "the job has finished")
        return
    yield from (_delete(p) for p in seated if _runs(p) and not p.deleting)


def _runs(pod: Pod) -> bool:
    """It holds resources of its node."""
    return pod.exit is None or pod.lingers


def _delete(pod: Pod) -> DeletePod:
    """By force where it was deleted before, and nobody will confirm its end."""
    return DeletePod(pod.name, pod.uid, force=pod.deleting)


def suspend(world: JobSnapshot, now: datetime) -> Plan:
    """Remove the pods; SIGTERM makes their ranks save a checkpoint first."""
    status = progress.fold(world, now)
    own = [p for p in world.pods if not p.foreign]
    actions = tuple(_delete(p) for p in own if not p.deleting or p.lost is not None)
    mine = [p for p in own if not group.is_kept(p)]
    if mine and not is_true(status.conditions, ConditionType.SUSPENDED):
        message = f"waiting for {len(mine)} pods to save and end"
        if find(status.conditions, ConditionType.RUNNING) is not None:
            status = narrate.with_condition(world, status, ConditionType.RUNNING, False, "Suspending", message, now)
        status = narrate.with_condition(world, status, ConditionType.SUSPENDED, False, "Suspending", message, now)
    else:
        message = f"suspended{_where(status)}: set spec.suspend to false to go on"
        status = replace(status, conditions=remove_condition(status.conditions, ConditionType.FAST_RESTART))
        for kind in (ConditionType.RUNNING, ConditionType.WORKERS_READY, ConditionType.STANDBY_READY):
            if find(status.conditions, kind) is not None:
                status = narrate.with_condition(world, status, kind, False, "Suspended", message, now)
        status = replace(status, start_time=None, restart_after=None, replacing=(), lost_steps=_lost(status))
        status = narrate.with_condition(world, status, ConditionType.SUSPENDED, True, "Suspended", message, now)
    return Plan(status=status, actions=actions, reason=message)


def _where(status: Status) -> str:
    """Where training stopped, and what of it was not saved in time."""
    step, lost = _reached(status), _lost(status)
    if step is None or lost is None:
        return ""
    return f" at step {step}, {lost} {'step' if lost == 1 else 'steps'} lost"


def _reached(status: Status) -> int | None:
    """The last finished step. A rank that died was further than it had told; of an earlier incarnation that was made good."""
    told, last = status.progress, status.last_recovery
    died_at = last.step if last is not None and last.incarnation == status.incarnation else None
    if told is None or died_at is None:
        return told.step if told is not None else died_at
    return max(told.step, died_at)


def _lost(status: Status) -> int | None:
    """Finished steps that no checkpoint holds, be it an earlier job's. None: it has told of no step."""
    step = _reached(status)
    saved = status.checkpoint.step if status.checkpoint is not None else status.inherited_step or 0
    return max(0, step - saved) if step is not None else None


def was_suspended(status: Status) -> bool:
    """Whether a resume has to be written down."""
    found = find(status.conditions, ConditionType.SUSPENDED)
    return found is not None and found.reason in ("Suspended", "Suspending")


def resume(world: JobSnapshot, now: datetime) -> Plan:
    """A new incarnation, not charged to the budget; its pods are all new and sit in order."""
    status, message = world.job.status, "resumed"
    status = narrate.with_condition(world, status, ConditionType.SUSPENDED, False, "Resumed", message, now)
    if find(status.conditions, ConditionType.RUNNING) is not None:
        status = narrate.with_condition(world, status, ConditionType.RUNNING, False, "Starting", message, now)
    dead = tuple(p.uid for p in world.pods if not p.foreign)
    status = replace(
        status,
        incarnation=status.incarnation + 1,
        start_time=now,
        replacing=dead,
        seats=group.default_members(world.job),
        standby_trouble=None,
        lost_steps=None,
        resized_at_step=None,
    )
    return Plan(status=status, wake_at=now, reason=message)
