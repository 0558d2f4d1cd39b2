"""Builds the planner's input with defaults and inspects its output, so that a test shows only what it is about."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from disttrain_contract.agent_protocol import AgentState, Assignment, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Failure, Instrumentation, Progress, RecoveryMode
from disttrain_operator.core.actions import Assign, CreatePod, Event, Plan
from disttrain_operator.core.conditions import Condition, ConditionType, JobWarning, WarningType, find
from disttrain_operator.core.model import (
    AgentView,
    ContainerExit,
    Job,
    ObservedJob,
    Pod,
    Recovery,
    Spec,
    Status,
    TimeBucket,
)
from disttrain_operator.core.plan import plan
from disttrain_operator.core.pod_problems import classify_wait, parse_refusal
from disttrain_operator.core.reporting.goodput import switch_bucket
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.manifests.status import from_wire, to_wire

NOW = datetime(2030, 1, 1, tzinfo=UTC)
REPLICATED_TASK = Instrumentation(integration="Task", recovery=RecoveryMode.MEMORY)


def later(seconds: float) -> datetime:
    return NOW + timedelta(seconds=seconds)


def make_job(
    *, workers: int = 3, status: Status | None = None, deleting: bool = False, invalid: str | None = None, **spec: Any
) -> Job:
    return Job(
        namespace="team", name="mnist", uid="job-uid", generation=1, created=NOW, deleting=deleting, invalid=invalid,
        spec=Spec(workers=workers, **spec), status=status or Status(),
    )  # fmt: skip


def running(incarnation: int = 1, **fields: Any) -> Status:
    """Return the status of a job whose group is running."""
    up = Condition(
        type=ConditionType.RUNNING, status="True", reason="Running", message="", since=NOW, observed_generation=1
    )
    admitted = replace(up, type=ConditionType.ADMITTED, reason="Accepted")
    fields.setdefault("first_run", NOW)
    return Status(incarnation=incarnation, start_time=NOW, conditions=(admitted, up), **fields)


def starting(incarnation: int = 1, **fields: Any) -> Status:
    """Return the status of an admitted job whose group is not running yet."""
    fields.setdefault("first_run", None)
    return replace(running(incarnation, **fields), conditions=running().conditions[:1])


def failed(
    message: str = "ValueError: bad",
    kind: FailureClass = FailureClass.CODE,
    code: int = 1,
    rank: int = 0,
    ago: float = 0.0,
) -> Failure:
    return Failure(
        rank=rank,
        local_rank=0,
        exit_code=code,
        failure_class=kind,
        message=message,
        traceback="Traceback…",
        seconds_ago=ago,
    )


def make_report(
    incarnation: int = 1, state: AgentState = AgentState.RUNNING, step: int | None = None, **fields: Any
) -> Report:
    return Report(
        incarnation=incarnation, state=state, progress=Progress(step=step) if step is not None else None, **fields
    )


def make_pod(
    index: int, report: Report | None = None, *, connected: bool = True, silent: float = 0.0, **fields: Any
) -> Pod:
    agent = AgentView(report=report, connected=connected, silent_seconds=silent) if report is not None else None
    defaults: dict[str, Any] = dict(
        name=f"mnist-{index}", uid=f"uid-{index}", index=index, incarnation=1, ip=f"198.18.0.{index + 1}", node="node-1"
    )
    if fields.get("waiting"):
        fields["waiting"] = classify_wait(*fields["waiting"])
    return Pod(**{**defaults, "agent": agent, **fields})


def idle(index: int, incarnation: int = 0, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, AgentState.IDLE), **fields)


def active(index: int, incarnation: int = 1, step: int | None = None, **fields: Any) -> Pod:
    waiting = fields.pop("waiting", False)
    return make_pod(index, make_report(incarnation, AgentState.RUNNING, step, waiting=waiting), **fields)


def crashed(index: int, incarnation: int = 1, failure: Failure | None = None, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, AgentState.FAILED, failure=failure or failed(rank=index)), **fields)


def done(index: int, incarnation: int = 1, **fields: Any) -> Pod:
    report = make_report(incarnation, AgentState.FINISHED)
    return make_pod(index, exit=ContainerExit(exit_code=0, reason="Completed", report=report), **fields)


def dead(index: int, code: int = 137, reason: str = "Error", report: Report | None = None, **fields: Any) -> Pod:
    return make_pod(index, exit=ContainerExit(exit_code=code, reason=reason, report=report), **fields)


def with_snapshot(pod: Pod) -> Pod:
    """Return the pod with a rank that has taken a snapshot."""
    assert pod.agent is not None
    report = replace(pod.agent.report, instrumentation=REPLICATED_TASK, has_snapshot=True)
    return replace(pod, agent=replace(pod.agent, report=report))


def make_checkpoint(step: int, incarnation: int = 1, size: int = 0) -> Checkpoint:
    return Checkpoint(
        step=step,
        digest="sha256:ab",
        path="/checkpoints/mnist",
        incarnation=incarnation,
        time="2030-01-01T00:00:00Z",
        bytes=size,
    )


def run_plan(job: Job, *pods: Pod, now: datetime = NOW, **fields: Any) -> Plan:
    """Plan for a job with these pods. Keyword arguments set other fields of the `ObservedJob`."""
    fields.setdefault("service_exists", True)
    fields.setdefault("pod_refusal", parse_refusal(fields.get("pod_create_error") or ""))
    return plan(ObservedJob(job=job, pods=pods, **fields), now)


def condition(decision: Plan, kind: ConditionType) -> Condition:
    found = find(decision.status.conditions, kind)
    assert found is not None, f"no {kind} among {[c.type for c in decision.status.conditions]}"
    return found


def warning(decision: Plan, kind: WarningType) -> JobWarning:
    found = find_warning(decision.status, kind)
    assert found is not None, f"no {kind} among {decision.status.warnings}"
    assert condition(decision, ConditionType.DEGRADED).status == "True"
    return found


def get_assignments(decision: Plan) -> dict[str, Assignment]:
    """Return the plan's assignments by pod UID."""
    return {a.pod_uid: a.assignment for a in decision.actions if isinstance(a, Assign)}


def created_indices(decision: Plan) -> list[int]:
    """Return the worker indices of the pods that the plan creates."""
    return [a.index for a in decision.actions if isinstance(a, CreatePod)]


class CommandJob:
    """Plans a command job repeatedly. The status passes through its JSON form, as if the operator restarted each time.

    Attributes:
        events: The events of all plans so far.
    """

    def __init__(self, workers: int = 2, **spec: Any) -> None:
        self.job = make_job(
            workers=workers, status=running(members=tuple(range(workers))), **{"runs_task": False, **spec}
        )
        self.events: list[Event] = []

    @property
    def status(self) -> Status:
        return self.job.status

    @property
    def recovery(self) -> Recovery:
        assert self.status.last_recovery is not None
        return self.status.last_recovery

    def plan(self, seconds: float, *pods: Pod) -> Plan:
        """Plan `seconds` after the job's start, and store the status."""
        decision = run_plan(self.job, *pods, now=later(seconds))
        self.job = replace(self.job, status=from_wire(to_wire(decision.status)))
        self.events += decision.events
        return decision

    def count_seconds(self, bucket: TimeBucket, seconds: float) -> float:
        """Return the time in a goodput bucket until `seconds` after the job's start."""
        return switch_bucket(self.status.goodput, None, later(seconds)).seconds.get(bucket, 0.0)
