"""Keeps the history of each fault that training has not got past yet, and gives the verdict once it has.

The three sections follow one fault, such as a dead mount in worker 1:

1. Occurrences. A rank's I/O error becomes an `Occurrence`, with worker 1 as its suspect and a signature by which the
   same error is recognized later.
2. Experiments. The escalation chooses a response from the history: first a restart, and then a new pod. Each response
   is stored with its occurrence in the status, so a restart of the operator repeats no experiment.
3. Verdicts. Training passes the failed step. The last response was a new pod, so the verdict is `POD`. It goes into the
   job's recoveries, the entries of the nodes are corrected, and the history is dropped.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.failures import UNSUPPORTED_DRIVER, FailureClass
from disttrain_contract.messages import MAX_SUSPECTS, Progress
from disttrain_contract.step_times import LENIENT, MIN_EXCESS
from disttrain_operator.core import admission
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.diagnosis import bugs, escalation, failure
from disttrain_operator.core.diagnosis.escalation import Conclusion, Experiment
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import (
    MAX_CAUSE_LENGTH,
    Evidence,
    NodeFailure,
    ObservedJob,
    Occurrence,
    Pod,
    Recovery,
    Replacement,
    Response,
    Status,
    Suspect,
    Symptom,
    Verdict,
)
from disttrain_operator.core.workers import budget, group, node_health, program, progress
from disttrain_operator.core.workers.members import all_member_pods, list_current_reports, member_indices

MAX_OCCURRENCES = 24
OUTAGE_LIMIT = timedelta(hours=1)
"""How long an outage is retried outside the failure budget."""
DAMAGE_INTERVALS = 3
"""The history of damaged state is kept for this many snapshot intervals. A run diverges at varying steps."""

_SEPARATE_CLASSES = (FailureClass.NON_FINITE, FailureClass.DIVERGENCE, FailureClass.STRAGGLER)
"""Each has a history of its own. All other classes share one, because a bad mount or device can fail in many ways."""
_DETERMINISTIC_CLASSES = frozenset(
    {FailureClass.CODE, FailureClass.OOM, FailureClass.RECOVERY, FailureClass.NON_FINITE, FailureClass.DIVERGENCE}
)
"""A step is a function of the state, the data and the seed, so these errors recur. Others may pass with time."""
_SUSPICIOUS_CLASSES = frozenset({
    FailureClass.SIGNAL, FailureClass.HANG, FailureClass.STORAGE, FailureClass.DIVERGENCE, FailureClass.DEVICE,
    FailureClass.NON_FINITE,
})  # fmt: skip
"""How bad hardware, a bad driver or a bad mount appears from inside a pod."""
_OUTAGE_CLASSES = frozenset({FailureClass.OUTAGE, FailureClass.SOURCE, FailureClass.INPUT})
"""The last two are retried only if a new pod is refused what the job's earlier pods have fetched."""
_COMPUTE_CLASSES = frozenset({FailureClass.DEVICE, FailureClass.NON_FINITE, FailureClass.DIVERGENCE})
"""Faults that are far more likely to come from a node's device than from a pod, a service or one rank's duties."""
_VARIABLE_TEXT = re.compile(
    r"(?P<code>\b(?:code|status|signal|errno|error):? \d+)|0x[0-9a-f]+|(?<![\w.])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?!\w)"
    r"|'[^']*/[^']*'",
    re.IGNORECASE,
)
"""Addresses, numbers and paths, which differ between ranks. Error codes and digits as in `layer2` are retained."""
_TRACEBACK_FRAME = re.compile(r'^ *File ".*", line \d+.*$', re.MULTILINE)


# Occurrences


