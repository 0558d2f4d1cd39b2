"""Fold what the agents say into the status. Words of an older incarnation do not count."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime

from disttrain_contract.messages import (
    EVAL_LOSS,
    MAX_METRICS,
    Checkpoint,
    CheckpointProblem,
    Progress,
    RemoteCopy,
    Report,
    Restore,
)
from disttrain_operator.core import budget, group
from disttrain_operator.core import drill as fire_drill
from disttrain_operator.core.goodput import Bucket
from disttrain_operator.core.model import JobSnapshot, Recovery, Status, WorkerCounts


def fold(world: JobSnapshot, now: datetime) -> Status:
    """The job's status with counts, progress, checkpoint and recovery brought up to what is seen now."""
    status = world.job.status
    current = tuple(_reports(world))
    finished = _finished(world)
    status = replace(
        status,
        observed_generation=world.job.generation,
        finished=finished,
        workers=replace(counts(world), succeeded=len(finished)),
        progress=_progress(status.progress, current),
        checkpoint=_checkpoint(status.checkpoint, tuple(_all_reports(world))),
    )
    status = _regained(replace(status, inherited_step=_found(status, current)), current)
    status = replace(status, inherited_path=_get_found_path(status, current))
    charges, last = budget.refill(world.job.spec, status, now), _recovered(world, status, current, now)
    drills = fire_drill.results(fire_drill.apply_report(world, status), last, world.job.drilled)
    return replace(status, last_recovery=last, charges=charges, drills=drills)


def _finished(world: JobSnapshot) -> tuple[int, ...]:
    """A pod that has ended may be removed while others still work: with its node, say."""
    n, known = world.job.status.incarnation, world.job.status.finished
    seen = {p.index for p in group.member_pods(world).values() if group.is_finished(p, n)}
    return tuple(i for i in group.member_indices(world.job) if i in seen or i in known)


def has_run(status: Status) -> bool:
    """Whether a group of this job has ever been whole and at work. A status of an older operator says it only by what came of that."""
    trained = status.progress is not None or status.goodput.seconds.get(Bucket.PRODUCTIVE)
    return status.first_run is not None or bool(trained)


def counts(world: JobSnapshot) -> WorkerCounts:
    """How many workers are how. Standbys are counted apart."""
    job, pods = world.job, group.member_pods(world).values()
    n = job.status.incarnation
    return WorkerCounts(
        desired=0 if job.spec.suspend else job.spec.workers,
        ready=sum(group.is_ready(p) and not group.is_finished(p, n) for p in pods),
        active=sum(group.is_active(p, n) for p in pods),
        succeeded=sum(group.is_finished(p, n) for p in pods),
        failed=sum(p.dead for p in pods),
        standby=max(0, len(group.standbys(world)) - group.absent(job)) if job.spec.standby else None,
    )


def restored(world: JobSnapshot) -> Restore | None:
    """What the present incarnation started from."""
    return next((r.restore for r in _reports(world) if r.restore is not None), None)


def remote_copy(world: JobSnapshot) -> RemoteCopy | None:
    """What is known of the second tier: the present incarnation's word, rank 0's pod first."""
    return next((r.remote_copy for r in _reports(world) if r.remote_copy is not None), None)


def checkpoint_problem(world: JobSnapshot) -> CheckpointProblem | None:
    """Why the present incarnation cannot save, if it has tried since its last commit."""
    return next((r.checkpoint_problem for r in _reports(world) if r.checkpoint_problem is not None), None)


def has_saved(world: JobSnapshot, status: Status) -> bool:
    """There is a newer commit than the one that the job knew of."""
    before, made = world.job.status.checkpoint, status.checkpoint
    return made is not None and (before is None or _age(made) > _age(before))


def latest(world: JobSnapshot) -> Progress | None:
    """What the present incarnation said last about its training, as it was said."""
    return next((r.progress for r in _reports(world) if r.progress is not None), None)


def _reports(world: JobSnapshot) -> Iterator[Report]:
    """Of the group of the present incarnation, rank 0's pod first."""
    place = {index: at for at, index in enumerate(group.member_indices(world.job))}
    for pod in sorted(group.seated(world), key=lambda p: place[p.index]):
        if (report := pod.report) is not None and report.incarnation == world.job.status.incarnation:
            yield report


