"""Computes `status.recovery.checks` and the RecoveryExact condition from the ranks' checks.

`plan` calls `update_exactness` after every decision. The condition describes the job and not its last recovery: state
that one recovery has lost is also missing from everything that later ones restore, so findings are never removed.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import REGISTER_STATE_FIX, RESIZED, RecoveryReport, Restore, merge_findings
from disttrain_operator.core.conditions import ConditionType, remove_condition
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import CheckResults, NodeFailure, ObservedJob, Status
from disttrain_operator.core.reporting import recoverable
from disttrain_operator.core.reporting.status import CHECKS_PENDING, NO_REPEATED_STEPS, STEPS_CLOSE, set_job_condition
from disttrain_operator.core.workers import group, node_health, program, progress

SCRIPT_STATE = "the state that the program loaded with its own code"
UNKNOWN_START = "the step from which the unprotected training continued"
_EFFECT = "the effect of "
_GENERAL_CHANGES = ("the update of", "the edit of", "settings that have changed")
"""Each of these explains the ones after it. `status.recovery.checks` has them all."""
_MAY_HAVE_STARTED_OVER = (
    "training may have started from the beginning, because the program was restarted outside any protected loop and "
    "the step from which it continued is unknown. Its log may show whether it has loaded its own checkpoint"
)
_ONLY_CLOSE = (
    "That is within the tolerance, but noise in the backward passes does not explain it. Either other kernels are not "
    "deterministic, or some state was lost. To find out, run `disttrain verify` with deterministic algorithms"
)
_CHECK_NODES = (
    "The old or the new node may compute wrongly, or their devices may differ. Test both nodes, and run "
    "`disttrain verify` to rule out lost state"
)
_AFTER_RESIZE = (
    "another number of ranks has continued the training. Rounding, dropout masks, batch normalization, losses that "
    "compare the samples of a batch, and code that counts batches may differ"
)
_NOT_CONFIRMED = (
    "the restored state matches, but fewer than two repeated steps could be compared, which is normal after a planned "
    "stop, just after a snapshot, or if all pods are new"
)


def update_exactness(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Return the status with the reported checks and the condition that follows from them."""
    kind = ConditionType.RECOVERY_EXACT
    had_difference = bool(status.checks.difference)
    status = replace(status, checks=_merge_reports(observed, status))
    report = progress.find_recovery_report(observed)
    if status.repetition is not None and report is not None and report.is_noisy:
        status = replace(status, repetition=replace(status.repetition, is_noise=True))
    has_gone_back = any(each.incarnation >= status.checks.incarnation for each in status.rollbacks)
    if status.torchrun_fallback is not None or has_gone_back:  # The state that has passed these checks is not in use.
        status = replace(status, checks=replace(status.checks, checked=(), repeated_steps=None, pending_step=None))
    if _interrupts_unprotected_part(observed, status):
        status = replace(status, checks=_add_unchecked(status.checks, UNKNOWN_START))
    if status.checks.difference and not (had_difference or status.checks.not_restored):
        status = _suspect_left_node(observed, status, now)
    is_comparing = report is not None and report.is_comparing and not finish.is_finished(status)
    if (outcome := _describe_checks(status, is_comparing=is_comparing)) is None:
        return replace(status, conditions=remove_condition(status.conditions, kind))
    return set_job_condition(observed, status, kind, *outcome, now)


def _interrupts_unprotected_part(observed: ObservedJob, status: Status) -> bool:
    """Return whether this plan restarts training that follows a protected call. Only that call reports a restore."""
    is_restart = status.incarnation > observed.job.status.incarnation
    return is_restart and recoverable.is_unprotected(status) and program.has_state_source(observed.job.spec, status)


