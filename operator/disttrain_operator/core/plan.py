"""The entry point of the planner: given a snapshot of one job, decide its next status and actions.

The reconciler calls `plan` whenever the job, a pod or an agent's report changes. `plan` is pure and level-triggered: it
looks only at the current state, so a lost, repeated or late event does no harm. `_decide` lists the cases in order of
priority. A typical job goes through them like this:

1. `_admit` checks the spec and the volume, and records incarnation 1. An incarnation is one process group.
2. `_reconcile_group` creates the Service, the claim and the pods. When the agents of all members have connected, it
   sends each one its group rank and the rendezvous address, and they start their ranks.
3. When a member fails, `_handle_failures` finds the root cause, and `restart` records the next incarnation or fails
   the job. Step 2 then replaces dead pods and forms the new group. Healthy pods are reused.
4. When all members have finished, `finish` marks the job as succeeded and later cleans up.

Intent is recorded first. A plan that starts a new incarnation or ends the job has no actions; it only changes the
status and requeues the job. The next plan acts on the written status. The operator can therefore crash at any point
without charging a failure twice or leaving a restart half done.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import SECONDARY_FAILURE_DELAY_SECONDS
from disttrain_operator.core import (
    admission,
    avoidance,
    conditions,
    elastic,
    etcd_rollback,
    exactness,
    expansion,
    failure,
    fallback,
    faults,
    findings,
    finish,
    first_step,
    gang,
    goodput,
    graceful_stop,
    group,
    hangs,
    launch,
    membership,
    node_health,
    orphans,
    preflight,
    program,
    progress,
    queueing,
    recoverable,
    refusal,
    replacement,
    restart,
    runtime,
    standby,
    startup,
    timing,
    upgrade,
    versions,
    volume_hang,
    waiting,
)
from disttrain_operator.core.actions import Action, Assign, CreateClaim, CreateService, DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.escalation import LINK_CLASSES, Conclusion
from disttrain_operator.core.failure import MemberFailure
from disttrain_operator.core.members import all_member_pods, default_members, find_bucket_problem, member_indices
from disttrain_operator.core.model import ObservedJob, Pod, Status, Symptom
from disttrain_operator.core.status import (
    list_events,
    next_claim_warning,
    next_connect_warning,
    next_scheduler_warning,
    set_job_condition,
    update_committed,
    update_conditions,
    update_summary,
)
from disttrain_operator.core.warnings import clear_warnings
from disttrain_operator.core.wording import format_count

_KUBELET_REASON_SECONDS = 5.0
"""How long to wait for the kubelet to report why it ended a pod. That takes about a second after the exit."""
_EXIT_SECONDS = 10.0
"""How long a process that has closed its connections may need to exit on a busy node."""
_ROOT_CAUSE_POLL = timedelta(seconds=SECONDARY_FAILURE_DELAY_SECONDS)
"""The requeue interval while the root cause is unknown. The kubelet checks its containers equally often."""
_WRITE_DELAY = timedelta(seconds=0.1)
"""How long to postpone writes after a secondary failure. The root cause is usually reported within milliseconds."""


def plan(snapshot: ObservedJob, now: datetime) -> Plan:
    """Decide what to do about one job.

    Args:
        snapshot: The job, its pods, their agents' reports and the other observed state.
        now: The current time. The planner never reads a clock.

    Returns:
        The status to write, the actions to execute after that, the events to record, and when to plan again.
    """
    limited = queueing.limit_to_quota(snapshot)
    decision = queueing.apply_admission(snapshot, startup.limit_wait(limited, _decide(limited, now), now), now)
    decision = avoidance.bar_nodes(limited, decision, now)
    status = _update_derived_fields(snapshot, decision.status, now)
    if decision.requeue_at != now:  # Otherwise the status is written first.
        decision = replace(decision, actions=(*decision.actions, *membership.answer_sigterms(snapshot, status)))
    if (deadline := gang.compute_drain_deadline(status, snapshot.gang)) is not None and deadline > now:
        decision = replace(decision, requeue_at=timing.earliest(decision.requeue_at, deadline))
    events = (*decision.events, *node_health.list_events(snapshot, status, now))
    return replace(decision, status=status, events=events + list_events(snapshot.job.status, status))


def _decide(snapshot: ObservedJob, now: datetime) -> Plan:
    """Handle the first case that applies to the job."""
    job = snapshot.job
    status = snapshot.job.status
    if job.deleting or job.spec.managed_by not in (None, admission.CONTROLLER_NAME):
        return Plan(status=status, reason="the job is being deleted or is managed by another controller")
    if finish.is_finished(status):
        return finish.clean_up(snapshot, now)
    if job.has_unsupported_status:
        return refusal.fail_for_unsupported_status(snapshot, now)
    if job.spec.suspend:
        return finish.suspend(snapshot, now)
    decision = runtime.record_copy(snapshot, now) or refusal.keep_suspended(snapshot, now)
    if (
        decision := decision or refusal.fail_if_refused(snapshot, now) or orphans.remove_orphans(snapshot, now)
    ) is not None:
        return decision
    if status.incarnation == 0:
        return _admit(snapshot, now)
    if (decision := queueing.wait_for_admission(snapshot, status, now) or _resume(snapshot, now)) is not None:
        return decision
    if (deadline := timing.active_deadline(job)) is not None and deadline <= now:
        message = f"active for longer than spec.activeDeadlineSeconds ({_to_seconds(job.spec.active_deadline)} s)"
        return finish.fail(snapshot, progress.apply_reports(snapshot, now), now, "DeadlineExceeded", message)
    if (pod := etcd_rollback.find_pod_ahead(snapshot)) is not None:
        return etcd_rollback.skip_incarnations(snapshot, pod, now)
    return _recover(snapshot, now) or upgrade.replace_older_pods(snapshot, now) or _reconcile_group(snapshot, now)


def _resume(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Start a job again that has given up its pods. Return None for any other job."""
    status = snapshot.job.status
    if waiting.is_waiting(status):
        return waiting.resume_when_due(snapshot, now)
    return finish.resume(snapshot, status, now) if finish.was_suspended(status) else None


