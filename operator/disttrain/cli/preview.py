"""Predict the operator's decisions for `disttrain explain` by running its planner on synthetic snapshots.

The planner is a pure function, so the predictions come from the same code that runs in the cluster.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Failure, Progress, Report, Restore
from disttrain_operator.core import conditions, finish, group
from disttrain_operator.core.actions import Action, Plan
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.members import default_members, member_indices
from disttrain_operator.core.model import AgentView, Claim, Job, JobSnapshot, Pod
from disttrain_operator.core.plan import plan

START = datetime(2030, 1, 1, tzinfo=UTC)
"""An arbitrary start time."""
MAX_FAILURES = 2000
"""More failures than any budget allows."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The planner's response to one failure of a running job."""

    reason: str
    ends: bool
    charged: bool
    promotes: bool = False
    """Whether a standby replaces the lost pod."""
    workers: int = 0
    """The size of the next incarnation's group."""


def first_actions(job: Job) -> tuple[Action, ...]:
    """Return the planner's first actions for a newly submitted job."""
    snapshot = JobSnapshot(job=job, claim=_existing_claim(job))
    for n in range(3):  # The planner records the incarnation in the status before it acts.
        result = plan(snapshot, _at(n))
        if result.actions:
            return result.actions
        snapshot = replace(snapshot, job=replace(job, status=result.status))
    return ()


def after_failure(job: Job, kind: FailureClass, exit_code: int = 1) -> Outcome:
    """Simulate a failure of the first rank of the last worker."""
    running = _running_snapshot(job)
    return _outcome(running, plan(_with_failure(running, kind, exit_code), _at(10)))


def after_pod_loss(job: Job) -> Outcome:
    """Simulate the loss of the last worker's pod."""
    running = _running_snapshot(job)
    remaining = tuple(p for p in running.pods if p.index != job.spec.workers - 1)
    return _outcome(running, plan(replace(running, pods=remaining), _at(10)))


def count_failures_until_failed(job: Job, kind: FailureClass = FailureClass.CODE) -> int | None:
    """Return the number of failures that fails the job if it makes progress in between, or None if none does."""
    snapshot = _running_snapshot(job)
    for n in range(1, MAX_FAILURES):
        result = plan(_with_failure(snapshot, kind, 1), _at(10 * n))
        if finish.is_finished(result.status):
            return n
        if result.status.attempts == snapshot.job.status.attempts:
            return None  # The failure does not count against the budget.
        snapshot = _running_snapshot(
            replace(job, status=replace(result.status, restart_after=None, replacing=())), _at(10 * n)
        )
    return None


def _outcome(before: JobSnapshot, result: Plan) -> Outcome:
    charged = result.status.attempts > before.job.status.attempts
    return Outcome(
        result.reason,
        finish.is_finished(result.status),
        charged,
        promotes=bool(set(result.status.members) - set(member_indices(before.job))),
        workers=len(result.status.members),
    )


def _running_snapshot(job: Job, since: datetime = START) -> JobSnapshot:
    """Build a snapshot in which all workers are training and all standbys are idle."""
    incarnation = max(1, job.status.incarnation)
    status = replace(job.status, incarnation=incarnation, start_time=START, members=default_members(job))
    for kind in (ConditionType.ADMITTED, ConditionType.RUNNING):
        status = replace(
            status,
            conditions=conditions.set_condition(
                status.conditions, kind, True, "Preview", "", generation=job.generation, now=since
            ),
        )
    step = Progress(step=10 * incarnation)
    restore = Restore(step=10 * (incarnation - 1), source="volume")
    training = Report(incarnation=incarnation, state=AgentState.RUNNING, progress=step, restore=restore)
    idle = Report(incarnation=incarnation, state=AgentState.IDLE)
    pods = tuple(
        Pod(
            name=f"{job.name}-{index}",
            uid=f"preview-{index}",
            index=index,
            incarnation=incarnation,
            ip="192.0.2.1",
            node="its-node",
            agent=AgentView(report=training if index < job.spec.workers else idle, connected=True),
        )
        for index in group.desired_indices(JobSnapshot(job=job))
    )
    return JobSnapshot(job=replace(job, status=status), pods=pods, claim=_existing_claim(job), service_exists=True)


def _with_failure(snapshot: JobSnapshot, kind: FailureClass, exit_code: int) -> JobSnapshot:
    at = snapshot.job.spec.workers - 1
    last = snapshot.pods[at]
    failure = Failure(
        rank=last.index, local_rank=0, exit_code=exit_code, failure_class=kind, message="its program failed"
    )
    report = Report(incarnation=snapshot.job.status.incarnation, state=AgentState.FAILED, failure=failure)
    failed = replace(last, agent=AgentView(report=report, connected=True))
    return replace(snapshot, pods=(*snapshot.pods[:at], failed, *snapshot.pods[at + 1 :]))


def _existing_claim(job: Job) -> Claim | None:
    """Assume that a claim that the job names exists, and that a claim to be created does not exist yet."""
    claim = job.spec.claim
    return Claim(name=claim.name, access_modes=("ReadWriteMany",)) if claim is not None and claim.size is None else None


def _at(seconds: int) -> datetime:
    return START + timedelta(seconds=seconds)