def build_occurrence(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> Occurrence:
    """Find the symptom, signature and suspects of a failure. `status` has the latest reports, but not the failure."""
    pods, is_ambiguous = _find_suspects(observed, cause)
    members = member_indices(observed.job)
    # A dead mount appears as a storage error, as an OSError in the script, or as a read that never returns. A file that
    # is missing before the first step is the user's mistake instead.
    is_os_error = cause.failure_class is FailureClass.CODE and "[Errno" in cause.message
    has_lost_file = is_os_error and status.progress is not None and not bugs.is_bug(cause.message)
    may_be_mount = cause.failure_class is FailureClass.STORAGE or has_lost_file or bool(cause.pause_location)
    return Occurrence(
        incarnation=status.incarnation,
        failure_class=cause.failure_class,
        symptom=cause.symptom or _classify_error(observed, status, cause, now),
        signature=compute_signature(cause),
        at=now,
        step=cause.step,
        verified_step=cause.verified_step,
        suspects=tuple(Suspect(members.index(pod.index), pod.uid, pod.node) for pod in pods[:MAX_SUSPECTS]),
        is_ambiguous=is_ambiguous,
        may_be_mount=may_be_mount,
        has_control=not is_ambiguous and _has_control(observed, cause, pods),
        is_unrestored=_is_unrestored(observed, status),
    )


def _is_unrestored(observed: ObservedJob, status: Status) -> bool:
    """Return whether the ranks are known to have run as under torchrun, without any state from the runtime."""
    restore = progress.find_restore(observed)
    if restore is not None and restore.source in progress.RESTORED_SOURCES:
        return False
    # A later incarnation may not have reported its restore yet, or may have restored an earlier training call.
    return status.incarnation == 1 or (restore is not None and restore.call <= 1)


def _has_control(observed: ObservedJob, cause: MemberFailure, suspects: Sequence[Pod]) -> bool:
    """Return whether a fault has begun on one node, while workers on other nodes did the same work without it.

    Without that, success after a move proves nothing: a data server may have recovered at the same time.
    """
    nodes = {pod.node or pod.uid for pod in suspects}
    others = [pod for pod in group.member_pods(observed).values() if (pod.node or pod.uid) not in nodes]
    if len(nodes) != 1 or not others or cause.failure_class is FailureClass.OUTAGE:
        return False
    if UNSUPPORTED_DRIVER.search(cause.message):  # The node is unfit only for this image.
        return False
    earlier = (each for each in observed.job.status.node_failures if each.failure_class is cause.failure_class)
    if any(each.evidence is Evidence.WITHDRAWN for each in earlier):  # This fault is known to follow the job.
        return False
    is_compared = cause.symptom in (Symptom.SLOWNESS, Symptom.CUT_LINK, Symptom.HUNG_MOUNT)
    if is_compared or cause.failure_class in _COMPUTE_CLASSES:
        return True
    # The first worker also logs, saves and uploads, which no other worker does.
    if any(pod.index == member_indices(observed.job)[0] for pod in suspects):
        return False
    is_crash = cause.failure_class is FailureClass.SIGNAL
    return is_crash or any(_has_reached_collective(pod, observed.job.status.incarnation) for pod in others)


def _has_reached_collective(pod: Pod, incarnation: int) -> bool:
    """Return whether a worker has got past its own part of the step. A slower one may yet meet the same error."""
    if (report := pod.report) is None or report.incarnation != incarnation:
        return False
    if report.failure is not None:
        return report.failure.failure_class is FailureClass.NETWORK
    return report.pause is not None and report.pause.is_waiting


def compute_signature(cause: MemberFailure) -> str:
    """Return a text that is equal for the same fault on any rank and at any step."""
    if cause.failure_class is FailureClass.SIGNAL:
        detail = str(cause.exit_code)
    elif cause.failure_class in (FailureClass.CODE, FailureClass.RECOVERY):
        detail = cause.message.replace(cause.pod, "", 1)
        if frames := _TRACEBACK_FRAME.findall(cause.traceback or ""):
            detail = _VARIABLE_TEXT.sub(lambda match: match["code"] or "#", detail) + frames[-1]
    elif cause.symptom is Symptom.SLOWNESS:  # Another slow rank is another fault.
        detail = str(cause.rank)
    elif cause.symptom in (Symptom.CUT_LINK, Symptom.MISMATCH):
        detail = cause.symptom
    elif cause.may_be_harmless:  # To tolerate this finding must not tolerate real damage of the same class.
        detail = "harmless"
    else:
        detail = cause.pause_location or ""
    return hashlib.sha256(f"{cause.failure_class} {detail}".encode(errors="replace")).hexdigest()[:12]


def _classify_error(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> Symptom:
    """Return whether an error is the hardware's, would recur in the same steps, or may pass with time."""
    if cause.failure_class is FailureClass.HARDWARE:
        return Symptom.HARDWARE
    if cause.failure_class not in _DETERMINISTIC_CLASSES:
        return Symptom.ERROR
    if cause.failure_class is FailureClass.CODE and bugs.is_bug(cause.message):
        return Symptom.BUG
    # A shell script that exits with 1 twice may have had two different reasons.
    is_vague = cause.failure_class is FailureClass.CODE and cause.is_inconclusive
    has_no_location = cause.step is None and not cause.traceback
    if is_vague and has_no_location:
        return Symptom.ERROR
    # The last restart got further than the attempt before it, so another one may too.
    if has_progressed(observed, status, cause, now):
        return Symptom.ERROR
    return Symptom.EXCEPTION


def _find_suspects(observed: ObservedJob, cause: MemberFailure) -> tuple[list[Pod], bool]:
    """Return the members in which the fault may have begun, and whether only one of them is the cause."""
    pods = {pod.uid: pod for pod in sorted(all_member_pods(observed), key=lambda pod: pod.index)}
    if cause.suspects is not None:  # A health check has named them.
        return [pods[uid] for uid in cause.suspects], cause.is_ambiguous
    # A new pod would meet the same early exit of a peer, the same full volume or the same failing init container.
    is_independent_of_pod = cause.has_peer_ended or cause.is_volume_full or cause.is_before_trainer
    if cause.pod_uid not in pods or is_independent_of_pod:
        return [], False
    if cause.is_own:
        # A bug raises the same error in many pods. To list all of them keeps the first from being blamed.
        signature = compute_signature(cause)
        others = (f.pod_uid for f in failure.find_failures(observed) if f.pod_uid and compute_signature(f) == signature)
        return [pods[uid] for uid in dict.fromkeys((cause.pod_uid, *others))], False
    if cause.failure_class in escalation.LINK_CLASSES:
        # The pod that has reported a lost connection is only one of its ends. The other is known only in a pair.
        ends = [pods[uid] for uid in dict.fromkeys((cause.pod_uid, *pods))]
        if len(ends) <= 2:
            return ends, len(ends) > 1
        # No preflight check can tell which of two nodes has the faulty link, so one pod stands for each of them.
        first_by_node = {pod.node: pod for _, pod in sorted(group.member_pods(observed).items(), reverse=True)}
        return list(first_by_node.values()) if len(first_by_node) == 2 and None not in first_by_node else [], True
    return [], False


def list_history(status: Status, failure_class: FailureClass) -> tuple[Occurrence, ...]:
    """Return the occurrences that a failure of this class would continue, oldest first."""
    if failure_class in _SEPARATE_CLASSES:
        return tuple(each for each in status.occurrences if each.failure_class is failure_class)
    return tuple(each for each in status.occurrences if each.failure_class not in _SEPARATE_CLASSES)


def has_progressed(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> bool:
    """Return whether training has advanced since the last failure. The same damage may be noticed at a later step."""
    if cause.failure_class in _SEPARATE_CLASSES and list_history(status, cause.failure_class):
        return False
    return budget.has_progressed(observed.job.spec, status, now, cause.step)


# Experiments


def choose_response(
    observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime
) -> tuple[Occurrence, Experiment | Conclusion]:
    """Return the occurrence for a failure, and the next experiment or the conclusion."""
    current = build_occurrence(observed, status, cause, now)
    if current.symptom is Symptom.PAUSE and not observed.job.spec.runs_task:
        # A wait that comes back much later is the program's too. A second restart on its line shows that it has not
        # ended by itself when it was allowed, so hangs on that line are real.
        restarts = sum(each.pause_location == cause.pause_location for each in _list_recoveries(status))
        if restarts == 1:
            return current, Conclusion.TOLERATE
    # A worker that has finished has no pod any more, so a retry would need a new one only to meet the same bug.
    if current.symptom is Symptom.BUG and status.finished and not observed.job.spec.has_rule_for(cause.failure_class):
        return current, Conclusion.FAIL
    history = list_history(status, cause.failure_class)
    choice = escalation.choose_response(
        history,
        current,
        can_leave_node=_can_leave_node(observed, current),
        suspicions=_count_suspicions(status, cause, current),
    )
    # The pods were kept for their snapshot. Only new pods can heal a mount, so the second request gives it up.
    has_untested_mount = current.failure_class is FailureClass.STORAGE and find_obstacle(status, cause.failure_class)
    if choice is Conclusion.RETRY and has_untested_mount and current.suspects:
        return current, Experiment(Response.REPLACE_PODS, history[-1].targets)
    return current, choice


def needs_preflight(status: Status, cause: MemberFailure) -> bool:
    """Return whether the ranks have lost each other again, although none of them stands out."""
    is_unexplained = cause.failure_class in escalation.LINK_CLASSES and not cause.is_own and cause.suspects is None
    history = list_history(status, cause.failure_class)
    return is_unexplained and any(each.failure_class in escalation.LINK_CLASSES for each in history)


def count_outage_retries(status: Status, current: Occurrence, now: datetime) -> int | None:
    """Return how often an outage has been retried, or None if this is no outage or it has outlasted `OUTAGE_LIMIT`."""
    if not _is_outage(current):
        return None
    earlier = [each for each in status.occurrences if _is_outage(each)]
    since = min((each.at for each in earlier if each.at is not None), default=now)
    return len(earlier) if now - since < OUTAGE_LIMIT else None


def _is_outage(occurrence: Occurrence) -> bool:
    return occurrence.failure_class in _OUTAGE_CLASSES or occurrence.symptom is Symptom.CUT_LINK


def _can_leave_node(observed: ObservedJob, current: Occurrence) -> bool:
    """Return whether there may be another node for the suspects, and the user and the administrator allow a move."""
    nodes = {suspect.node for suspect in current.suspects}
    is_trusted = node_health.ALL_NODES in observed.trusted_nodes or nodes <= observed.trusted_nodes
    is_single_machine = observed.is_local or len(observed.node_sizes) == 1
    if is_trusted or is_single_machine or None in nodes:
        return False
    return observed.job.spec.avoid_unhealthy_nodes


def _count_suspicions(status: Status, cause: MemberFailure, current: Occurrence) -> int:
    """Count the earlier faults of this class on the suspect's node. Return 0 if any has begun on another node."""
    if current.is_ambiguous or cause.is_external_kill:  # A person's `kill` says nothing about the node.
        return 0
    nodes = {suspect.node for suspect in current.suspects}
    suspected = [
        entry.node
        for entry in status.node_failures
        if entry.evidence is Evidence.SUSPECTED and entry.failure_class is cause.failure_class
    ]
    is_always_this_node = len(nodes) == 1 and set(suspected) == nodes
    return len(suspected) if is_always_this_node else 0


def start_experiment(
    observed: ObservedJob,
    status: Status,
    cause: MemberFailure,
    current: Occurrence,
    experiment: Experiment,
    now: datetime,
) -> Status:
    """Record an occurrence with its response, and request the new pods that the response needs."""
    status = _withdraw_verdicts(status, current, now)
    occurrences = (*status.occurrences, replace(current, response=experiment.response, targets=experiment.targets))
    # The first ones have the experiments, which must not be repeated. The others are only retries.
    half = MAX_OCCURRENCES // 2
    status = replace(status, occurrences=occurrences[:half] + occurrences[half:][-half:])
    nodes = _list_nodes_to_leave(experiment.response, experiment.targets)
    for node in nodes:
        status = add_node_failure(status, NodeFailure(node, cause.failure_class, now, Evidence.LEFT), now)
    # A pod that has ended or is being deleted gets a successor without a request.
    pods = [pod for pod in list_target_pods(observed, experiment) if not (pod.exit or pod.lost or pod.deleting)]
    if not pods:
        return status
    request = Replacement(
        pods=tuple(pod.uid for pod in pods),
        failure_class=cause.failure_class,
        reason=cause.message[:MAX_CAUSE_LENGTH],
        requested_at=now,
        excluded_nodes=nodes,
        is_working=_are_pods_working(observed, status, current, experiment),
        rank=cause.rank if current.symptom is Symptom.SLOWNESS else None,
    )
    return replace(status, replacement=request)


def _are_pods_working(observed: ObservedJob, status: Status, current: Occurrence, experiment: Experiment) -> bool:
    """Return whether the pods should stay unless their successors have room. `status` already has the occurrence."""
    kind = current.failure_class
    is_first = len(list_history(status, kind)) == 1
    is_node_computing_nan = (
        kind is FailureClass.NON_FINITE and experiment.response is Response.LEAVE_NODE and not is_first
    )
    if is_node_computing_nan:
        # Staying would give a useless model, so the old pod goes first if the new one could never start beside it.
        spec = admission.apply_claim_access_modes(observed.job, observed.claim).spec
        if spec.claim is None:
            return True
        return spec.queue is None and "ReadWriteMany" in spec.claim.access_modes
    # The node is left for its earlier faults, although a restart would probably help again.
    is_precaution = is_first and current.symptom in (Symptom.ERROR, Symptom.PAUSE)
    # A slow or damaged rank still makes steps, and an outage ends by itself.
    can_train = kind in (*_SEPARATE_CLASSES, FailureClass.OUTAGE)
    return is_precaution or can_train


def record_failed_move(status: Status, current: Occurrence) -> Status:
    """Set the obstacle of the last recovery if its new pods have come back to the node that they were to leave."""
    history, last = list_history(status, current.failure_class), status.last_recovery
    if not history or last is None:
        return status
    was_carried_out = last.incarnation == history[-1].incarnation and not last.obstacle
    left = _list_nodes_to_leave(history[-1].response, history[-1].targets)
    has_returned = any(suspect.node in left for suspect in current.suspects)
    if was_carried_out and has_returned:
        return replace(status, last_recovery=replace(last, obstacle="no other node had room"))
    return status


def list_target_pods(observed: ObservedJob, experiment: Experiment) -> list[Pod]:
    """Return the members that an experiment replaces. All pods on a node leave it together."""
    if experiment.response is Response.RESTART_RANKS:
        return []
    members = group.member_pods(observed)
    if not experiment.targets:
        return list(members.values())
    ranks = {target.group_rank for target in experiment.targets}
    nodes = _list_nodes_to_leave(experiment.response, experiment.targets)
    return [pod for rank, pod in members.items() if rank in ranks or pod.node in nodes]


def describe_experiment(observed: ObservedJob, experiment: Experiment) -> str:
    """Return the action for the pods as a clause that begins with "; ", or an empty string."""
    if not (pods := list_target_pods(observed, experiment)):
        return ""
    subject = f"pod {pods[0].name} is" if len(pods) == 1 else f"{len(pods)} pods are"
    if nodes := _list_nodes_to_leave(experiment.response, experiment.targets):
        return f"; {subject} moved off node {', '.join(nodes)}"
    return f"; {subject} replaced"


def describe_attempts(status: Status, failure_class: FailureClass) -> str:
    """Return a clause that says which experiments a fault has outlasted."""
    incarnations = {each.incarnation for each in list_history(status, failure_class)}
    recoveries = [each for each in _list_recoveries(status) if each.incarnation in incarnations]
    done = {each.response for each in recoveries if not each.obstacle}
    text = "it returned when the steps were repeated"
    if Response.LEAVE_NODE in done:
        text += " on another node"
    elif Response.REPLACE_PODS in done:
        text += " in a new pod"
    if obstacle := find_obstacle(status, failure_class):
        return f"{text}, and the node may be the cause, but no other one could be tried: {obstacle}"
    return f"{text}, so it is attributed to the program"


def find_obstacle(status: Status, failure_class: FailureClass) -> str | None:
    """Return why the last replacement for a fault was not carried out, or None."""
    moves = [each for each in list_history(status, failure_class) if each.response is not Response.RESTART_RANKS]
    if moves and (recovery := _find_recovery(status, moves[-1])):
        return recovery.obstacle
    return None


def add_node_failure(status: Status, new: NodeFailure, now: datetime) -> Status:
    """Append an entry to `status.node_failures`."""
    return replace(status, node_failures=node_health.record_failure(status.node_failures, new, now))


def _list_nodes_to_leave(response: Response | None, targets: Sequence[Suspect]) -> tuple[str, ...]:
    if response is not Response.LEAVE_NODE:
        return ()
    return tuple(sorted({target.node for target in targets if target.node is not None}))


def _find_recovery(status: Status, occurrence: Occurrence) -> Recovery | None:
    return next((each for each in _list_recoveries(status) if each.incarnation == occurrence.incarnation), None)


def _list_recoveries(status: Status) -> list[Recovery]:
    return [each for each in (*status.earlier_recoveries, status.last_recovery) if each is not None]


# Verdicts


def close_ended_faults(observed: ObservedJob, status: Status, now: datetime, step: int | None = None) -> Status:
    """Record the verdict on each fault that training has passed, and drop its history.

    Args:
        observed: The observed state.
        status: The status with the latest reports applied.
        now: The current time.
        step: The step of a new failure, which can be ahead of the last report.
    """
    if is_true(status.conditions, ConditionType.SUSPENDED):
        # The job gets new pods, and the user may repair the program or make room on other nodes.
        kept = tuple(each for each in status.tolerances if each.failure_class is not FailureClass.NON_FINITE)
        return replace(_cancel_experiment(status, FailureClass.STRAGGLER), occurrences=(), tolerances=kept)
    if _is_move_called_off(observed, status):
        status = _cancel_experiment(status, FailureClass.STRAGGLER)
    if status.occurrences:
        # CODE stands for all the classes that share one history.
        for failure_class in (FailureClass.CODE, *_SEPARATE_CLASSES):
            history = list_history(status, failure_class)
            if history and _has_ended(observed, status, history[-1], now, step):
                status = drop_history(_record_verdict(observed, status, history, now), failure_class)
    return status


def _is_move_called_off(observed: ObservedJob, status: Status) -> bool:
    """Return whether a straggler still has its pod, although the request to replace it is gone."""
    uids = {target.uid for each in list_history(status, FailureClass.STRAGGLER) for target in each.targets}
    is_requested = status.replacement is not None and status.replacement.failure_class is FailureClass.STRAGGLER
    if not uids or is_requested:
        return False
    return any(pod.uid in uids and not pod.deleting and pod.uid not in status.replacing for pod in observed.pods)


def _has_ended(observed: ObservedJob, status: Status, last: Occurrence, now: datetime, step: int | None) -> bool:
    """Return whether training has got past a fault's last occurrence. `step` is the step of a new failure, if any."""
    recovery = status.last_recovery
    if recovery is None:
        return False
    has_restarted = observed.job.status.incarnation > max(last.incarnation, recovery.incarnation)
    if not has_restarted:  # The reports are still from the group that failed.
        return False

    if last.symptom is Symptom.SLOWNESS:
        reported = progress.find_progress(observed)
        has_moved = status.replacement is None
        return has_moved and reported is not None and _has_regained_speed(observed, last, reported)

    # A sweep first passes through its earlier training calls, whose steps say nothing about the failed one.
    start = progress.find_restore(observed)
    if start is not None and program.precedes_training(start, status):
        return False

    # New damage is another fault only if a check in between has found the state intact at the old fault's step.
    findings = [report.finding for report in list_current_reports(observed) if report.finding is not None]
    if last.failure_class in _SEPARATE_CLASSES and findings:
        intact_step = min(findings[0].verified_step, findings[0].step - 1)
        return intact_step >= (last.step or 1) + _count_watched_steps(observed, status, last)

    if is_true(status.conditions, ConditionType.SUCCEEDED):
        return True
    return _has_passed_step(observed, status, last, recovery, now, step)


def _has_passed_step(
    observed: ObservedJob, status: Status, last: Occurrence, recovery: Recovery, now: datetime, step: int | None
) -> bool:
    """Return whether the group that `recovery` has started is beyond the step of a fault's last occurrence."""
    spec, reported = observed.job.spec, progress.find_progress(observed)
    fault_step = last.step or 0
    if reported is not None and reported.step >= fault_step:
        if last.failure_class in _SEPARATE_CLASSES:  # Damaged state makes steps too, so only a check counts.
            return reported.verified_step > fault_step + _count_watched_steps(observed, status, last)
        if reported.step == last.step:  # This may be the last step, which completes a recovery.
            return (step or 0) > reported.step + 1
    if not program.reports_steps(spec, status):  # A set-up can take long before it fails again.
        return budget.has_run_for(status, budget.REFILL_RUN_TIME, now)

    reached = step or 0
    if reported is not None:
        reached = max(reached, reported.step)
    # After an error at step 100, a pod is lost at the repeated step 90. Step 95 is past that loss, but not the error.
    has_failed_since = recovery.incarnation > last.incarnation
    is_between_failures = has_failed_since and (recovery.step or 0) <= reached <= fault_step
    return not is_between_failures and budget.has_progressed(spec, status, now, step)


def _count_watched_steps(observed: ObservedJob, status: Status, last: Occurrence) -> int:
    """Return for how many steps after damaged state its history is kept."""
    recovery, snapshot = _find_recovery(status, last), status.snapshot
    interval = (recovery.lost_steps or 0) if recovery is not None else 0
    if snapshot is not None:
        speed = (status.progress and status.progress.steps_per_second) or observed.steps_per_second
        interval = max(interval, snapshot.every_steps or round((snapshot.every_seconds or 0.0) * speed))
    return DAMAGE_INTERVALS * interval


def _has_regained_speed(observed: ObservedJob, last: Occurrence, reported: Progress) -> bool:
    """Return whether the moved worker is no longer slow. Another one may be."""
    if (straggler := reported.straggler) is None:
        return reported.is_balanced
    members = group.member_pods(observed)
    moved = [members.get(target.group_rank) for target in last.targets]
    times = {each.rank: each.busy_seconds for each in reported.step_times if each.rank is not None}
    own = [seconds for rank, seconds in times.items() if group.find_pod_of_rank(observed, rank) in moved]
    normal_seconds = times.get(straggler.rank, 0.0) / max(straggler.factor, 1.0)
    # A large job reports only its slowest ranks, so the others are at most as slow as the last of them.
    return max(own, default=min(times.values(), default=0.0)) < (1 + LENIENT * MIN_EXCESS) * normal_seconds


def _record_verdict(observed: ObservedJob, status: Status, history: Sequence[Occurrence], now: datetime) -> Status:
    """Attribute a fault that has ended to the change that the last response has made."""
    last = history[-1]
    recovery = _find_recovery(status, last)
    if recovery is not None and recovery.verdict is Verdict.PROGRAM:  # A tolerated pause has ended by itself.
        return status
    if last.symptom is Symptom.LONG_PAUSE:  # New pods have ended it, so it was not the program's after all.
        allowed = [each for each in status.tolerances if each.failure_class is FailureClass.HANG]
        status = replace(status, tolerances=tuple(each for each in status.tolerances if each not in allowed[-1:]))

    in_use = {pod.node for pod in group.member_pods(observed).values()}
    was_prevented = recovery is not None and bool(recovery.obstacle)
    has_new_pods = last.response is not Response.RESTART_RANKS and not was_prevented
    if has_new_pods and _has_failed_control(history) and (node := _find_displaced_node(last, in_use)):
        status = _set_verdict(_revise_left_nodes(status, history, {}), history, Verdict.NODE)
        return add_node_failure(
            status, NodeFailure(node, last.failure_class, now, Evidence.CONFIRMED, last.signature), now
        )

    # An outage ends by itself at some time, whatever was tried last.
    have_new_pods_helped = has_new_pods and last.failure_class is not FailureClass.OUTAGE
    has_left_node = bool(set(_list_nodes_to_leave(last.response, last.targets)) - in_use)
    if have_new_pods_helped and has_left_node:
        return _blame_left_nodes(status, history, in_use)

    verdict = Verdict.POD if have_new_pods_helped else Verdict.TRANSIENT
    status = _revise_left_nodes(_set_verdict(status, history, verdict), history, {})
    node = _find_suspicious_node(history)
    is_cleared = verdict is Verdict.POD and node in in_use  # A new pod works on the same node.
    if node is None or is_cleared:
        return status
    return add_node_failure(status, NodeFailure(node, last.failure_class, now), now)


def _find_displaced_node(last: Occurrence, in_use: set[str | None]) -> str | None:
    """Return the node to blame if a new pod that was to stay on it has healed the fault on another one.

    A full node has no room for the new pod beside the old one, so the pod and the node change together. Wrong results
    are then attributed to the node, which has the device.
    """
    is_of_device = last.failure_class in _COMPUTE_CLASSES and not last.may_be_mount
    if last.response is not Response.REPLACE_PODS or last.is_ambiguous or not is_of_device:
        return None
    displaced = {target.node for target in last.targets if target.node} - in_use
    return displaced.pop() if len(displaced) == 1 else None


def _blame_left_nodes(status: Status, history: Sequence[Occurrence], in_use: set[str | None]) -> Status:
    """Record that leaving a node has ended the fault, and clear the nodes that were left in vain before."""
    last = history[-1]
    moves = history[-1:]
    if last.symptom is Symptom.HARDWARE:  # Each node has reported an error of its own.
        moves = history
    blamed = {node for each in moves for node in _list_nodes_to_leave(each.response, each.targets)} - in_use
    is_proven = last.symptom is Symptom.HARDWARE or _has_failed_control(history)  # Other jobs then avoid the node too.
    evidence = Evidence.CONFIRMED if is_proven else Evidence.LEFT
    return _revise_left_nodes(_set_verdict(status, history, Verdict.NODE), history, dict.fromkeys(blamed, evidence))


def _has_failed_control(history: Sequence[Occurrence]) -> bool:
    """Return whether a fault has returned to the same node, and to no other, while the same work passed elsewhere."""
    last = history[-1]
    if last.symptom is Symptom.SLOWNESS:  # It is reported only after many comparisons with the other ranks.
        return last.has_control
    same = [each for each in history if each.signature == last.signature]
    places = {suspect.place for each in same for suspect in each.suspects}
    return len(places) == 1 and not last.is_ambiguous and any(each.has_control for each in same[1:])


def _withdraw_verdicts(status: Status, current: Occurrence, now: datetime) -> Status:
    """Clear the nodes that were blamed for a fault, because it has followed the job. It had only paused."""
    nodes = {suspect.node for suspect in current.suspects}

    def is_refuted(entry: NodeFailure) -> bool:
        is_recent = now - entry.at < node_health.HALF_LIFE
        return entry.signature == current.signature and entry.node not in nodes and is_recent

    if not (refuted := {entry.node for entry in status.node_failures if is_refuted(entry)}):
        return status
    failures = tuple(
        replace(entry, evidence=Evidence.WITHDRAWN, signature=None) if is_refuted(entry) else entry
        for entry in status.node_failures
    )

    def update(recovery: Recovery) -> Recovery:
        is_part = recovery.failure_class is current.failure_class and recovery.node in (None, *refuted)
        return (
            replace(recovery, verdict=Verdict.TRANSIENT) if is_part and recovery.verdict is Verdict.NODE else recovery
        )

    return _update_recoveries(replace(status, node_failures=failures), update)


def _find_suspicious_node(history: Sequence[Occurrence]) -> str | None:
    """Return the only node on which a fault has begun, if a bad node can cause such a fault."""
    last = history[-1]
    may_be_own_wait = last.symptom is Symptom.PAUSE
    if may_be_own_wait or last.failure_class not in _SUSPICIOUS_CLASSES:
        return None
    nodes = {suspect.node for each in history if not each.is_ambiguous for suspect in each.suspects}
    return nodes.pop() if len(nodes) == 1 else None


def blame_program(status: Status, failure_class: FailureClass) -> Status:
    """Clear the nodes that a fault has followed the job from. There is no verdict if no other node could be tried."""
    history = list_history(status, failure_class)
    if history and not find_obstacle(status, failure_class):
        status = _set_verdict(status, history, Verdict.PROGRAM)
    return _revise_left_nodes(status, history, {})


def _cancel_experiment(status: Status, failure_class: FailureClass) -> Status:
    status = _revise_left_nodes(status, list_history(status, failure_class), {})
    return drop_history(status, failure_class)


def drop_history(status: Status, failure_class: FailureClass) -> Status:
    """Forget the earlier occurrences of this fault."""
    history = list_history(status, failure_class)
    return replace(status, occurrences=tuple(each for each in status.occurrences if each not in history))


def _set_verdict(status: Status, history: Sequence[Occurrence], verdict: Verdict) -> Status:
    """Write the verdict into each recovery from this fault."""
    classes = {each.failure_class for each in history}

    def update(recovery: Recovery) -> Recovery:
        is_part = recovery.incarnation >= history[0].incarnation and recovery.failure_class in classes
        return replace(recovery, verdict=verdict) if is_part else recovery

    return _update_recoveries(status, update)


def _update_recoveries(status: Status, update: Callable[[Recovery], Recovery]) -> Status:
    last = status.last_recovery and update(status.last_recovery)
    return replace(status, last_recovery=last, earlier_recoveries=tuple(map(update, status.earlier_recoveries)))


def _revise_left_nodes(status: Status, history: Sequence[Occurrence], kept: dict[str, Evidence]) -> Status:
    """Remove the entries of the nodes that were left for this fault, or give them the evidence in `kept`."""
    left = {(n, each.failure_class) for each in history for n in _list_nodes_to_leave(each.response, each.targets)}
    # The report of a device holds even if the job meets another bad node.
    is_final = not history or history[-1].symptom is Symptom.HARDWARE
    signature = None if is_final else history[-1].signature
    failures = []
    for entry in status.node_failures:
        is_of_this_fault = entry.evidence is Evidence.LEFT and (entry.node, entry.failure_class) in left
        if not is_of_this_fault:
            failures.append(entry)
        elif entry.node in kept:
            failures.append(replace(entry, evidence=kept[entry.node], signature=signature))
    return replace(status, node_failures=tuple(failures))