def _recover(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Respond to whatever keeps the group from training. Return None if nothing does."""
    if failures := (*failure.find_failures(snapshot), *failure.find_replaceable_terminating_members(snapshot)):
        return _handle_failures(snapshot, failures, now)
    if (message := launch.describe_incomplete_group(snapshot)) is not None:
        return finish.fail(snapshot, progress.apply_reports(snapshot, now), now, FailureClass.LAUNCH, message)
    finding = findings.find_failure(snapshot, now)
    if volume_hang.list_affected_members(snapshot) and (finding is None or finding.failure_class is FailureClass.HANG):
        # Stalls and timeouts are acted on when the volume responds, if they still hold.
        return _respond_to_hung_mount(snapshot, now)
    if isinstance(result := finding or findings.respond_to_straggler(snapshot, now), MemberFailure):
        return restart.restart_or_fail(snapshot, result, _find_pods_to_replace(snapshot, ()), now)
    return result or _check_method(snapshot, now)


def _respond_to_hung_mount(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Replace the pods whose mount hangs. Once that has been tried, the job waits, because a restart would not help."""
    if (cause := volume_hang.find_hung_mount(snapshot, now)) is None:
        return None
    if faults.choose_response(snapshot, progress.apply_reports(snapshot, now), cause, now)[1] is Conclusion.RETRY:
        return None
    decision = _handle_failures(snapshot, (cause,), now)
    # The time limit starts again, because a rule may keep the pods.
    return replace(decision, status=clear_warnings(decision.status, WarningType.VOLUME))


def _check_method(snapshot: ObservedJob, now: datetime) -> Plan | None:
    """Restart the group if its recovery will not lead to a step, although no rank has failed."""
    if snapshot.job.status.snapshot_use is None and program.has_resumed(snapshot.job.spec, snapshot.job.status):
        return None
    status = progress.apply_reports(snapshot, now)
    method = fallback.find_pending_method(snapshot, status)
    if method is None or (obstacle := fallback.describe_obstacle(snapshot, status, now)) is None:
        return None
    pods = list(group.member_pods(snapshot).values())
    if pods and any(each.failure_class in LINK_CLASSES for each in status.occurrences):
        # The ranks have waited for each other before, so the link is more likely the cause than the snapshot.
        cause = MemberFailure.from_pod(pods[-1], FailureClass.NETWORK, obstacle)
        return restart.restart_or_fail(snapshot, cause, _find_pods_to_replace(snapshot, ()), now)
    return restart.fall_back(snapshot, method, obstacle, _find_pods_to_replace(snapshot, ()), now)


def _admit(snapshot: ObservedJob, now: datetime) -> Plan:
    """Reject the job or record its first incarnation. Nothing is created yet."""
    job = snapshot.job
    status = replace(snapshot.job.status, observed_generation=snapshot.job.generation)
    if finish.was_suspended(status):
        status = set_job_condition(snapshot, status, ConditionType.SUSPENDED, False, "Resumed", "resumed", now)
    if rejection := admission.find_rejection(snapshot):
        reason = rejection.reason
        message = rejection.message
        status = set_job_condition(snapshot, status, ConditionType.ADMITTED, False, reason, message, now)
        return Plan(status=status, requeue_at=now + timing.CLAIM_RETRY if rejection.retryable else None, reason=message)
    if (decision := queueing.wait_for_admission(snapshot, status, now)) is not None:
        return decision
    workers = format_count(job.spec.workers, "worker")
    placement = admission.describe_placement(admission.apply_claim_access_modes(job, snapshot.claim))
    message = f"accepted: {workers}; {placement}" if placement else f"accepted: {workers}"
    status = set_job_condition(snapshot, status, ConditionType.ADMITTED, True, "Accepted", message, now)
    return Plan(
        status=replace(status, incarnation=1, start_time=now, members=default_members(job)),
        requeue_at=now,
        reason=f"start with {workers}",
    )


def _reconcile_group(snapshot: ObservedJob, now: datetime, *, observe_only: bool = False) -> Plan:
    """Update the status of the current incarnation, and create or assign whatever it lacks.

    With `observe_only`, which is set while a failure is being diagnosed, the only actions are graceful stop requests.
    """
    job = snapshot.job
    status = progress.apply_reports(snapshot, now)
    existing = {pod.uid for pod in snapshot.pods}
    status = replace(status, replacing=tuple(uid for uid in status.replacing if uid in existing))
    status = standby.record_failures(snapshot, status, now)
    status = gang.update_timeout(snapshot, update_conditions(snapshot, status, now), now)

    if len(status.finished) == len(member_indices(job)):
        return finish.succeed(snapshot, exactness.update_exactness(snapshot, status, now), now)
    wait = replacement.Wait() if observe_only else replacement.advance(snapshot, status, now)
    if isinstance(wait, Plan):
        return wait
    if not observe_only and (verdict := preflight.find_verdict(snapshot, now)) is not None:
        return preflight.continue_check(snapshot, status, verdict, now)
    startup_deadline = None if progress.has_run(status) else timing.startup_deadline(job)
    if startup_deadline is not None and startup_deadline <= now:
        return finish.fail(snapshot, status, now, "StartupDeadlineExceeded", _describe_slow_start(snapshot, status))
    resize = None if observe_only else elastic.propose_resize(snapshot, status, now)
    if resize is not None and resize.at <= now:
        return elastic.start_resize(snapshot, status, resize.members, now)
    if not observe_only and status.gang.release_at is not None and status.gang.release_at <= now:
        return gang.release_pods(snapshot, status, now)

    backing_off = timing.is_backing_off(status, now)
    saving = graceful_stop.find_saving_pods(snapshot)
    actions: list[Action] = []
    if not observe_only:
        # Agents start their ranks when an assignment contains a membership. Until then they wait.
        mismatch = group.describe_process_mismatch(snapshot) or versions.describe_mismatch(snapshot)
        must_wait = bool(backing_off or saving or preflight.is_due(snapshot) or mismatch)
        must_wait = must_wait or volume_hang.is_blocking_restart(snapshot) or replacement.is_blocking_start(snapshot)
        actions += _create_service_and_claim(snapshot)
        actions += expansion.expand_claim(snapshot)
        actions += group.reconcile_pods(snapshot, now)
        members = None if must_wait else group.build_membership(snapshot, launch.count_completed_launches(snapshot))
        actions += replacement.assign_transfers(snapshot, wait, group.assign_agents(snapshot, members))
        actions += launch.release_launchers(snapshot)
        if (leaving := membership.find_member_to_move(snapshot, status)) is not None:
            actions.append(DeletePod(leaving.name, leaving.uid))
    actions += graceful_stop.request_stops(snapshot)
    if not any(isinstance(action, Assign) for action in actions):  # An agent keeps only its latest assignment.
        actions += [*findings.release_ranks(snapshot)] or group.announce_transfers(snapshot)

    pause_deadline = findings.compute_pause_deadline(status)
    requeue_at = timing.earliest(
        status.restart_after if backing_off else None,
        timing.active_deadline(job),
        startup_deadline,
        wait.until,
        None if observe_only else status.gang.release_at,
        standby.next_requeue(snapshot, status, now),
        failure.next_silence_timeout(snapshot, now),
        fallback.next_timeout_check(snapshot, status, now),
        None if observe_only else volume_hang.compute_mount_deadline(status, now),
        pause_deadline if pause_deadline is not None and pause_deadline > now else None,
        first_step.next_warning(snapshot, status, now),
        next_connect_warning(snapshot, now),
        next_claim_warning(snapshot, status, now),
        next_scheduler_warning(snapshot, status, now),
        resize.at if resize is not None else None,
    )
    reason = _describe_group(status, backing_off, saving)
    return Plan(status=status, actions=tuple(actions), requeue_at=requeue_at, reason=reason)


def _handle_failures(snapshot: ObservedJob, failures: tuple[MemberFailure, ...], now: datetime) -> Plan:
    """Restart the group or fail the job, unless a better explanation or a last checkpoint may still arrive.

    When one rank dies, its peers fail with network errors, and these secondary failures are often reported first. The
    root cause decides which rule applies and whether the budget is charged, so it is worth a short wait.
    """
    cause = failure.find_root_cause(failures)
    kubelet_may_explain = cause.seconds_ago < _KUBELET_REASON_SECONDS
    if kubelet_may_explain and (killed := failure.find_unexplained_kill(snapshot, cause)):
        return _wait_for(snapshot, killed, cause, now)
    if cause.failure_class is FailureClass.RECOVERY and fallback.find_pending_method(snapshot, snapshot.job.status):
        return restart.restart_or_fail(snapshot, cause, _find_pods_to_replace(snapshot, failures), now)
    if cause.is_secondary:
        if suspects := failure.find_suspects(snapshot):
            lost = failure.find_lost_members(snapshot)
            if not lost:
                return _wait_for(snapshot, suspects, cause, now)
            cause = lost[0]
            failures = (*failures, *lost)
        elif kubelet_may_explain and (stopped := failure.find_stopped_members(snapshot)):
            return _wait_for(snapshot, stopped, cause, now)
        elif cause.seconds_ago < SECONDARY_FAILURE_DELAY_SECONDS and (
            running := failure.find_running_members(snapshot)
        ):
            return _wait_without_writing(snapshot, running, cause, now) or _wait_for(snapshot, running, cause, now)
    if awaited := failure.find_last_saving_members(snapshot) or _find_members_to_compare(snapshot, cause):
        return _wait_for(snapshot, awaited, cause, now)
    cause = hangs.explain_timeout(snapshot, cause)
    return restart.restart_or_fail(snapshot, cause, _find_pods_to_replace(snapshot, failures), now)


def _find_members_to_compare(snapshot: ObservedJob, cause: MemberFailure) -> tuple[Pod, ...]:
    """Return the members that may be about to report an error that has occurred before."""
    signatures = {each.signature for each in snapshot.job.status.occurrences}
    has_program_error = any(each.symptom is Symptom.EXCEPTION for each in snapshot.job.status.occurrences)
    if has_program_error and cause.failure_class is FailureClass.NETWORK and cause.seconds_ago < _EXIT_SECONDS:
        return failure.find_running_members(snapshot)
    is_recent = cause.exit_code is not None and cause.seconds_ago < SECONDARY_FAILURE_DELAY_SECONDS
    if not is_recent or faults.compute_signature(cause) not in signatures:
        return ()
    return tuple(pod for pod in failure.find_running_members(snapshot) if pod.node != cause.node)


def _wait_for(snapshot: ObservedJob, pods: tuple[Pod, ...], cause: MemberFailure, now: datetime) -> Plan:
    """Postpone the restart, but keep the status up to date."""
    decision = _reconcile_group(snapshot, now, observe_only=True)
    requeue_at = timing.earliest(decision.requeue_at, now + _ROOT_CAUSE_POLL)
    return replace(decision, requeue_at=requeue_at, reason=_describe_wait(pods, cause))


def _wait_without_writing(
    snapshot: ObservedJob, pods: tuple[Pod, ...], cause: MemberFailure, now: datetime
) -> Plan | None:
    """Postpone the restart and leave the status unchanged, because a write would delay handling the awaited report.

    Returns None after `_WRITE_DELAY`, and if a member has exited, because a termination message does not age.
    """
    remaining = _WRITE_DELAY - timedelta(seconds=cause.seconds_ago)
    if remaining <= timedelta(0) or any(pod.exit is not None for pod in all_member_pods(snapshot)):
        return None
    requeue_at = now + min(remaining, _WRITE_DELAY)
    return Plan(status=snapshot.job.status, requeue_at=requeue_at, reason=_describe_wait(pods, cause))


def _find_pods_to_replace(snapshot: ObservedJob, failures: tuple[MemberFailure, ...]) -> tuple[str, ...]:
    """Return the UIDs of exited, lost and terminating members. A pod in which only ranks have failed is reused."""
    lost = {f.pod_uid for f in failures if f.failure_class in (FailureClass.NODE, FailureClass.POD)}
    return tuple(p.uid for p in all_member_pods(snapshot) if p.exit or p.lost or p.deleting or p.uid in lost)


def _create_service_and_claim(snapshot: ObservedJob) -> list[Action]:
    actions: list[Action] = [] if snapshot.service_exists else [CreateService()]
    claim = snapshot.job.spec.claim
    if claim is not None and claim.size is not None and snapshot.claim is None:
        actions.append(CreateClaim(claim))
    return actions


def _update_derived_fields(snapshot: ObservedJob, status: Status, now: datetime) -> Status:
    """Update the status fields that follow from the decision in the same way in every case."""
    job = snapshot.job
    is_untouched = status is job.status
    if progress.has_new_checkpoint(snapshot, status):  # A group that is stopping or has failed can still commit one.
        status = update_committed(snapshot, status, now)
    if not is_untouched:
        status = faults.close_ended_faults(snapshot, status, now)
        status = queueing.update_queue_warning(snapshot, status, now)
        status = recoverable.update_recoverable(snapshot, status, now)
        status = exactness.update_exactness(snapshot, status, now)
    status = update_summary(snapshot, status, now)
    if status.incarnation != job.status.incarnation:
        status = replace(status, finished=())
    if is_untouched:
        return status
    # `kubectl wait` ignores a condition whose observedGeneration is older than the spec.
    status = replace(
        status, conditions=tuple(replace(c, observed_generation=job.generation) for c in status.conditions)
    )
    return replace(status, goodput=goodput.update_ledger(snapshot, status, now))


def _describe_wait(pods: tuple[Pod, ...], cause: MemberFailure) -> str:
    return f"{cause.message}; waiting for the state of {', '.join(pod.name for pod in pods)}"


def _describe_slow_start(snapshot: ObservedJob, status: Status) -> str:
    ready = conditions.find(status.conditions, ConditionType.WORKERS_READY)
    detail = f": {ready.message}" if ready is not None else ""
    if (problem := find_bucket_problem(snapshot)) is not None:
        detail = f": the workers wait for the bucket: {problem.message}"
    seconds = _to_seconds(snapshot.job.spec.startup_deadline)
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
