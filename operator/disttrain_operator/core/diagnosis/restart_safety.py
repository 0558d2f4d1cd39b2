"""Decides whether a program that still runs may be restarted, which is how hangs, NaN and stragglers are healed.

Under torchrun, such a program would continue. A restart that we choose must therefore not harm it, and a snapshot alone
does not show that: the set-up runs again, and the repeated steps need their data again.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import ObservedJob, RestartSafety, Status
from disttrain_operator.core.workers import program
from disttrain_operator.core.workers.members import list_current_reports


def find_obstacle(observed: ObservedJob, status: Status) -> str | None:
    """Return a clause that says why a restart is not known to be safe, or None if it is."""
    spec = observed.job.spec
    reports = list_current_reports(observed)
    attached = [report.instrumentation for report in reports if report.instrumentation is not None]
    if status.torchrun_fallback is not None:
        return "restoring its state has been given up"
    if reported := next((each.restart_obstacle for each in attached if each.restart_obstacle), None):
        return reported
    if status.checks.difference:
        return f"repeated steps have differed before (see {ConditionType.RECOVERY_EXACT})"
    if spec.runs_task:  # Some of its strategies lose state with each failed worker, by design.
        return None
    if status.checks.not_restored:
        return f"an earlier recovery was not exact (see {ConditionType.RECOVERY_EXACT})"
    if any(each.not_recoverable for each in attached) or _would_lose_state(status):
        return f"a recovery would lose state (see {ConditionType.RECOVERABLE})"
    return None


def _would_lose_state(status: Status) -> bool:
    recoverable = find(status.conditions, ConditionType.RECOVERABLE)
    return recoverable is not None and recoverable.reason == "StateNotCarried"


def describe_rule(failure_class: FailureClass) -> str:
    """Return a sentence that names the rule with which a finding is healed in any case."""
    return f"To restart it anyway, add {{onReason: {failure_class}, action: RestartGroup}} to spec.recovery.rules"


def update_restart_safety(observed: ObservedJob, status: Status) -> Status:
    """Show the answer of `find_obstacle` in the status, from the first step of each incarnation on."""
    if not any(report.progress is not None for report in list_current_reports(observed)):
        return status
    obstacle = find_obstacle(observed, status)
    if obstacle is None and not (observed.job.spec.runs_task or program.has_state_source(observed.job.spec, status)):
        obstacle = "the runtime keeps no state to return to"
    return replace(status, restart_safety=RestartSafety(is_safe=obstacle is None, message=obstacle))
