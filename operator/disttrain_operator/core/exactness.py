"""Computes `status.recovery.checks` and the RecoveryExact condition from what the ranks have verified.

`plan` calls `update_exactness` after every decision. The condition describes the job and not its last recovery: state
that one recovery has lost is also missing from everything that later ones restore, so findings are never removed.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.messages import RecoveryReport, Restore, merge_findings
from disttrain_operator.core import finish, program, progress
from disttrain_operator.core.conditions import ConditionType, remove_condition
from disttrain_operator.core.model import CheckResults, JobSnapshot, Status
from disttrain_operator.core.status import CHECKS_PENDING, set_job_condition

SCRIPT_STATE = "the state that the program loaded with its own code"


def update_exactness(snapshot: JobSnapshot, status: Status, now: datetime) -> Status:
    """Return the status with the reported checks and the condition that follows from them."""
    kind = ConditionType.RECOVERY_EXACT
    status = replace(status, checks=_merge_reports(snapshot, status))
    if (outcome := _describe_checks(status)) is None:
        return replace(status, conditions=remove_condition(status.conditions, kind))
    return set_job_condition(snapshot, status, kind, *outcome, now)


def _merge_reports(snapshot: JobSnapshot, status: Status) -> CheckResults:
    checks = status.checks
    incarnation = snapshot.job.status.incarnation
    restore = progress.find_restore(snapshot)
    report = progress.find_recovery_report(snapshot)
    if checks.incarnation < incarnation and _has_kept_unchecked_steps(status, restore):
        checks = _add_unchecked(checks, _describe_state(checks.pending_step or 0))
    is_first_start = incarnation == 1 and restore is not None and restore.step == 0
    if report is None and (restore is None or is_first_start):
        return checks
    checks = replace(checks, incarnation=incarnation, pending_step=None)
    if report is not None:
        checks = _apply_report(checks, report)
    # If the steps differ, the report belongs to an earlier `train()` or `fit()` call of the script.
    if restore is not None and (report is None or report.step != restore.step):
        checks = _apply_restore(checks, restore, is_managed=program.is_managed(snapshot.job.spec, status))
    return checks


def _has_kept_unchecked_steps(status: Status, restore: Restore | None) -> bool:
    """Return whether a snapshot or a checkpoint has new steps of an incarnation that never reported its checks."""
    checks = status.checks
    saved = status.checkpoint
    if checks.pending_step is None:
        return False
    if restore is not None and restore.source == "memory" and restore.step > checks.pending_step:
        return True
    return saved is not None and saved.incarnation == checks.incarnation and saved.step > checks.pending_step


def _apply_report(checks: CheckResults, report: RecoveryReport) -> CheckResults:
    if not (report.checked or report.not_restored or report.unchecked):
        checks = _add_unchecked(checks, _describe_state(report.step))
    return replace(
        checks,
        checked=report.checked,
        not_restored=merge_findings(checks.not_restored, report.not_restored),
        unchecked=merge_findings(checks.unchecked, report.unchecked),
    )


def _apply_restore(checks: CheckResults, restore: Restore, *, is_managed: bool) -> CheckResults:
    """Record a restore for which there is no report, or none yet."""
    if restore.source == "none":
        return checks
    if not is_managed and restore.source in ("script", progress.UNKNOWN_SOURCE):
        return _add_unchecked(checks, SCRIPT_STATE)
    if restore.step == 0 and restore.source != progress.UNKNOWN_SOURCE:  # The ranks report no checks for step 0.
        return _add_unchecked(checks, _describe_state(0))
    return replace(checks, pending_step=restore.step)


def _add_unchecked(checks: CheckResults, description: str) -> CheckResults:
    return replace(checks, unchecked=merge_findings(checks.unchecked, (description,)))


def _describe_state(step: int) -> str:
    return f"the state that was restored at step {step}"


def _describe_checks(status: Status) -> tuple[bool | None, str, str] | None:
    """Return the condition's value, reason and message, or None if nothing has been restored."""
    checks = status.checks
    lists = {"not restored": checks.not_restored, "not checked": checks.unchecked, "checked": checks.checked}
    message = "; ".join(f"{label}: {', '.join(items)}" for label, items in lists.items() if items)
    if checks.not_restored:
        return False, "StateNotRestored", message
    if checks.unchecked:
        return None, "StateNotChecked", message
    is_restarted = status.incarnation > max(checks.incarnation, 1) and progress.has_run(status)
    if is_restarted or checks.pending_step is not None:
        reason = "StateNotChecked" if finish.is_finished(status) else CHECKS_PENDING
        return None, reason, f"incarnation {status.incarnation} has not reported any check of its state"
    return (True, "ChecksPassed", message) if checks.checked else None
