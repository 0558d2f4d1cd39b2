"""Converts the hub's status of an agent into the planner's `AgentView`.

A new leader starts without any reports. The functions here let the reconciler distinguish an agent that has not
reconnected yet from one that is gone.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import LEASE_SECONDS
from disttrain_operator.agent_server.hub import AgentStatus
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.core.model import AgentView, Job, Pod

RECONNECT_SECONDS = LEASE_SECONDS + 4.0
"""How long agents have to connect to a new leader before they count as silent."""


def build_agent_view(agent: AgentStatus) -> AgentView | None:
    """Return the planner's view of an agent, or None before its first report.

    The age of the report is added to its durations, so that the clocks of two machines are never compared.
    """
    report = agent.report
    if report is None:
        return None
    if report.failure is not None:
        age = report.failure.seconds_ago + (agent.report_age or 0.0)
        report = replace(report, failure=replace(report.failure, seconds_ago=age))
    if report.activity is not None:
        seconds = report.activity.seconds + (agent.report_age or 0.0)
        report = replace(report, activity=replace(report.activity, seconds=seconds))
    if (diagnostics := report.pause_diagnostics) is not None:
        report = replace(
            report, pause_diagnostics=replace(diagnostics, seconds=diagnostics.seconds + (agent.report_age or 0.0))
        )
    silent = 0.0 if agent.connected else agent.last_seen_age or 0.0
    return AgentView(report=report, connected=agent.connected, silent_seconds=silent, known_seconds=agent.known_seconds)


def build_missing_agent_view(job: Job, pod: Pod, accepting_seconds: float) -> AgentView | None:
    """Return a silent view for a pod that had an agent under the previous leader and has not reconnected in time.

    Without it, the operator would wait forever for a node that failed together with the previous leader.
    """
    silent = accepting_seconds - RECONNECT_SECONDS
    had_agent = is_true(job.status.conditions, ConditionType.RUNNING) or pod.uid in job.status.replacing
    if silent <= 0 or pod.exit is not None or pod.ip is None or not had_agent:
        return None
    return AgentView(report=Report(incarnation=0, state=AgentState.IDLE), connected=False, silent_seconds=silent)


def is_reconnect_expected(job: Job, pod: Pod) -> bool:
    """Return whether a new leader should wait for this pod's agent, rather than write that the worker is not ready."""
    is_up = pod.ip is not None and pod.exit is None and not pod.deleting and not pod.foreign
    is_unchanged = job.status.observed_generation == job.generation and not is_finished(job.status)
    return is_up and is_unchanged and job.status.incarnation > 0
