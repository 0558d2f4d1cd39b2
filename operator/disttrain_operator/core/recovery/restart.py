"""The response to a failure: record it, charge the budget, and start the next incarnation or fail the job.

`plan` calls this module once it has found the root cause. The resulting plan only changes the status. Pods are replaced
and agents are reassigned by the following reconcile.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import NEVER_CHARGED, FailureClass
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.names import pod_name
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.diagnosis import (
    escalation,
    failure,
    fallback,
    faults,
    findings,
    torchrun_fallback,
    uneven_steps,
    volume_hang,
)
from disttrain_operator.core.diagnosis.escalation import LINK_CLASSES, Conclusion, Experiment
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.diagnosis.source import Source, SourceFault, SourceHistory, choose_source, record_source
from disttrain_operator.core.lifecycle import finish, startup
from disttrain_operator.core.model import (
    MAX_CAUSE_LENGTH,
    MAX_EARLIER_FAILURES,
    Evidence,
    NodeFailure,
    ObservedJob,
    Occurrence,
    PreflightState,
    Recovery,
    RuleAction,
    Spec,
    Status,
    Symptom,
)
from disttrain_operator.core.recovery import membership, update
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.reporting.tracebacks import shorten_traceback
from disttrain_operator.core.warnings import clear_warnings, find_warning
from disttrain_operator.core.wording import format_count, keep_last_lines
from disttrain_operator.core.workers import budget, graceful_stop, group, memory, progress, relocation, step_times
from disttrain_operator.core.workers.members import list_current_reports

MAX_TRACEBACK_LENGTH = 4000
"""The number of characters at the end of a traceback that the status stores, so that they outlive the pod."""
MAX_EARLIER_CAUSE_LENGTH = 300
MAX_EARLIER_TRACEBACK_LENGTH = 2000
"""The same limits for a failure that is no longer the last one."""
MAX_EARLIER_TRACEBACKS_LENGTH = 16_000
"""The limit on all earlier tracebacks together, because the whole status is written every few seconds."""
MAX_FAILURE_AGE = timedelta(seconds=60)
"""The limit on a reported failure's age, unless the current goodput bucket has been open for longer."""


