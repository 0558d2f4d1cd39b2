"""The entry point of the planner: given the observed state of one job, decide its next status and actions.

The reconciler calls `plan` whenever the job, a pod or an agent's report changes. `plan` is pure and level-triggered: it
looks only at the current state, so a lost, repeated or late event does no harm. `_decide` lists the cases in order of
priority. A typical job goes through them like this:

1. `_admit` checks the spec and the volume, and records incarnation 1. An incarnation is one process group.
2. `_reconcile_group` creates the Service, the claim and the pods. When the agents of all members have connected, it
   sends each one its group rank and the rendezvous address, and they start their ranks.
3. When a member fails, `_handle_failures` finds the root cause, and `restart` records the next incarnation or fails
   the job. Step 2 then replaces dead pods and forms the new group. Healthy pods are reused.
4. When all members have finished, `upload` stores any outputs, and `finish` judges the result and later cleans up.

Intent is recorded first. A plan that starts a new incarnation or ends the job has no actions; it only changes the
status and requeues the job. The next plan acts on the written status. The operator can therefore crash at any point
without charging a failure twice or leaving a restart half done.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import SECONDARY_FAILURE_DELAY_SECONDS
from disttrain_operator.core import admission, conditions, timing
from disttrain_operator.core.actions import Action, Assign, CreateClaim, CreateService, DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.diagnosis import (
    attempt,
    bugs,
    devices,
    evidence,
    failure,
    faults,
    findings,
    first_step,
    hangs,
    restart_safety,
    standby,
    volume_hang,
)
from disttrain_operator.core.diagnosis.escalation import LINK_CLASSES, PROGRAM_SYMPTOMS, Conclusion
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.lifecycle import (
    etcd_rollback,
    expansion,
    finish,
    gang,
    orphans,
    queueing,
    refusal,
    runtime,
    startup,
    upload,
    waiting,
)
from disttrain_operator.core.model import ObservedJob, Pod, Status
from disttrain_operator.core.recovery import (
    avoidance,
    elastic,
    exactness,
    hold,
    membership,
    preflight,
    replacement,
    restart,
    same_image,
    update,
    upgrade,
)
from disttrain_operator.core.reporting import goodput, recoverable
from disttrain_operator.core.reporting.checkpoints import update_committed
from disttrain_operator.core.reporting.events import list_events
from disttrain_operator.core.reporting.readiness import next_claim_warning, next_connect_warning, next_scheduler_warning
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.reporting.strategy import update_strategy_warning
from disttrain_operator.core.reporting.summary import update_conditions, update_summary
from disttrain_operator.core.warnings import clear_warnings
from disttrain_operator.core.wording import format_count
from disttrain_operator.core.workers import (
    graceful_stop,
    group,
    launch,
    node_health,
    program,
    progress,
    silence,
    versions,
)
from disttrain_operator.core.workers.members import (
    all_member_pods,
    default_members,
    find_bucket_problem,
    member_indices,
)

_KUBELET_REASON_SECONDS = 5.0
"""How long to wait for the kubelet to report why it ended a pod. That takes about a second after the exit."""
_EXIT_SECONDS = 10.0
"""How long a process that has closed its connections may need to exit on a busy node."""
_ROOT_CAUSE_POLL = timedelta(seconds=SECONDARY_FAILURE_DELAY_SECONDS)
"""The requeue interval while the root cause is unknown. The kubelet checks its containers equally often."""
_WRITE_DELAY = timedelta(seconds=0.1)
"""How long to postpone writes after a secondary failure. The root cause is usually reported within milliseconds."""


def plan(observed: ObservedJob, now: datetime) -> Plan:
    """Decide what to do about one job.

    Args:
        observed: The job, its pods, their agents' reports and the other observed state.
        now: The current time. The planner never reads a clock.

    Returns:
        The status to write, the actions to execute after that, the events to record, and when to plan again.
    """
    limited = queueing.limit_to_quota(observed)
    decision = queueing.apply_admission(observed, startup.limit_wait(limited, _decide(limited, now), now), now)
    decision = avoidance.bar_nodes(limited, decision, now)
    status = _update_derived_fields(observed, decision.status, now)
    if decision.requeue_at != now:  # Otherwise the status is written first.
        decision = replace(decision, actions=(*decision.actions, *membership.answer_sigterms(observed, status)))
    if (deadline := gang.compute_drain_deadline(status, observed.gang)) is not None and deadline > now:
        decision = replace(decision, requeue_at=timing.earliest(decision.requeue_at, deadline))
    events = (*decision.events, *node_health.list_events(observed, status, now))
    return replace(decision, status=status, events=events + list_events(observed.job.status, status))


def _decide(observed: ObservedJob, now: datetime) -> Plan:
    """Handle the first case that applies to the job."""
    job = observed.job
    status = observed.job.status
    if job.deleting or job.spec.managed_by not in (None, admission.CONTROLLER_NAME):
        return Plan(status=status, reason="the job is being deleted or is managed by another controller")
    if finish.is_finished(status):
        return finish.clean_up(observed, now)
    if job.has_unsupported_status:
        return refusal.fail_for_unsupported_status(observed, now)
    if job.spec.suspend:
        return finish.suspend(observed, now)
    decision = runtime.record_copy(observed, now) or refusal.keep_suspended(observed, now)
    if (
        decision := decision or refusal.fail_if_refused(observed, now) or orphans.remove_orphans(observed, now)
    ) is not None:
        return decision
    if status.incarnation == 0:
        return _admit(observed, now)
    decision = hold.fail_if_expired(observed, now) or _store_outputs(observed, now)
    decision = decision or queueing.wait_for_admission(observed, status, now)
    if (decision := decision or _resume(observed, now)) is not None:
        return decision
    if (deadline := timing.active_deadline(job)) is not None and deadline <= now:
        message = f"active for longer than spec.activeDeadlineSeconds ({_to_seconds(job.spec.active_deadline)} s)"
        return finish.fail(observed, progress.apply_reports(observed, now), now, "DeadlineExceeded", message)
    if (pod := etcd_rollback.find_pod_ahead(observed)) is not None:
        return etcd_rollback.skip_incarnations(observed, pod, now)
    return (
        update.begin(observed, now)
        or hold.wait(observed, now)
        or hold.hold_instead_of_failing(observed, _recover(observed, now), now)
        or update.replace_stale_pods(observed, now)
        or same_image.enforce_first_image(observed, now)
        or upgrade.replace_older_pods(observed, now)
        or _reconcile_group(observed, now)
    )


def _store_outputs(observed: ObservedJob, now: datetime) -> Plan | None:
    """Continue with a job whose program has finished, which needs no quota. Return None for any other job."""
    return upload.reconcile(observed, now) if observed.job.status.outputs else None


def _resume(observed: ObservedJob, now: datetime) -> Plan | None:
    """Start a job again that has given up its pods. Return None for any other job."""
    status = observed.job.status
    if waiting.is_waiting(status):
        return waiting.resume_when_due(observed, now)
    return finish.resume(observed, status, now) if finish.was_suspended(status) else None


def _recover(observed: ObservedJob, now: datetime) -> Plan | None:
    """Respond to whatever keeps the group from training. Return None if nothing does."""
    if failures := (*failure.find_failures(observed), *failure.find_replaceable_terminating_members(observed)):
        return _handle_failures(observed, failures, now)
    if (message := launch.describe_incomplete_group(observed)) is not None:
        return finish.fail(observed, progress.apply_reports(observed, now), now, FailureClass.LAUNCH, message)
    finding = findings.find_failure(observed, now)
    if volume_hang.list_affected_members(observed) and (finding is None or finding.failure_class is FailureClass.HANG):
        # Stalls and timeouts are acted on when the volume responds, if they still hold.
        return _respond_to_hung_mount(observed, now)
    if isinstance(result := finding or findings.respond_to_straggler(observed, now), MemberFailure):
        cause = devices.explain_failure(observed, result)
        return restart.restart_or_fail(observed, cause, _find_pods_to_replace(observed, ()), now)
    return result or _check_method(observed, now)


def _respond_to_hung_mount(observed: ObservedJob, now: datetime) -> Plan | None:
    """Replace the pods whose mount hangs. Once that has been tried, the job waits, because a restart would not help."""
    if (cause := volume_hang.find_hung_mount(observed, now)) is None:
        return None
    if faults.choose_response(observed, progress.apply_reports(observed, now), cause, now)[1] is Conclusion.RETRY:
        return None
    decision = _handle_failures(observed, (cause,), now)
    # The time limit starts again, because a rule may keep the pods.
    return replace(decision, status=clear_warnings(decision.status, WarningType.VOLUME))


def _check_method(observed: ObservedJob, now: datetime) -> Plan | None:
    """Restart the group if its recovery will not lead to a step, although no rank has failed."""
    if observed.job.status.snapshot_use is None and program.has_resumed(observed.job.spec, observed.job.status):
        return None
    status = progress.apply_reports(observed, now)
    method = attempt.find_pending_method(observed, status)
    if method is None or (obstacle := attempt.describe_obstacle(observed, status, now)) is None:
        return None
    if update.is_pending(observed, status, now):  # The next method would give up the snapshot.
        return finish.fail(observed, status, now, update.FAILED, update.describe_failure(obstacle))
    pods = list(group.member_pods(observed).values())
    if pods:
        # A faulty device is more likely the cause than the snapshot. So is a link, if the ranks have waited before.
        cause = devices.explain_failure(observed, MemberFailure.from_pod(pods[-1], FailureClass.NETWORK, obstacle))
        if cause.node_at_fault or any(each.failure_class in LINK_CLASSES for each in status.occurrences):
            return restart.restart_or_fail(observed, cause, _find_pods_to_replace(observed, ()), now)
    return restart.fall_back(observed, method, obstacle, _find_pods_to_replace(observed, ()), now)


def _admit(observed: ObservedJob, now: datetime) -> Plan:
    """Reject the job or record its first incarnation. Nothing is created yet."""
    job = observed.job
    status = replace(observed.job.status, observed_generation=observed.job.generation)
    if finish.was_suspended(status):
        status = set_job_condition(observed, status, ConditionType.SUSPENDED, False, "Resumed", "resumed", now)
    if rejection := admission.find_rejection(observed):
        reason = rejection.reason
        message = rejection.message
        status = set_job_condition(observed, status, ConditionType.ADMITTED, False, reason, message, now)
        return Plan(status=status, requeue_at=now + timing.CLAIM_RETRY if rejection.retryable else None, reason=message)
    if (decision := queueing.wait_for_admission(observed, status, now)) is not None:
        return decision
    workers = format_count(job.spec.workers, "worker")
    placement = admission.describe_placement(admission.apply_claim_access_modes(job, observed.claim))
    message = f"accepted: {workers}; {placement}" if placement else f"accepted: {workers}"
    status = set_job_condition(observed, status, ConditionType.ADMITTED, True, "Accepted", message, now)
    return Plan(
        status=replace(status, incarnation=1, start_time=now, members=default_members(job)),
        requeue_at=now,
        reason=f"start with {workers}",
    )


def _reconcile_group(observed: ObservedJob, now: datetime, *, observe_only: bool = False) -> Plan:
    """Update the status of the current incarnation, and create or assign whatever it lacks.

    With `observe_only`, which is set while a failure is being diagnosed, the only actions are graceful stop requests.
    """
    job = observed.job
    status = progress.apply_reports(observed, now)
    existing = {pod.uid for pod in observed.pods}
    status = replace(status, replacing=tuple(uid for uid in status.replacing if uid in existing))
    status = standby.record_failures(observed, status, now)
    status = gang.update_timeout(observed, update_conditions(observed, status, now), now)

    if len(status.finished) == len(member_indices(job)):
        return upload.begin_or_conclude(observed, exactness.update_exactness(observed, status, now), now)
    wait = replacement.Wait() if observe_only else replacement.advance(observed, status, now)
    if isinstance(wait, Plan):
        return wait
    if not observe_only and (verdict := preflight.find_verdict(observed, now)) is not None:
        return preflight.continue_check(observed, status, verdict, now)
    startup_deadline = None if progress.has_run(status) else timing.startup_deadline(job)
    if startup_deadline is not None and startup_deadline <= now:
        return finish.fail(observed, status, now, "StartupDeadlineExceeded", _describe_slow_start(observed, status))
    resize = None if observe_only else elastic.propose_resize(observed, status, now)
    if resize is not None and resize.at <= now:
        return elastic.start_resize(observed, status, resize.members, now)
    if not observe_only and status.gang.release_at is not None and status.gang.release_at <= now:
        return gang.release_pods(observed, status, now)

    backing_off = timing.is_backing_off(status, now)
    saving = graceful_stop.find_saving_pods(observed)
    actions: list[Action] = []
    if not observe_only:
        # Agents start their ranks when an assignment contains a membership. Until then they wait.
        mismatch = group.describe_process_mismatch(observed) or versions.describe_mismatch(observed)
        must_wait = bool(backing_off or saving or preflight.is_due(observed) or mismatch)
        must_wait = must_wait or volume_hang.is_blocking_restart(observed) or replacement.is_blocking_start(observed)
        actions += _create_service_and_claim(observed)
        actions += expansion.expand_claim(observed)
        actions += group.reconcile_pods(observed, now)
        must_wait = must_wait or update.is_blocking_start(observed)
        actions += update.refresh_mounts(observed)
        members = None if must_wait else group.build_membership(observed, launch.count_completed_launches(observed))
        actions += replacement.assign_transfers(observed, wait, group.assign_agents(observed, members))
        actions += launch.release_launchers(observed)
        if (leaving := membership.find_member_to_move(observed, status)) is not None:
            actions.append(DeletePod(leaving.name, leaving.uid))
    actions += graceful_stop.request_stops(observed)
    if not any(isinstance(action, Assign) for action in actions):  # An agent keeps only its latest assignment.
        actions += findings.release_ranks(observed)

    pause_deadline = findings.compute_pause_deadline(status)
    requeue_at = timing.earliest(
        status.restart_after if backing_off else None,
        timing.active_deadline(job),
        startup_deadline,
        wait.until,
        None if observe_only else status.gang.release_at,
        standby.next_requeue(observed, status, now),
        _find_next_diagnosis(observed, now),
        attempt.next_timeout_check(observed, status, now),
        None if observe_only else volume_hang.compute_mount_deadline(status, now),
        pause_deadline if pause_deadline is not None and pause_deadline > now else None,
        first_step.next_warning(observed, status, now),
        next_connect_warning(observed, now),
        next_claim_warning(observed, status, now),
        next_scheduler_warning(observed, status, now),
        resize.at if resize is not None else None,
    )
    reason = _describe_group(status, backing_off, saving)
    return Plan(status=status, actions=tuple(actions), requeue_at=requeue_at, reason=reason)


def _find_next_diagnosis(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return when the present evidence will be enough to act on, if no report changes it."""
    diagnosis = evidence.diagnose(observed)
    seconds = diagnosis and diagnosis.remaining_seconds, silence.count_seconds_to_next_change(observed)
    limit = timing.MAX_BACKOFF.total_seconds()  # A wrong report must not overflow a date.
    return timing.earliest(*(now + timedelta(seconds=min(each, limit)) for each in seconds if each and each > 0))


