"""`spec.preflight`: checks the members before they get their group, and replaces the members that are faulty.

A check is due until `Status.preflight` says that it has finished. A hardware fault and a resume clear that field.
Meanwhile the group is not running, so none of its timeouts has started. The escalation also requests a check, with or
without `spec.preflight`, to locate a fault in which no rank stands out.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import datetime

from disttrain_contract.failures import FailureClass
from disttrain_contract.preflight import DEFAULT_TIMEOUT_SECONDS, PreflightOutcome
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Assign, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.diagnosis import escalation
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import ObservedJob, PreflightSpec, PreflightState, Status
from disttrain_operator.core.recovery import restart
from disttrain_operator.core.recovery.preflight_rounds import Verdict, judge_pods
from disttrain_operator.core.reporting.readiness import update_workers_ready
from disttrain_operator.core.reporting.status import PREFLIGHT_PASSED, set_job_condition
from disttrain_operator.core.warnings import clear_warnings, set_warning
from disttrain_operator.core.workers import group, progress
from disttrain_operator.core.workers.members import member_indices

_FAILED = "PreflightFailed"
_MAX_NAMED_PODS = 4
_DIAGNOSTIC_CHECK = PreflightSpec(timeout_seconds=DEFAULT_TIMEOUT_SECONDS, slowdown_factor=math.inf)
"""The check of a job without `spec.preflight`. It looks for the cause of a hang, which a slow pod is not."""


def is_due(observed: ObservedJob) -> bool:
    """Return whether the group must wait for a check."""
    state = observed.job.status.preflight
    return observed.job.spec.preflight is not None if state is None else state is not PreflightState.FINISHED


def find_verdict(observed: ObservedJob, now: datetime) -> Verdict | None:
    """Return the state of the check, or None if none is due or a member is missing or still stops its old ranks."""
    job = observed.job
    if not is_due(observed) or timing.is_backing_off(job.status, now):
        return None
    if group.find_members_to_replace(observed):
        return None
    pods = group.member_pods(observed)
    reports = [pod.report for pod in pods.values() if group.is_ready(pod) and pod.report is not None]
    if sum(report.incarnation == job.status.incarnation for report in reports) < len(member_indices(job)):
        return None
    return judge_pods(job.spec.preflight or _DIAGNOSTIC_CHECK, job.status.incarnation, pods)


def continue_check(observed: ObservedJob, status: Status, verdict: Verdict, now: datetime) -> Plan:
    """Request the current round, or record the final verdict."""
    if not verdict.requests:
        return _conclude(observed, status, verdict, now)
    if status.preflight is not PreflightState.RUNNING:
        status = clear_warnings(status, WarningType.PREFLIGHT)
        status = replace(status, preflight=PreflightState.RUNNING, preflight_time=now)
        status = update_workers_ready(observed, status, now)
    actions = (*group.reconcile_pods(observed, now), *_assign_round(observed, verdict))
    return Plan(status=status, actions=actions, requeue_at=timing.active_deadline(observed.job), reason="preflight")


def _assign_round(observed: ObservedJob, verdict: Verdict) -> Iterator[Assign]:
    for action in group.assign_agents(observed, None):
        rank = action.assignment.group_rank
        request = verdict.requests.get(rank) if rank is not None else None
        yield Assign(action.pod_uid, replace(action.assignment, preflight=request))


def _conclude(observed: ObservedJob, status: Status, verdict: Verdict, now: datetime) -> Plan:
    status = replace(status, preflight=PreflightState.FINISHED, preflight_time=now)
    if observed.job.spec.preflight is None and verdict.faulty and not _names_one_node(observed, verdict):
        # The user has not asked for the check. It may fail where the program does not, or a switch may be down.
        verdict = replace(verdict, faulty={}, unknown=verdict.unknown | verdict.faulty)
    if observed.job.spec.preflight is not None and (message := _describe_fatal_result(observed, status, verdict)):
        return finish.fail(observed, status, now, _FAILED, message)
    findings = verdict.slow | verdict.faulty
    if findings and not escalation.has_exhausted_moves(status.occurrences):
        decision = _replace_pods(observed, findings, now)
        return replace(decision, status=replace(decision.status, preflight_time=now))
    if findings:
        message = f"{_describe_pods(observed, findings)}; replacing pods has not helped, so training starts anyway"
        status = set_warning(status, WarningType.PREFLIGHT, "SlowNodeKept", message, now)
    elif verdict.unknown:
        message = f"{_describe_pods(observed, verdict.unknown)}; {verdict.summary}"
        status = set_warning(status, WarningType.PREFLIGHT, "PreflightInconclusive", message, now)
    else:
        kind = ConditionType.WORKERS_READY
        status = set_job_condition(observed, status, kind, True, PREFLIGHT_PASSED, verdict.summary, now)
        status = clear_warnings(status, WarningType.PREFLIGHT)
    return Plan(status=status, requeue_at=now, reason="the preflight check has ended")


def _names_one_node(observed: ObservedJob, verdict: Verdict) -> bool:
    """Return whether all faulty pods are on one node, and the job has another node that has passed."""
    places = {rank: pod.node or pod.uid for rank, pod in group.member_pods(observed).items()}
    return len({places[rank] for rank in verdict.faulty}) == 1 < len(set(places.values()))


def _describe_fatal_result(observed: ObservedJob, status: Status, verdict: Verdict) -> str | None:
    """Return why the job must fail, or None if it can start or replacing pods may help."""
    pods = group.member_pods(observed)
    faults = _describe_pods(observed, verdict.faulty)
    if len(verdict.faulty) == len(pods) and len({pod.node or pod.name for pod in pods.values()}) > 1:
        return f"all pods failed the preflight check: {faults}. Check the image, the GPU driver and spec.env"
    if verdict.faulty and escalation.has_exhausted_moves(status.occurrences):
        return f"replacing pods has not helped, and the preflight check failed: {faults}. Repair or cordon the node"
    result = verdict.network_failure
    # The settings of a job that has run are right, so its own recovery can deal with an outage.
    if result is not None and (result.outcome is PreflightOutcome.WRONG or not progress.has_run(status)):
        return (
            f"no pair of pods passed the preflight check, so it cannot tell which node is at fault: {result.message}. "
            "Check the network between the pods, and set the NCCL or gloo variables that it needs in spec.env"
        )
    return None


def _replace_pods(observed: ObservedJob, findings: Mapping[int, str], now: datetime) -> Plan:
    """Record one hardware fault that replaces all these pods and counts against each of their nodes."""
    members = group.member_pods(observed)
    pods = [members[rank] for rank in findings]
    message = f"the preflight check failed: {_describe_pods(observed, findings)}"
    cause = MemberFailure.from_pod(pods[0], FailureClass.HARDWARE, message)
    return restart.restart_or_fail(observed, replace(cause, suspects=tuple(pod.uid for pod in pods)), (), now)


def _describe_pods(observed: ObservedJob, findings: Mapping[int, str]) -> str:
    pods = group.member_pods(observed)
    texts = []
    for rank, finding in sorted(findings.items())[:_MAX_NAMED_PODS]:
        node = f" on node {pods[rank].node}" if pods[rank].node else ""
        texts.append(f"pod {pods[rank].name}{node}: {finding}")
    more = len(findings) - len(texts)
    return "; ".join(texts) + (f"; and {more} more" if more else "")