def restart_or_fail(
    observed: ObservedJob, cause: MemberFailure, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Record a failure and decide whether the job continues.

    Args:
        observed: The observed state.
        cause: The root cause.
        pods_to_replace: The UIDs of the members that cannot be reused.
        now: The current time.
    """
    cause = _add_unobserved_time(observed, _explain_move(observed, cause), now)
    status = progress.apply_reports(observed, now)
    if explained := uneven_steps.explain(observed, _explain_early_exit(observed, status, cause)):
        return _decide(observed, explained, Source.MEMORY, (), now)
    if update.is_pending(observed, status, now):
        return _restart_or_fail_update(observed, status, cause, pods_to_replace, now)
    method = None
    if not volume_hang.may_have_caused(observed, cause):
        method = fallback.find_failed_method(observed, status, cause)
    if method is None:
        cause = _explain_early_exit(observed, status, cause)

    has_returned = method is not None and _has_returned(observed, status, cause, now)
    fault = fallback.classify_fault(status, cause, method, has_returned=has_returned)
    source = choose_source(fallback.describe_history(observed, status, cause, method), fault)
    if source is Source.STOP:
        message = f"{cause.message}. {fallback.describe_stop(observed)}"
        cause = replace(cause, failure_class=FailureClass.INEXACT, message=message)
    if source is Source.STOP or fault in (SourceFault.NONE, SourceFault.POSSIBLE):
        return _decide(observed, cause, source, pods_to_replace, now)
    if source is Source.INCOMPLETE and not fallback.has_open_method(observed, status):
        # Only a recorded failure can hold that source, and a resumed job has none.
        return _decide(observed, cause, source, pods_to_replace, now)

    # The fault lies in the source, so the failure that has started the recovery remains the only one that counts.
    method = method or fallback.find_restored_method(observed)
    why = fallback.describe_change(cause, _describe_failure(cause), fault, source)
    status = fallback.record_findings(observed, status, cause, source)
    return _change_source(observed, status, method, source, why, pods_to_replace, now)


def _restart_or_fail_update(
    observed: ObservedJob, status: Status, cause: MemberFailure, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Respond to a failure before the first step of an update. The state was good, so none of it is given up."""
    if not update.may_have_caused(observed, cause):
        return _decide(observed, cause, Source.MEMORY, pods_to_replace, now)
    cause = _explain_early_exit(observed, status, cause)
    if update.deserves_retry(status, cause):
        retry = _decide(observed, cause, Source.MEMORY, pods_to_replace, now)
        if not finish.is_finished(retry.status):  # A rule or the budget must not end the job without its hold.
            return retry
    status = _record_failure(observed.job.spec, status, cause, charged=False, progressed=False, now=now)
    return finish.fail(observed, status, now, update.FAILED, update.describe_failure(_describe_failure(cause)))


def _add_unobserved_time(observed: ObservedJob, cause: MemberFailure, now: datetime) -> MemberFailure:
    """Date a failure from the group's standstill if neither this operator process nor an agent has timed it."""
    agent = next((pod.agent for pod in observed.pods if pod.uid == cause.pod_uid), None)
    is_timed = agent is not None and agent.report.failure is not None and cause.stall is None
    if is_timed or (since := step_times.find_standstill(observed, now)) is None:
        return cause
    seconds = (now - since).total_seconds()
    is_observed = seconds <= step_times.count_observed_seconds(observed)
    return cause if is_observed else replace(cause, unobserved_seconds=seconds)


def _explain_move(observed: ObservedJob, cause: MemberFailure) -> MemberFailure:
    """Attribute a failure to the member that is leaving its node, however its ranks and their peers have ended."""
    pod = next((pod for pod in group.find_leaving_members(observed) if pod.deleting), None)
    if pod is None or not (cause.is_secondary or cause.pod_uid == pod.uid) or cause.node_at_fault:
        return cause
    message = f"the worker was moved, because {relocation.describe_reason_to_leave(observed, pod)}"
    moved = MemberFailure.from_pod(pod, FailureClass.NODE, message)
    request = observed.job.status.replacement
    if request is not None and request.failure_class is FailureClass.STRAGGLER and pod.uid in request.pods:
        moved = replace(moved, failure_class=FailureClass.STRAGGLER, rank=request.rank)
    return replace(moved, step=cause.step, is_step_exact=cause.is_step_exact)


def _explain_early_exit(observed: ObservedJob, status: Status, cause: MemberFailure) -> MemberFailure:
    """Attribute a lost connection to the program if it has already ended on another rank."""
    if cause.failure_class is not FailureClass.NETWORK or cause.exit_code == ExitCode.STOPPED:
        return cause
    failures = (report.failure for report in list_current_reports(observed) if report.failure is not None)
    ended_ranks = [reported.ended_rank for reported in failures if reported.ended_rank is not None]
    if status.finished:
        event = f"on {pod_name(observed.job.name, status.finished[0])} exited with code 0"
    elif ended_ranks:
        event = f"of rank {ended_ranks[0]} ended by itself"
    else:
        return cause
    message = f"the program {event} before this rank had finished: {cause.message}"
    return replace(cause, failure_class=FailureClass.CODE, message=message, has_peer_ended=True)


def _has_returned(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> bool:
    """Return whether the fault that started the recovery is still there, so that the recovery has not caused it."""
    history = faults.list_history(status, cause.failure_class)
    if cause.failure_class in LINK_CLASSES and any(o.failure_class in LINK_CLASSES for o in history):
        return faults.choose_response(observed, status, cause, now)[1] is not Conclusion.RETRY
    # A missing device or file gives the same error in the set-up as in a step, but on another line.
    incarnations = {each.incarnation for each in history}
    causes = {
        r.cause for r in (*status.earlier_recoveries, status.last_recovery) if r and r.incarnation in incarnations
    }
    is_known = cause.message in causes or faults.compute_signature(cause) in {each.signature for each in history}
    return is_known and not cause.is_secondary


def fall_back(
    observed: ObservedJob, method: RecoveryMode, why: str, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Restart all ranks, because `method` will not lead to a step although none of them has failed."""
    status = progress.apply_reports(observed, now)
    history = SourceHistory(is_first_snapshot_attempt=fallback.is_first_snapshot_attempt(status, method))
    source = choose_source(history, SourceFault.NO_STEP)
    return _change_source(observed, status, method, source, why, pods_to_replace, now)


def _change_source(
    observed: ObservedJob,
    status: Status,
    method: RecoveryMode,
    source: Source,
    why: str,
    pods_to_replace: tuple[str, ...],
    now: datetime,
) -> Plan:
    """Give up the attempt with `method` and restart all ranks, without recording or charging a failure."""
    why = why[:MAX_CAUSE_LENGTH]
    if (last := status.last_recovery) is not None and last.recover_seconds is None:
        next_method = None
        if source is Source.CHECKPOINT or (source is Source.INCOMPLETE and method is RecoveryMode.CHECKPOINT):
            next_method = RecoveryMode.CHECKPOINT.value
        last = replace(last, method=next_method, restored_step=None, source=None, lost_steps=None)
        status = replace(status, last_recovery=last.add_fallback(method, why))
    message = f"recovery with the method {method} did not complete: {why}"
    delay = timing.count_remaining_backoff(status, now)
    return _start_next_incarnation(
        observed, status, FailureClass.RECOVERY, message, source, pods_to_replace, delay, now, failed_method=method
    )


def _describe_origin(cause: MemberFailure) -> str:
    return f"rank {cause.rank} on {cause.pod}" if cause.rank is not None else cause.pod


def _describe_failure(cause: MemberFailure) -> str:
    """Return the failure's message with its origin, which is named only once."""
    names_origin = cause.rank is None and f"pod {cause.pod}" in cause.message
    is_complete = names_origin or not cause.pod or cause.failure_class is FailureClass.STRAGGLER
    return cause.message if is_complete else f"{_describe_origin(cause)}: {cause.message}"


def _decide(
    observed: ObservedJob, cause: MemberFailure, source: Source, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Choose the place of the next attempt, charge the budget, and restart from `source` or fail the job."""
    spec = observed.job.spec
    status = faults.close_ended_faults(observed, progress.apply_reports(observed, now), now, cause.step)
    action = failure.select_action(observed.job, cause)
    if action is RuleAction.RESTART_GROUP and volume_hang.may_have_caused(observed, cause):
        action = RuleAction.IGNORE
    progressed = faults.has_progressed(observed, status, cause, now)
    choice: Experiment | Conclusion | None
    current, choice = faults.choose_response(observed, status, cause, now)
    status = faults.record_failed_move(status, current)
    is_hardware = current.symptom is Symptom.HARDWARE
    if (action is not RuleAction.RESTART_GROUP and not is_hardware) or cause.failure_class in NEVER_CHARGED:
        choice = None
    if choice is Conclusion.TOLERATE:
        return findings.tolerate(status, cause, now)
    # The escalation limits these restarts by itself, and a finding alone must not fail a job.
    is_finding = cause.symptom not in (None, Symptom.MISMATCH)
    has_rule = spec.has_rule_for(cause.failure_class)
    is_free = isinstance(choice, Experiment) and (is_hardware or is_finding) and not has_rule
    retries = None if has_rule or choice is None else faults.count_outage_retries(status, current, now)
    charged = action is RuleAction.RESTART_GROUP and not is_free and retries is None
    status = _record_node_failure(observed, status, cause, now)
    status = _record_failure(spec, status, cause, charged=charged, progressed=progressed, now=now)
    message = cause.message if cause.failure_class is FailureClass.RUN_CHANGED else _describe_failure(cause)
    if action is RuleAction.FAIL:
        return finish.fail(observed, status, now, cause.failure_class, message)
    if charged and (limit := _find_exceeded_limit(spec, status, cause, message)) is not None:
        return _fail_or_skip_restore(observed, status, cause, *limit, pods_to_replace, now)
    if choice is Conclusion.FAIL:
        message = f"{_describe_repetition(status, cause)}; last: {message}"
        status = faults.blame_program(status, cause.failure_class)
        return _fail_or_skip_restore(observed, status, cause, "ProgramError", message, pods_to_replace, now)

    was_training = progressed or cause.failure_class is FailureClass.STRAGGLER
    delay = timing.restart_delay(status.without_progress, charged=charged, progressed=was_training)
    if choice is not None:
        experiment = choice if isinstance(choice, Experiment) else escalation.RESTART
        status, action_text = _start_experiment(observed, status, cause, current, experiment, now)
        message += action_text
        if is_free or (current.symptom in escalation.PROGRAM_SYMPTOMS and experiment != escalation.RESTART):
            delay = timedelta(0)  # Waiting helps only with an error that may pass.
        elif retries is not None:
            delay = timing.outage_delay(retries)
            message += "; an outage counts against spec.recovery.budget only after an hour" if retries else ""
    status = _record_response(status, cause.failure_class)
    delay = max(delay, timing.count_remaining_backoff(status, now))  # Losing a pod must not shorten a back-off.
    status = replace(status, recoveries=status.recoveries + 1)
    status = _record_lost_position(observed, status, cause, source)
    return _start_next_incarnation(observed, status, cause.failure_class, message, source, pods_to_replace, delay, now)


def _record_lost_position(observed: ObservedJob, status: Status, cause: MemberFailure, source: Source) -> Status:
    if source is not Source.INCOMPLETE or status.last_recovery is None:
        return status
    why = fallback.describe_change(cause, _describe_failure(cause), SourceFault.LOST_POSITION, source)
    last = status.last_recovery.add_fallback(fallback.find_restored_method(observed), why[:MAX_CAUSE_LENGTH])
    return replace(status, last_recovery=last)


def _start_experiment(
    observed: ObservedJob,
    status: Status,
    cause: MemberFailure,
    current: Occurrence,
    experiment: Experiment,
    now: datetime,
) -> tuple[Status, str]:
    """Return the status with the experiment, and clauses that describe it and each begin with "; "."""
    text = faults.describe_experiment(observed, experiment)
    if faults.needs_preflight(status, cause):
        status = replace(status, preflight=PreflightState.REQUESTED)
        text += "; no rank stands out, so all pods get the preflight check"
    return faults.start_experiment(observed, status, cause, current, experiment, now), text


def _fail_or_skip_restore(
    observed: ObservedJob,
    status: Status,
    cause: MemberFailure,
    reason: str,
    message: str,
    pods_to_replace: tuple[str, ...],
    now: datetime,
) -> Plan:
    """Fail the job with this reason and message, unless its script first gets a start as under torchrun."""
    # Whoever has updated a job has asked it to continue, and may correct it again.
    if update.has_been_updated(status) or not torchrun_fallback.may_help(observed, status, cause):
        return finish.fail(observed, status, now, reason, message)
    history = SourceHistory(
        requires_exact=observed.job.run.require_exact, repeats_little=torchrun_fallback.repeats_little(observed, status)
    )
    source = choose_source(history, SourceFault.KEEPS_FAILING)
    if source is Source.STOP:
        return finish.fail(observed, status, now, reason, f"{message}. {torchrun_fallback.describe_refusal(observed)}")
    message = _describe_failure(cause)
    status = replace(torchrun_fallback.begin(status, cause, message), recoveries=status.recoveries + 1)
    message = f"{message}; {torchrun_fallback.DESCRIPTION}"
    delay = timedelta(0)
    return _start_next_incarnation(observed, status, cause.failure_class, message, source, pods_to_replace, delay, now)


def _record_failure(
    spec: Spec, status: Status, cause: MemberFailure, *, charged: bool, progressed: bool, now: datetime
) -> Status:
    usage = budget.charge(spec, status, charged=charged, progressed=progressed, now=now)
    recovery = _build_recovery(status, cause, now)
    last = status.last_recovery
    reached = cause.step if cause.step is not None else recovery.step or 0
    has_no_step = last is not None and not progressed and reached <= (last.restored_step or 0)
    if last is not None and has_no_step and last.recover_seconds is None and (last.step or 0) > (recovery.step or 0):
        # This recovery has to repeat the steps that the last one has lost.
        recovery = replace(recovery, step=last.step, step_is_lower_bound=last.step_is_lower_bound)
        status = replace(status, last_recovery=replace(last, lost_steps=None))
    return replace(
        status,
        last_recovery=recovery,
        earlier_recoveries=_archive_last_recovery(status),
        charges=usage.charges,
        charged_step=usage.committed_step,
        without_progress=usage.without_progress,
        attempts=status.attempts + charged,
    )


def _record_response(status: Status, failure_class: FailureClass) -> Status:
    if status.last_recovery is None or not (history := faults.list_history(status, failure_class)):
        return status
    if history[-1].incarnation != status.incarnation and failure_class is not FailureClass.STRAGGLER:
        return status
    return replace(status, last_recovery=replace(status.last_recovery, response=history[-1].response))


def _find_exceeded_limit(spec: Spec, status: Status, cause: MemberFailure, message: str) -> tuple[str, str] | None:
    """Return the reason and the message with which the job fails because it has failed too often, or None."""
    if (outcome := torchrun_fallback.describe_failure(status, cause)) is not None:
        return "ProgramError", outcome
    if len(status.charges) > spec.max_failures:
        failures = format_count(len(status.charges), "failure")
        limit = f"{failures}, but spec.recovery.budget.failures is {spec.max_failures}"
        return "BudgetExhausted", f"{limit}; last: {message}"
    has_never_started = cause.is_before_trainer and not progress.has_run(status)
    if has_never_started and status.attempts >= startup.MAX_ATTEMPTS and not spec.has_rule_for(cause.failure_class):
        return startup.START_FAILED, f"the job has not started in {status.attempts} attempts; last: {cause.message}"
    return None


def _describe_repetition(status: Status, cause: MemberFailure) -> str:
    if status.finished and status.without_progress < 2:
        return "the error is the program's and other workers have finished, so the job is not restarted"
    step = f" at step {cause.step}" if cause.step is not None else ""
    error = "for lack of memory" if cause.failure_class is FailureClass.OOM else f"with the same error{step}"
    obstacle = faults.find_obstacle(status, cause.failure_class)
    count = f"{status.without_progress} failures in a row without progress, the last two"
    if status.without_progress <= 2:
        count = "2 failures in a row"
    note = f" (no other node could be tried: {obstacle})" if obstacle else ""
    return f"{count} {error}, so the job is not restarted{note}"


def _start_next_incarnation(
    observed: ObservedJob,
    status: Status,
    failure_class: FailureClass,
    message: str,
    source: Source,
    pods_to_replace: tuple[str, ...],
    delay: timedelta,
    now: datetime,
    *,
    failed_method: RecoveryMode | None = None,
) -> Plan:
    incarnation = status.incarnation + 1
    members = membership.choose_members(observed, pods_to_replace)
    when = f" in {int(delay.total_seconds())} s" if delay else ""
    message += membership.describe_change(observed, members)
    # Only restarts after a failure have a number, which is the job's count of recoveries.
    is_counted = status.recoveries > observed.job.status.recoveries
    message += f"; restart {status.recoveries} begins{when}" if is_counted else f"; all ranks start again{when}"
    use = memory.choose_snapshot_use(observed, status, members, pods_to_replace)
    status = record_source(status, source, use, failed_method)
    if failure_class is FailureClass.HARDWARE:
        status = replace(status, preflight=None)
    reason = "GracefulRestart" if graceful_stop.is_restart_graceful(observed) else "Restarting"
    status = set_job_condition(observed, status, ConditionType.RUNNING, False, reason, message, now)
    status = clear_warnings(replace(status, restore_reason=None, restore_message=None), WarningType.RESTART)
    if (request := status.replacement) is not None and set(request.pods) <= set(pods_to_replace):
        status = replace(status, replacement=None)
    status = replace(
        status,
        incarnation=incarnation,
        members=members,
        replacing=membership.extend_replacing(observed, members, pods_to_replace),
        restart_after=now + delay if delay else None,
    )
    return Plan(status=status, events=(Event(failure_class, message, warning=True),), requeue_at=now, reason=message)


def _build_recovery(status: Status, cause: MemberFailure, now: datetime) -> Recovery:
    reported_step = status.progress.step if status.progress is not None else None
    if (last := status.last_recovery) is not None and last.recover_seconds is None and last.lost_steps is None:
        reported_step = max(reported_step or 0, last.step or 0) or reported_step  # Nothing has been restored since.
    since = status.goodput.since  # A failure cannot be older than the activity that it interrupted.
    max_age = max(now - since, MAX_FAILURE_AGE) if since is not None else MAX_FAILURE_AGE
    age = timedelta(seconds=min(cause.age_seconds, max_age.total_seconds()))
    return Recovery(
        incarnation=status.incarnation,
        cause=cause.message[:MAX_CAUSE_LENGTH],
        failure_class=cause.failure_class,
        failed_at=now - age,
        detect_seconds=round(age.total_seconds(), 3),
        rank=cause.rank,
        pod=cause.pod or None,
        node=cause.node,
        exit_code=cause.exit_code,
        pause_location=cause.pause_location,
        oom_kill=cause.is_oom_kill,
        step=cause.step if cause.step is not None else reported_step,
        step_is_lower_bound=not cause.is_step_exact and (cause.rank is None or reported_step is not None),
        traceback=shorten_traceback(cause.traceback, MAX_TRACEBACK_LENGTH) if cause.traceback else None,
    )


def _archive_last_recovery(status: Status) -> tuple[Recovery, ...]:
    """Return the earlier recoveries with the last one added. The oldest lose their tracebacks first."""
    if (last := status.last_recovery) is None:
        return status.earlier_recoveries
    last = replace(
        last,
        cause=last.cause[:MAX_EARLIER_CAUSE_LENGTH],
        fallback=last.fallback and last.fallback[:MAX_EARLIER_CAUSE_LENGTH],
        traceback=last.traceback and keep_last_lines(last.traceback, MAX_EARLIER_TRACEBACK_LENGTH),
    )
    newest_first = []
    length = 0
    for recovery in reversed((*status.earlier_recoveries, last)[-MAX_EARLIER_FAILURES:]):
        length += len(recovery.traceback or "")
        newest_first.append(recovery if length <= MAX_EARLIER_TRACEBACKS_LENGTH else replace(recovery, traceback=None))
    return tuple(reversed(newest_first))


def _record_node_failure(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> Status:
    """Record the faults that need no experiment: a lost node, and a pod that should start on another node."""
    if cause.node is None:
        return status
    if cause.is_before_trainer:
        return faults.add_node_failure(status, NodeFailure(cause.node, FailureClass.IMAGE, now, Evidence.LEFT), now)
    if not cause.node_at_fault or cause.failure_class is not FailureClass.NODE:
        return status
    if cause.node in observed.not_ready_nodes:
        return faults.add_node_failure(status, NodeFailure(cause.node, FailureClass.NODE, now, Evidence.CONFIRMED), now)
    was_rejected = any(pod.uid == cause.pod_uid and pod.lost and not pod.deleting for pod in observed.pods)
    # A pod cannot end while its volume hangs. If the job hears from another pod there, the node is up.
    neighbors = (pod for pod in observed.pods if pod.node == cause.node and pod.uid != cause.pod_uid)
    if not was_rejected and (find_warning(status, WarningType.VOLUME) or any(map(group.is_ready, neighbors))):
        return status
    return faults.add_node_failure(status, NodeFailure(cause.node, FailureClass.NODE, now, Evidence.LEFT), now)