def _handle_failures(observed: ObservedJob, failures: tuple[MemberFailure, ...], now: datetime) -> Plan:
    """Restart the group or fail the job, unless a better explanation or a last checkpoint may still arrive.

    When one rank dies, its peers fail with network errors, and these secondary failures are often reported first. The
    root cause decides which rule applies and whether the budget is charged, so it is worth a short wait.
    """
    cause = failure.find_root_cause(failures)
    kubelet_may_explain = cause.seconds_ago < _KUBELET_REASON_SECONDS
    if kubelet_may_explain and (killed := failure.find_unexplained_kill(observed, cause)):
        return _wait_for(observed, killed, cause, now)
    if cause.failure_class is FailureClass.RECOVERY and attempt.find_pending_method(observed, observed.job.status):
        return restart.restart_or_fail(observed, cause, _find_pods_to_replace(observed, failures), now)
    if cause.is_secondary:
        if suspects := failure.find_suspects(observed):
            lost = failure.find_lost_members(observed)
            if not lost:
                return _wait_for(observed, suspects, cause, now)
            cause = lost[0]
            failures = (*failures, *lost)
        elif kubelet_may_explain and (stopped := failure.find_stopped_members(observed)):
            return _wait_for(observed, stopped, cause, now)
        elif cause.seconds_ago < SECONDARY_FAILURE_DELAY_SECONDS and (
            running := failure.find_running_members(observed)
        ):
            return _wait_without_writing(observed, running, cause, now) or _wait_for(observed, running, cause, now)
    if awaited := failure.find_last_saving_members(observed) or _find_members_to_compare(observed, cause):
        return _wait_for(observed, awaited, cause, now)
    cause = devices.explain_failure(observed, hangs.explain_timeout(observed, cause))
    return restart.restart_or_fail(observed, cause, _find_pods_to_replace(observed, failures), now)


