"""Builds the inputs of single decisions of the planner, for tables in which each row changes one fact."""

from __future__ import annotations

from dataclasses import fields, replace
from math import inf
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import (
    AgentView,
    ContainerExit,
    ObservedJob,
    Occurrence,
    Pod,
    Recovery,
    Response,
    Spec,
    Status,
    Suspect,
    Symptom,
)
from support.snapshots import NOW, make_job, make_pod, running, starting

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)


def table(**rows: tuple[dict[str, Any], Any]) -> pytest.MarkDecorator:
    """Run a test with the `changes` to its usual input and the `expected` result of each row.

    The keyword of a row says what a user would see, such as `slow_pod_is_moved`.
    """
    return pytest.mark.parametrize(("changes", "expected"), rows.values(), ids=list(rows))


def _take(values: dict[str, Any], kind: type) -> dict[str, Any]:
    return {each.name: values.pop(each.name) for each in fields(kind) if each.name in values}


def observe(
    *usual_pods: Pod, is_running: bool = True, spec: dict[str, Any] | None = None, **values: Any
) -> ObservedJob:
    """Return a script's job with one worker for each of `usual_pods`, unless `workers` or `pods` says otherwise.

    Each other keyword sets the field of that name in the first of `Status`, `Spec`, `RunConfig` and `ObservedJob`.
    """
    pods = tuple(values.pop("pods", usual_pods))
    workers = values.pop("workers", len(usual_pods) or len(pods) or 2)
    state = _take(values, Status)
    status = replace(running() if is_running else starting(), **state)
    job = make_job(workers=workers, status=status, **{"runs_task": False, **_take(values, Spec), **(spec or {})})
    return ObservedJob(job=replace(job, run=RunConfig(**_take(values, RunConfig))), pods=pods, **values)


def worker(index: int, *, connected: bool = True, silent: float = 0.0, known: float = inf, **values: Any) -> Pod:
    """Return a pod on its own node, whose ranks run. Other keywords set the fields of its `Report`, or its own."""
    if "step" in values:
        values["progress"] = Progress(step=values.pop("step"))
    report = Report(**{"incarnation": 1, "state": AgentState.RUNNING, **_take(values, Report)})
    agent = AgentView(report=report, connected=connected, silent_seconds=silent, known_seconds=known)
    return replace(make_pod(index), **{"node": f"node-{index}", "agent": agent, **values})


def exited(code: int, **values: Any) -> ContainerExit:
    return ContainerExit(exit_code=code, **values)


def suspect(rank: int, node: str | None = "", uid: str = "") -> Suspect:
    """Return the suspect for `worker(rank)`, or for a pod of that rank with another node or UID."""
    return Suspect(rank, uid or f"uid-{rank}", f"node-{rank}" if node == "" else node)


def occurrence(kind: FailureClass = FailureClass.SIGNAL, **values: Any) -> Occurrence:
    """Return a fault of worker 1, after which the ranks were restarted."""
    usual = {"incarnation": 1, "symptom": Symptom.ERROR, "signature": "a", "suspects": (suspect(1),)}
    return Occurrence(**{"failure_class": kind, "response": Response.RESTART_RANKS, **usual, **values})


def recovery(kind: FailureClass = FailureClass.SIGNAL, **values: Any) -> Recovery:
    """Return a recovery that has not ended."""
    return Recovery(**{"incarnation": 1, "cause": "earlier", "failure_class": kind, "failed_at": NOW, **values})


def cause(kind: FailureClass = FailureClass.CODE, index: int = 1, **values: Any) -> MemberFailure:
    """Return a failure of `worker(index)`."""
    return replace(MemberFailure.from_pod(worker(index), kind, "bad"), **values)


def list_indices(pods: Any) -> list[int]:
    return [pod.index for pod in pods]