def _all_reports(world: JobSnapshot) -> Iterator[Report]:
    for pod in world.pods:
        if not pod.foreign and (report := pod.report) is not None:
            yield report


def _progress(old: Progress | None, reports: tuple[Report, ...]) -> Progress | None:
    """Rank 0's word. What it does not know stays: the last evaluation survives a restart, and is replaced as a whole."""
    new = next((r.progress for r in reports if r.progress is not None), None)
    if new is None:
        return old
    if old is None:
        return new
    metrics = new.metrics if new.evaluated or EVAL_LOSS in new.metrics else {**old.metrics, **new.metrics}
    few = dict(list(metrics.items())[:MAX_METRICS]) if len(metrics) > len(new.metrics) else new.metrics
    return replace(new, metrics=few, best=new.best or old.best)


def _checkpoint(old: Checkpoint | None, reports: tuple[Report, ...]) -> Checkpoint | None:
    """The newest commit. A commit was fenced when it was made, so it counts whatever incarnation made it."""
    known = [r.checkpoint for r in reports if r.checkpoint is not None] + ([old] if old is not None else [])
    return max(known, key=_age, default=None)


def _age(made: Checkpoint) -> tuple[int, int]:
    """The larger, the newer: a later incarnation may have had to go back."""
    return made.incarnation, made.step


def _found(status: Status, reports: tuple[Report, ...]) -> int | None:
    """Who goes on from a volume that this job has not written to yet has found an earlier job's checkpoint there. A recovery from memory
    says nothing of it, and so does not forget it."""
    if status.checkpoint is not None:
        return None
    found = {r.restore.source: r.restore.step for r in reports if r.restore is not None}
    stored = (found[source] for source in ("volume", "remote") if source in found)
    return None if "none" in found else next(stored, status.inherited_step)


def _get_found_path(status: Status, reports: tuple[Report, ...]) -> str | None:
    """Return the path of the checkpoint of `inherited_step`. A restore from memory keeps the known one."""
    if status.inherited_step is None:
        return None
    stored = (r.restore for r in reports if r.restore is not None and r.restore.source in ("volume", "remote"))
    return next((restore.inherited_path for restore in stored), status.inherited_path) or None


def _regained(status: Status, reports: tuple[Report, ...]) -> Status:
    """A resized group may have gone back to a checkpoint: how many steps it runs again, and whether it is past them."""
    before, start = status.resized_at_step, next((r.restore for r in reports if r.restore is not None), None)
    if before is None or start is None:
        return status
    lost = before - start.step
    seen = next((r.progress for r in reports if r.progress is not None), None)
    passed = lost <= 0 or (seen is not None and (seen.step > before or seen.step == seen.total_steps))
    return replace(
        status, lost_steps=lost if lost > 0 else status.lost_steps, resized_at_step=None if passed else before
    )


def _recovered(world: JobSnapshot, status: Status, reports: tuple[Report, ...], now: datetime) -> Recovery | None:
    last = status.last_recovery
    if last is None or last.incarnation >= status.incarnation:
        return last
    start = next((r.restore for r in reports if r.restore is not None), None)
    if last.restored_step is None and start is not None:
        last = replace(
            last, restored_step=start.step, source=start.source, lost_steps=max(0, (last.step or 0) - start.step)
        )
    if last.recover_seconds is None and _goes_on(world, status, reports, last):
        last = replace(last, recover_seconds=round(max(0.0, (now - last.failed_at).total_seconds()), 3))
    return last


def _goes_on(world: JobSnapshot, status: Status, reports: tuple[Report, ...], last: Recovery) -> bool:
    """A step that is newer than the failure, or the last one; of a command it must do that all its ranks run."""
    if not world.job.spec.reports_steps:
        return status.workers.active + status.workers.succeeded == len(group.member_indices(world.job))
    seen = next((r.progress for r in reports if r.progress is not None), None)
    return seen is not None and (seen.step > (last.step or 0) or seen.step == seen.total_steps)