def _find_members_to_compare(observed: ObservedJob, cause: MemberFailure) -> tuple[Pod, ...]:
    """Return the members that may be about to finish, or to report an error that has occurred before."""
    signatures = {each.signature for each in observed.job.status.occurrences}
    has_program_error = any(each.symptom in PROGRAM_SYMPTOMS for each in observed.job.status.occurrences)
    if has_program_error and cause.failure_class is FailureClass.NETWORK and cause.seconds_ago < _EXIT_SECONDS:
        return failure.find_running_members(observed)
    # After a bug in the final save, the others are about to finish, and a restart would need new pods for them.
    saved_steps = {pod.report.checkpoint.step for pod in observed.pods if pod.report and pod.report.checkpoint}
    if cause.step in saved_steps and bugs.is_bug(cause.message) and cause.seconds_ago < _EXIT_SECONDS:
        return failure.find_running_members(observed)
    is_recent = cause.exit_code is not None and cause.seconds_ago < SECONDARY_FAILURE_DELAY_SECONDS
    if not is_recent or faults.compute_signature(cause) not in signatures:
        return ()
    return tuple(pod for pod in failure.find_running_members(observed) if pod.node != cause.node)


def _wait_for(observed: ObservedJob, pods: tuple[Pod, ...], cause: MemberFailure, now: datetime) -> Plan:
    """Postpone the restart, but keep the status up to date."""
    decision = _reconcile_group(observed, now, observe_only=True)
    requeue_at = timing.earliest(decision.requeue_at, now + _ROOT_CAUSE_POLL)
    return replace(decision, requeue_at=requeue_at, reason=_describe_wait(pods, cause))