def _suspect_left_node(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Record that the differing steps have first run on another node, if the recovery has moved a rank.

    The step may differ on any rank, because all of them share the gradients of the moved one.
    """
    last = status.last_recovery
    if last is None or last.node is None:
        return status
    pod = group.find_pod_of_rank(observed, last.rank) if last.rank is not None else None
    nodes = {each.node for each in ([pod] if pod is not None else group.member_pods(observed).values())}
    if not nodes or last.node in nodes:
        return status
    move = f"A worker had left node {last.node}"
    if pod is not None:
        move = f"Rank {last.rank} had moved from node {last.node} to node {pod.node}"
    failures = node_health.record_failure(
        status.node_failures, NodeFailure(last.node, FailureClass.DIVERGENCE, now), now
    )
    return replace(status, checks=replace(status.checks, move=move), node_failures=failures)


def _merge_reports(observed: ObservedJob, status: Status) -> CheckResults:
    checks = status.checks
    incarnation = observed.job.status.incarnation
    restore = progress.find_restore(observed)
    report = progress.find_recovery_report(observed)
    if checks.incarnation < incarnation and _has_kept_unchecked_steps(status, restore):
        checks = _add_unchecked(checks, _describe_state(checks.pending_step or 0))
    is_first_start = incarnation == 1 and restore is not None and restore.step == 0
    if report is None and (restore is None or is_first_start):
        return checks
    if checks.incarnation != incarnation:
        checks = replace(checks, last_repeated_steps=None)
    checks = replace(checks, incarnation=incarnation, pending_step=None)
    if report is not None:
        checks = _apply_report(checks, report)
    # If the steps differ, the report belongs to an earlier `train()` or `fit()` call of the script.
    if restore is not None and (report is None or report.step != restore.step):
        checks = _apply_restore(checks, restore, is_managed=program.is_managed(observed.job.spec, status))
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
    earlier_steps = (checks.repeated_steps or 0) - (checks.last_repeated_steps or 0)
    return replace(
        checks,
        # State that an earlier recovery has lost is still missing, whatever a later one finds.
        checked=tuple(name for name in report.checked if name in checks.checked or not checks.not_restored),
        not_restored=merge_findings(checks.not_restored, report.not_restored),
        unchecked=merge_findings(checks.unchecked, report.unchecked),
        repeated_steps=(earlier_steps + report.repeated_steps) or None,
        last_repeated_steps=report.repeated_steps or None,
        rounding=max(checks.rounding or 0.0, float(f"{report.rounding:.1e}")) or None,
        doubt=checks.doubt or report.doubt or None,
        difference=checks.difference or report.difference or None,
    )


def _apply_restore(checks: CheckResults, restore: Restore, *, is_managed: bool) -> CheckResults:
    """Record a restore for which there is no report, or none yet."""
    if restore.source == "none":
        return checks
    if not is_managed and restore.source in ("script", progress.UNKNOWN_SOURCE):
        return _add_unchecked(checks, SCRIPT_STATE if restore.source == "script" else UNKNOWN_START)
    if restore.step == 0 and restore.source != progress.UNKNOWN_SOURCE:  # The ranks report no checks for step 0.
        return _add_unchecked(checks, _describe_state(0))
    return replace(checks, pending_step=restore.step)


def _add_unchecked(checks: CheckResults, description: str) -> CheckResults:
    return replace(checks, unchecked=merge_findings(checks.unchecked, (description,)))


def _describe_state(step: int) -> str:
    return f"the state that was restored at step {step}"


def _describe_checks(status: Status, *, is_comparing: bool) -> tuple[bool | None, str, str] | None:
    """Return the condition's value, reason and message, or None if nothing has been restored."""
    checks = status.checks
    lists = {
        "not restored": checks.not_restored,
        "not checked": _merge_changes(checks.unchecked),
        "checked": checks.checked,
    }
    message = "; ".join(f"{label}: {', '.join(items)}" for label, items in lists.items() if items)
    if checks.difference:
        causes = f"; not restored: {', '.join(checks.not_restored)}" if checks.not_restored else ""
        advice = f"{checks.move}. {_CHECK_NODES}" if checks.move else REGISTER_STATE_FIX
        return False, "StepsDiffer", f"{checks.difference}{causes}. {advice}"
    if checks.not_restored:
        return False, "StateNotRestored", "; ".join(filter(None, [message, _describe_repeated_steps(checks)]))
    is_restarted = status.incarnation > max(checks.incarnation, 1) and progress.has_run(status)
    has_no_step_count = status.progress is None and recoverable.is_unprotected(status)
    if UNKNOWN_START in checks.unchecked or (is_restarted and has_no_step_count):
        return None, "MayHaveStartedOver", _MAY_HAVE_STARTED_OVER
    if checks.unchecked:
        reason, effect = ("Resized", _AFTER_RESIZE) if RESIZED in checks.unchecked else ("StateNotChecked", "")
        return None, reason, "; ".join(filter(None, [effect, message, _describe_repeated_steps(checks)]))
    if checks.doubt:
        return None, STEPS_CLOSE, f"{checks.doubt}. {_ONLY_CLOSE}"
    if is_restarted or checks.pending_step is not None:
        reason = "StateNotChecked" if finish.is_finished(status) else CHECKS_PENDING
        return None, reason, "the program has not reported any check of its state since it was last started"
    if is_comparing:
        return None, CHECKS_PENDING, "the restored state matches, and the repeated steps are being compared"
    if not checks.checked:
        return None
    if not checks.repeated_steps:
        return None, NO_REPEATED_STEPS, f"{_NOT_CONFIRMED}; {message}"
    return True, "ChecksPassed", f"{_describe_repeated_steps(checks)}; {message}"


def _merge_changes(unchecked: tuple[str, ...]) -> tuple[str, ...]:
    """Name a change of the program once. Several parts of the runtime notice it, each in its own terms."""
    changes = [each.removeprefix(_EFFECT) for each in unchecked if each.startswith(_EFFECT)]
    general = next((each for kind in _GENERAL_CHANGES for each in changes if each.startswith(kind)), None)
    kept = [each for each in changes if each == general or not each.startswith(_GENERAL_CHANGES)]
    others = (each for each in unchecked if not each.startswith(_EFFECT))
    return (_EFFECT + " and of ".join(kept), *others) if kept else unchecked


def _describe_repeated_steps(checks: CheckResults) -> str:
    if checks.doubt or not checks.repeated_steps:
        return checks.doubt or ""
    rounding = f", up to rounding (relative difference {checks.rounding:.1e})" if checks.rounding else ""
    total = "in total, " if 0 < (checks.last_repeated_steps or 0) < checks.repeated_steps else ""
    return f"{total}{checks.repeated_steps} repeated steps had the same losses as before{rounding}"
