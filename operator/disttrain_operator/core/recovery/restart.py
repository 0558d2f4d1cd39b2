"""The response to a failure: record it, charge the budget, and start the next incarnation or fail the job.

`plan` calls this module once it has found the root cause. The resulting plan only changes the status. Pods are replaced
and agents are reassigned by the following reconcile.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import NEVER_CHARGED, FailureClass
from disttrain_contract.messages import RecoveryMode
from disttrain_contract.names import pod_name
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType, is_true
from disttrain_operator.core.diagnosis import (
    attempt,
    escalation,
    failure,
    faults,
    findings,
    source,
    uneven_steps,
    volume_hang,
)
from disttrain_operator.core.diagnosis.escalation import LINK_CLASSES, Conclusion, Experiment
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.diagnosis.source import SourceChoice, SourceFault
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
    Source,
    Spec,
    Status,
    Symptom,
)
from disttrain_operator.core.recovery import membership, update
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.reporting.tracebacks import shorten_traceback
from disttrain_operator.core.warnings import clear_warnings, find_warning
from disttrain_operator.core.wording import format_count, keep_last_lines
from disttrain_operator.core.workers import budget, graceful_stop, group, progress, relocation, step_times
from disttrain_operator.core.workers.members import all_member_pods, list_current_reports, member_indices

MAX_TRACEBACK_LENGTH = 4000
"""The number of characters at the end of a traceback that the status stores, so that they outlive the pod."""
MAX_EARLIER_CAUSE_LENGTH = 300
MAX_EARLIER_TRACEBACK_LENGTH = 2000
"""The same limits for a failure that is no longer the last one."""
MAX_EARLIER_TRACEBACKS_LENGTH = 16_000
"""The limit on all earlier tracebacks together, because the whole status is written every few seconds."""
MAX_FAILURE_AGE = timedelta(seconds=60)
"""The limit on a reported failure's age, unless the current goodput bucket has been open for longer."""


@dataclass(frozen=True, slots=True)
class _Explanation:
    """What is known about a failure before anything is decided.

    Attributes:
        cause: The root cause, with all that the other pods reveal about it.
        fault: What it says about the source of the state.
        method: The method of recovery that may have caused it.
        is_from_update: Whether it may be the fault of updated code that has made no step yet.
    """

    cause: MemberFailure
    fault: SourceFault = SourceFault.NONE
    method: RecoveryMode | None = None
    is_from_update: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class _Place:
    """Where the next attempt runs.

    Attributes:
        status: The status without the faults that have ended before this one.
        action: The action of the job's rule for the failure, or the default of its class.
        occurrence: The failure as the escalation sees it.
        response: The answer of the escalation, or None if no fault has to be located.
        has_progressed: Whether the job has made progress since its previous failure.
    """

    status: Status
    action: RuleAction
    occurrence: Occurrence
    response: Experiment | Conclusion | None
    has_progressed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _Charge:
    """What a failure costs.

    Attributes:
        is_charged: Whether it counts against the budget.
        is_free_experiment: Whether it does not count because the escalation limits such restarts by itself.
        outage_retries: How often an outage has been retried, if that is why it does not count.
    """

    is_charged: bool
    is_free_experiment: bool
    outage_retries: int | None


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The decision about a failure, from which the plan is built.

    Attributes:
        status: The status of the failed incarnation, with the record of the failure.
        reason: The reason of the event, or of the condition with which the job fails.
        message: Its message.
        choice: The source of the next incarnation, or None if the job fails.
        delay: The time until that incarnation may start.
    """

    status: Status
    reason: str
    message: str
    choice: SourceChoice | None = None
    delay: timedelta = timedelta(0)


def restart_or_fail(
    observed: ObservedJob, cause: MemberFailure, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Explain a failure, choose the source and the place of the next attempt, charge the budget and build the plan.

    Args:
        observed: The observed state.
        cause: The root cause.
        pods_to_replace: The UIDs of the members that cannot be reused.
        now: The current time.
    """
    status = progress.apply_reports(observed, now)
    explanation = _explain(observed, status, cause, now)
    cause = explanation.cause

    # The source comes before the place, because a fault that lies in the source says nothing about a pod or a node.
    choice = source.choose_after_failure(observed, status, cause, explanation.method, explanation.fault)
    if choice.source is Source.STOP:
        cause = replace(cause, failure_class=FailureClass.INEXACT, message=f"{cause.message}. {choice.why}")

    if choice.failed_method is not None:
        recorded = source.record_findings(observed, status, cause, choice.source)
        if choice.source in (Source.EARLIER, Source.OWN_RESUME):
            recorded = _record_discarded_steps(observed, recorded, cause)
        outcome = _give_up_attempt(recorded, choice, now, is_repeated=cause.repetition is not None)
    else:
        place = _choose_place(observed, status, cause, now)
        if place.response is Conclusion.TOLERATE:
            return findings.tolerate(place.status, cause, now)
        charged, charge = _charge_budget(observed, place, cause, now)
        ending = _find_ending(observed, charged, cause, place, charge)
        outcome = ending or _prepare_restart(observed, charged, cause, place, charge, choice, now)

    # Neither a rule nor the budget may end an updated job without its hold.
    if explanation.is_from_update and (outcome.choice is None or not update.deserves_retry(status, cause)):
        status = _record_failure(observed.job.spec, status, cause, charged=False, progressed=False, now=now)
        outcome = _Outcome(status, update.FAILED, update.describe_failure(cause.describe()))
    return _build_plan(observed, outcome, pods_to_replace, now)