def _wait_without_writing(
    observed: ObservedJob, pods: tuple[Pod, ...], cause: MemberFailure, now: datetime
) -> Plan | None:
    """Postpone the restart and leave the status unchanged, because a write would delay handling the awaited report.

    Returns None after `_WRITE_DELAY`, and if a member has exited, because a termination message does not age.
    """
    remaining = _WRITE_DELAY - timedelta(seconds=cause.seconds_ago)
    if remaining <= timedelta(0) or any(pod.exit is not None for pod in all_member_pods(observed)):
        return None
    requeue_at = now + min(remaining, _WRITE_DELAY)
    return Plan(status=observed.job.status, requeue_at=requeue_at, reason=_describe_wait(pods, cause))


def _find_pods_to_replace(observed: ObservedJob, failures: tuple[MemberFailure, ...]) -> tuple[str, ...]:
    """Return the UIDs of exited, lost and terminating members. A pod in which only ranks have failed is reused."""
    lost = {f.pod_uid for f in failures if f.failure_class in (FailureClass.NODE, FailureClass.POD)}
    return tuple(p.uid for p in all_member_pods(observed) if p.exit or p.lost or p.deleting or p.uid in lost)


def _create_service_and_claim(observed: ObservedJob) -> list[Action]:
    actions: list[Action] = [] if observed.service_exists else [CreateService()]
    claim = observed.job.spec.claim
    if claim is not None and claim.size is not None and observed.claim is None:
        actions.append(CreateClaim(claim))
    return actions


