"""How a drill goes: what is seen after its fault, and when it is over. Pure: the job as it changes and the clock are given."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

from disttrain.api.status import DrillResult
from disttrain.sdk.job import Job, Worker
from disttrain_contract.drill import RANK_FAULTS, Fault

POD_FAULTS = frozenset({Fault.KILL_POD, Fault.EVICT, Fault.FILL_DISK, Fault.PARTITION})
"""Faults that hit a worker or are made from inside one."""

AHEAD_SECONDS = 12.0
"""Who waits beside a rank goes there so long before its step: the status is written every five seconds, and a program has to start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillOptions:
    """What to break, and how often."""

    fault: Fault
    rank: int | None = None
    worker: int | None = None
    at_step: int = 0
    repeat: int = 1
    timeout: float = 300.0
    """Seconds from each fault to its recovery."""
    seconds: float = 10.0
    """How long a disk stays full."""
    operator_namespace: str = "disttrain-system"


@dataclass(frozen=True, slots=True)
class Moment:
    """The job as it was seen, and when, by a clock that only goes forward."""

    job: Job
    at: float
    leader: str | None = None
    """Who holds the operator's Lease; None: not looked."""

    @property
    def step(self) -> int:
        """Finished steps."""
        seen = self.job.status.progress
        return seen.step if seen is not None else 0

    @property
    def recoveries(self) -> int:
        """Failures so far."""
        seen = self.job.status.recovery
        return seen.count if seen is not None else 0


@dataclass(frozen=True, slots=True)
class Course:
    """A drill under way."""

    fault: Fault
    before: Moment
    """The fault was made then."""
    detected: Moment | None = None
    mended: Moment | None = None

    def after(self, now: Moment) -> Course:
        """With what is seen now."""
        course = self
        if course.detected is None and _is_detected(self.fault, self.before, now):
            course = replace(course, detected=now)
        if course.detected is not None and course.mended is None and _is_mended(self.fault, course.detected, now):
            course = replace(course, mended=now)
        return course

    def result(self, where: str, last: Moment) -> DrillResult:
        """What to tell. `last`: the newest that was seen. Times are by the clock of this machine; only how long a recovery took
        is the operator's word."""
        known = {"fault": self.fault, "where": where, "step": self.before.step, "recovered": self.mended is not None}
        return DrillResult.model_validate(known | self._measured(last.job))

    def _measured(self, job: Job) -> dict[str, Any]:
        if self.detected is None:
            return {"cause": _unnoticed(job)}
        seen = {"detect_seconds": _between(self.before, self.detected)}
        if self.fault is not Fault.FILL_DISK and self.fault is not Fault.KILL_OPERATOR:
            return seen | _recovery(job)
        seconds = _between(self.detected, self.mended) if self.mended is not None else None
        return seen | {"recover_seconds": seconds} | _described(self.fault, self.detected)


def readiness(order: DrillOptions, job: Job, beyond: int) -> bool:
    """Whether the fault can be made now: the job trains, its step is reached or near, and there were new ones since the last drill."""
    now = Moment(job, 0.0)
    near = now.step >= order.at_step or (
        order.fault in RANK_FAULTS and _seconds_to(order.at_step, now) <= AHEAD_SECONDS
    )
    return (
        job.is_condition_true("Running")
        and not job.is_condition_true("Restarting")
        and near
        and (now.step > beyond or not tells_steps(job))
    )


def tells_steps(job: Job) -> bool:
    """A command reports none."""
    return not job.spec.get("command") or job.status.progress is not None