def fall_back(
    observed: ObservedJob, method: RecoveryMode, why: str, pods_to_replace: tuple[str, ...], now: datetime
) -> Plan:
    """Restart all ranks, because `method` will not lead to a step although none of them has failed."""
    status = progress.apply_reports(observed, now)
    outcome = _give_up_attempt(status, source.choose_after_stall(status, method, why), now)
    return _build_plan(observed, outcome, pods_to_replace, now)


# Explain the failure


def _explain(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> _Explanation:
    cause = _add_unobserved_time(observed, _count_lost_pods(observed, _explain_move(observed, cause)), now)
    in_program = _explain_early_exit(observed, status, cause)
    if uneven := uneven_steps.explain(observed, in_program):
        return _Explanation(uneven)
    if update.is_pending(observed, status, now):  # The state was good, so none of it is given up.
        is_from_update = update.may_have_caused(observed, cause)
        return _Explanation(in_program if is_from_update else cause, is_from_update=is_from_update)
    method = None
    if not volume_hang.may_have_caused(observed, cause):
        method = attempt.find_failed_method(observed, status, cause)
    if method is None:
        cause = in_program
    has_returned = method is not None and _has_returned(observed, status, cause, now)
    return _Explanation(cause, source.classify_fault(status, cause, method, has_returned=has_returned), method)


def _count_lost_pods(observed: ObservedJob, cause: MemberFailure) -> MemberFailure:
    """Say so if the root cause is only one of several pods that are lost together."""
    if cause.failure_class not in (FailureClass.NODE, FailureClass.POD):
        return cause
    status = observed.job.status
    members = set(member_indices(observed.job))
    pods = (pod for pod in all_member_pods(observed) if not (pod.deleting or pod.lost))
    staying = {pod.index for pod in pods if not (cause.node_at_fault and pod.node == cause.node)}
    if not is_true(status.conditions, ConditionType.RUNNING) or len(lost := members - staying - {*status.finished}) < 2:
        return cause
    count = f"all {len(members)}" if lost == members else f"{len(lost)} of the {len(members)}"
    return replace(cause, message=f"{cause.message}; {count} {progress.PODS_ARE_LOST}")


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


# Decide


def _record_discarded_steps(observed: ObservedJob, status: Status, cause: MemberFailure) -> Status:
    """Count the steps since the restore among those that going back repeats, however far training has come."""
    reported = progress.find_progress(observed)
    reached = max(cause.step or 0, reported.step if reported is not None else 0)
    if (last := status.last_recovery) is None or last.recover_seconds is not None:  # It was a planned restart.
        return replace(status, resized_at_step=max(reached, status.resized_at_step or 0) or None, lost_steps=None)
    if reached <= (last.step or 0):
        return status
    return replace(status, last_recovery=replace(last, step=reached, step_is_lower_bound=not cause.is_step_exact))


def _give_up_attempt(status: Status, choice: SourceChoice, now: datetime, *, is_repeated: bool = False) -> _Outcome:
    """Restart from another source. The failure that has started the recovery remains the only one that counts."""
    method, why = choice.failed_method, choice.why[:MAX_CAUSE_LENGTH]
    assert method is not None
    if (last := status.last_recovery) is not None and last.recover_seconds is None:
        next_method = RecoveryMode.CHECKPOINT.value if source.leaves_snapshot(choice.source, method) else None
        last = replace(last, method=next_method, restored_step=None, source=None, lost_steps=None)
        status = replace(status, last_recovery=last.add_fallback(method, why))
    origin = "the snapshot" if method is RecoveryMode.MEMORY else "a checkpoint"
    message = f"the recovery from {origin} {'is repeated as a check' if is_repeated else 'has failed'}: {why}"
    return _Outcome(status, FailureClass.RECOVERY, message, choice, timing.count_remaining_backoff(status, now))


def _choose_place(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> _Place:
    status = faults.close_ended_faults(observed, status, now, cause.step)
    action = failure.select_action(observed.job, cause)
    if action is RuleAction.RESTART_GROUP and volume_hang.may_have_caused(observed, cause):
        action = RuleAction.IGNORE
    occurrence, response = faults.choose_response(observed, status, cause, now)
    may_escalate = action is RuleAction.RESTART_GROUP or occurrence.symptom is Symptom.HARDWARE
    return _Place(
        status=faults.record_failed_move(status, occurrence),
        action=action,
        occurrence=occurrence,
        response=response if may_escalate and cause.failure_class not in NEVER_CHARGED else None,
        has_progressed=faults.has_progressed(observed, status, cause, now),
    )


def _charge_budget(observed: ObservedJob, place: _Place, cause: MemberFailure, now: datetime) -> tuple[Status, _Charge]:
    """Return the status with the record of the failure, and what it has cost."""
    spec = observed.job.spec
    is_free, retries = False, None
    if place.response is not None and not spec.has_rule_for(cause.failure_class):
        # The escalation limits these restarts by itself, and a finding alone must not fail a job.
        is_finding = cause.symptom not in (None, Symptom.MISMATCH) or place.occurrence.symptom is Symptom.HARDWARE
        is_free = is_finding and isinstance(place.response, Experiment)
        retries = faults.count_outage_retries(place.status, place.occurrence, now)
    is_charged = place.action is RuleAction.RESTART_GROUP and not is_free and retries is None
    status = _record_node_failure(observed, place.status, cause, now)
    status = _record_failure(spec, status, cause, charged=is_charged, progressed=place.has_progressed, now=now)
    return status, _Charge(is_charged=is_charged, is_free_experiment=is_free, outage_retries=retries)


def _find_ending(
    observed: ObservedJob, status: Status, cause: MemberFailure, place: _Place, charge: _Charge
) -> _Outcome | None:
    """Return the outcome if a rule, the budget or the escalation allows no further restart with a restore."""
    message = _describe_failure(cause)
    if place.action is RuleAction.FAIL:
        return _Outcome(status, cause.failure_class, message)
    ending = _find_exceeded_limit(observed.job.spec, status, cause, message) if charge.is_charged else None
    if ending is None and place.response is Conclusion.FAIL:
        ending = "ProgramError", f"{_describe_repetition(status, cause)}; last: {message}"
        status = faults.blame_program(status, cause.failure_class)
    return ending and _try_without_restore(observed, _Outcome(status, *ending), cause)


def _try_without_restore(observed: ObservedJob, ending: _Outcome, cause: MemberFailure) -> _Outcome:
    """Return the ending, unless the job's script first gets a start as under torchrun."""
    status = ending.status
    # Whoever has updated a job has asked it to continue, and may correct it again.
    if update.has_been_updated(status) or not source.may_need_unprotected_start(observed, status, cause):
        return ending
    if source.choose_after_last_failure(observed, status) is Source.STOP:
        return replace(ending, message=f"{ending.message}. {source.describe_refused_start(observed)}")
    status = source.begin_unprotected_start(status, cause, cause.describe())
    status = replace(status, recoveries=status.recoveries + 1)
    message = f"{cause.describe()}; {source.UNPROTECTED_MESSAGE}"
    return _Outcome(status, cause.failure_class, message, SourceChoice(Source.UNPROTECTED))


def _find_exceeded_limit(spec: Spec, status: Status, cause: MemberFailure, message: str) -> tuple[str, str] | None:
    """Return the reason and the message with which the job fails because it has failed too often, or None."""
    if (outcome := source.describe_failed_start(status, cause)) is not None:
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


def _describe_failure(cause: MemberFailure) -> str:
    return cause.message if cause.failure_class is FailureClass.RUN_CHANGED else cause.describe()


def _prepare_restart(
    observed: ObservedJob,
    status: Status,
    cause: MemberFailure,
    place: _Place,
    charge: _Charge,
    choice: SourceChoice,
    now: datetime,
) -> _Outcome:
    """Count the restart, start the experiment of the escalation, and choose the delay."""
    message = _describe_failure(cause)
    was_training = place.has_progressed or cause.failure_class is FailureClass.STRAGGLER
    delay = timing.restart_delay(status.without_progress, charged=charge.is_charged, progressed=was_training)
    if place.response is not None:
        experiment = place.response if isinstance(place.response, Experiment) else escalation.RESTART
        message += faults.describe_experiment(observed, experiment)
        if faults.needs_preflight(status, cause):
            status = replace(status, preflight=PreflightState.REQUESTED)
            message += "; no rank stands out, so all pods get the preflight check"
        status = faults.start_experiment(observed, status, cause, place.occurrence, experiment, now)
        tests_program = place.occurrence.symptom in escalation.PROGRAM_SYMPTOMS and experiment != escalation.RESTART
        if charge.is_free_experiment or tests_program:
            delay = timedelta(0)  # Waiting helps only with an error that may pass.
        elif (retries := charge.outage_retries) is not None:
            delay = timing.outage_delay(retries)
            message += "; an outage counts against spec.recovery.budget only after an hour" if retries else ""
    status = replace(_record_response(status, cause.failure_class), recoveries=status.recoveries + 1)
    if choice.source is Source.INCOMPLETE and (last := status.last_recovery) is not None:
        method = attempt.find_restored_method(observed)
        status = replace(status, last_recovery=last.add_fallback(method, choice.why[:MAX_CAUSE_LENGTH]))
    delay = max(delay, timing.count_remaining_backoff(status, now))  # Losing a pod must not shorten a back-off.
    return _Outcome(status, cause.failure_class, message, choice, delay)


# Build the plan


def _build_plan(observed: ObservedJob, outcome: _Outcome, pods_to_replace: tuple[str, ...], now: datetime) -> Plan:
    """Fail the job, or record its next incarnation."""
    status, message, choice, delay = outcome.status, outcome.message, outcome.choice, outcome.delay
    if choice is None:
        return finish.fail(observed, status, now, outcome.reason, message)
    incarnation = status.incarnation + 1
    members = membership.choose_members(observed, pods_to_replace)
    when = f" in {int(delay.total_seconds())} s" if delay else ""
    message += membership.describe_change(observed, members)
    # Only restarts after a failure have a number, which is the job's count of recoveries.
    is_counted = status.recoveries > observed.job.status.recoveries
    message += (f"; automatic restart {status.recoveries} begins" if is_counted else "; all ranks start again") + when
    use = source.choose_snapshot_use(observed, status, members, pods_to_replace)
    status = source.record_source(status, choice.source, use, choice.failed_method)
    if outcome.reason == FailureClass.HARDWARE:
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
    return Plan(status=status, events=(Event(outcome.reason, message, warning=True),), requeue_at=now, reason=message)


# Record the failure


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