def _update_derived_fields(observed: ObservedJob, status: Status, now: datetime) -> Status:
    """Update the status fields that follow from the decision in the same way in every case."""
    job = observed.job
    is_untouched = status is job.status
    if progress.has_new_checkpoint(observed, status):  # A group that is stopping or has failed can still commit one.
        status = update_committed(observed, status, now)
    if not is_untouched:
        status = hold.clear_if_suspended(update.track_revision(observed, status, now))
        status = faults.close_ended_faults(observed, status, now)
        status = queueing.update_queue_warning(observed, status, now)
        status = update_strategy_warning(job.run.strategy, status, now)
        status = recoverable.update_recoverable(observed, status, now)
        status = exactness.update_exactness(observed, status, now)
        status = restart_safety.update_restart_safety(observed, status)
    status = update_summary(observed, status, now)
    if status.incarnation != job.status.incarnation:
        status = replace(status, finished=())
    if is_untouched:
        return status
    # `kubectl wait` ignores a condition whose observedGeneration is older than the spec.
    status = replace(
        status, conditions=tuple(replace(c, observed_generation=job.generation) for c in status.conditions)
    )
    return replace(status, goodput=goodput.update_ledger(observed, status, now))


def _describe_wait(pods: tuple[Pod, ...], cause: MemberFailure) -> str:
    return f"{cause.message}; waiting for the state of {', '.join(pod.name for pod in pods)}"


def _describe_slow_start(observed: ObservedJob, status: Status) -> str:
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    detail = f": {ready.message}" if ready is not None else ""
    if (problem := find_bucket_problem(observed)) is not None:
        detail = f": the workers wait for the bucket: {problem.message}"
    seconds = _to_seconds(observed.job.spec.startup_deadline)
    return f"not running within spec.startupDeadlineSeconds ({seconds} s){detail}"


def _describe_group(status: Status, backing_off: bool, saving: tuple[Pod, ...]) -> str:
    if saving:
        return f"waiting for the ranks in {', '.join(pod.name for pod in saving)} to save and exit"
    if backing_off:
        return "backing off before the restart"
    running = conditions.find(status.conditions, ConditionType.RUNNING)
    if running is not None and running.status == "True":
        return running.message
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    return ready.message if ready is not None else "starting"


def _to_seconds(duration: timedelta | None) -> int:
    return int(duration.total_seconds()) if duration is not None else 0