def obstacle(order: DrillOptions, job: Job) -> str:
    """Why this drill would say nothing about this job; empty: go on."""
    total = job.status.progress.total_steps if job.status.progress is not None else None
    if job.finished or job.deleting:
        return f"job {job.name} is {job.state.lower()}: nothing runs that could be hit"
    if job.suspended:
        return f"job {job.name} is suspended: resume it first"
    if total is not None and order.at_step >= total:
        return f"job {job.name} has only {total} steps: --at-step {order.at_step} is never followed by a new one"
    if not tells_steps(job) and (order.at_step or order.fault in (Fault.FILL_DISK, Fault.KILL_OPERATOR)):
        return f"job {job.name} runs a command, which reports no steps: nobody could tell when, or whether it goes on; break a rank or a pod, now"
    if order.fault is Fault.FILL_DISK:
        return _disk_obstacle(job)
    return ""


def candidates(order: DrillOptions, job: Job, workers: Sequence[Worker]) -> list[Worker]:
    """The pods to look in, the likeliest first: by the seats, which may have changed since."""
    live = [w for w in workers if w.started and not w.ended and "deletionTimestamp" not in w.raw["metadata"]]
    if order.worker is not None:
        return [w for w in live if w.index == order.worker]
    members = job.members
    place = order.rank // job.processes if order.rank is not None else -1
    likely = members[place] if place < len(members) else -1
    # Who has no seat in the group is a standby: looked at last.
    return sorted(live, key=lambda w: (w.index != likely, w.index not in members, -w.index))


def _seconds_to(step: int, now: Moment) -> float:
    """At the present speed; infinite as long as nobody knows it."""
    seen = now.job.status.progress
    if seen is None or seen.eta_seconds is None or not seen.total_steps or seen.total_steps <= seen.step:
        return inf
    return seen.eta_seconds * (step - seen.step) / (seen.total_steps - seen.step)


def _is_detected(fault: Fault, before: Moment, now: Moment) -> bool:
    match fault:
        case Fault.FILL_DISK:
            condition = now.job.condition("Checkpointed")
            return condition is not None and condition.status == "False"
        case Fault.KILL_OPERATOR:
            return bool(now.leader) and now.leader != before.leader
        case _:
            return now.recoveries > before.recoveries


def _is_mended(fault: Fault, detected: Moment, now: Moment) -> bool:
    if now.job.succeeded:  # it cannot make more new steps than that
        return True
    match fault:
        case Fault.FILL_DISK:
            return now.job.is_condition_true("Checkpointed") and now.step > detected.step
        case Fault.KILL_OPERATOR:
            return now.step > detected.step
        case _:
            last = now.job.status.recovery.last if now.job.status.recovery is not None else None
            return last is not None and last.recover_seconds is not None


def _between(first: Moment, then: Moment) -> float:
    return round(max(0.0, then.at - first.at), 3)


def _described(fault: Fault, detected: Moment) -> dict[str, Any]:
    """A fault that costs no recovery, as it was noticed."""
    if fault is Fault.KILL_OPERATOR:
        return {"cause": f"{detected.leader} leads now"}
    condition = detected.job.condition("Checkpointed")
    assert condition is not None, "it was detected by this"
    return {"failure_class": condition.reason, "cause": condition.message}


def _recovery(job: Job) -> dict[str, Any]:
    last = job.status.recovery.last if job.status.recovery is not None else None
    if last is None:
        return {}
    failed = job.condition("Failed") if job.failed else None
    return {
        "failure_class": last.failure_class,
        "cause": failed.message if failed is not None else last.cause,
        "recover_seconds": last.recover_seconds,
        "source": last.source,
        "lost_steps": last.lost_steps,
    }


def _unnoticed(job: Job) -> str:
    if job.failed and (failed := job.condition("Failed")) is not None:
        return failed.message
    return "the job ended before anybody noticed" if job.finished else "nobody noticed"


def _disk_obstacle(job: Job) -> str:
    condition = job.condition("Checkpointed")
    if not (job.spec.get("checkpoint") or {}).get("volume"):
        return f"job {job.name} keeps no checkpoints: there is no disk to fill"
    if condition is not None and condition.status == "False":
        return f"job {job.name} cannot write checkpoints already ({condition.reason}): mend that first"
    return ""
