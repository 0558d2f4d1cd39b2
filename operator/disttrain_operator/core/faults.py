"""Keeps the history of the faults that training has not got past yet, which is the input of `escalation`.

A failure becomes an `Occurrence` with its suspects. When training has passed the fault, the last response shows where
it was. That verdict goes into the recoveries and the node failures, and the history is dropped.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_SUSPECTS, Progress
from disttrain_contract.step_times import LENIENT, MIN_EXCESS
from disttrain_operator.core import admission, budget, escalation, failure, group, node_health, program, progress
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.escalation import Conclusion, Experiment
from disttrain_operator.core.failure import MemberFailure
from disttrain_operator.core.members import all_member_pods, list_current_reports, member_indices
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

MAX_OCCURRENCES = 24
MAX_LINK_SUSPECTS = 3
"""The number of workers that are tried if the ranks cannot reach each other, and none is known to be the cause."""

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
_COMPUTE_CLASSES = frozenset({FailureClass.CODE, FailureClass.DEVICE, FailureClass.NON_FINITE, FailureClass.DIVERGENCE})
"""Faults that are far more likely to come from a node's device than from a pod."""
_VARIABLE_TEXT = re.compile(
    r"(?P<code>\b(?:code|status|signal|errno|error):? \d+)|0x[0-9a-f]+|(?<![\w.])\d+(?:\.\d+)?(?:e[-+]?\d+)?(?!\w)"
    r"|'[^']*/[^']*'",
    re.IGNORECASE,
)
"""Addresses, numbers and paths, which differ between ranks. Error codes and digits as in `layer2` are retained."""
_TRACEBACK_FRAME = re.compile(r'^ *File ".*", line \d+.*$', re.MULTILINE)


# Occurrences


def build_occurrence(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> Occurrence:
    """Describe a failure in the terms of `escalation`. `status` has the latest reports, but not the failure."""
    pods, is_ambiguous = _find_suspects(observed, cause)
    members = member_indices(observed.job)
    # A file that is missing from the start is the user's mistake.
    is_file_error = cause.failure_class is FailureClass.CODE and "[Errno" in cause.message and status.progress
    return Occurrence(
        incarnation=status.incarnation,
        failure_class=cause.failure_class,
        symptom=cause.symptom or _classify_error(observed, status, cause, now),
        signature=compute_signature(cause),
        step=cause.step,
        suspects=tuple(Suspect(members.index(pod.index), pod.uid, pod.node) for pod in pods[:MAX_SUSPECTS]),
        is_ambiguous=is_ambiguous,
        may_be_mount=bool(cause.failure_class is FailureClass.STORAGE or is_file_error or cause.pause_location),
    )


def compute_signature(cause: MemberFailure) -> str:
    """Return a text that is equal for the same fault on any rank and at any step."""
    detail = "harmless" if cause.may_be_harmless else cause.pause_location or ""
    if cause.failure_class is FailureClass.SIGNAL:
        detail = str(cause.exit_code)
    elif cause.failure_class in (FailureClass.CODE, FailureClass.RECOVERY):
        detail = cause.message.replace(cause.pod, "", 1)
        if frames := _TRACEBACK_FRAME.findall(cause.traceback or ""):
            detail = _VARIABLE_TEXT.sub(lambda match: match["code"] or "#", detail) + frames[-1]
    return hashlib.sha256(f"{cause.failure_class} {detail}".encode(errors="replace")).hexdigest()[:12]


def _classify_error(observed: ObservedJob, status: Status, cause: MemberFailure, now: datetime) -> Symptom:
    if cause.failure_class is FailureClass.HARDWARE:
        return Symptom.HARDWARE
    is_vague = cause.failure_class is FailureClass.CODE and cause.is_inconclusive
    if cause.failure_class not in _DETERMINISTIC_CLASSES or (is_vague and cause.step is None and not cause.traceback):
        return Symptom.ERROR
    return Symptom.ERROR if has_progressed(observed, status, cause, now) else Symptom.EXCEPTION


def _find_suspects(observed: ObservedJob, cause: MemberFailure) -> tuple[list[Pod], bool]:
    """Return the members in which the fault may have begun, and whether only one of them is the cause."""
    pods = {pod.uid: pod for pod in sorted(all_member_pods(observed), key=lambda pod: pod.index)}
    if cause.suspects is not None:
        return [pods[uid] for uid in cause.suspects], cause.is_ambiguous
    if cause.pod_uid not in pods or cause.has_peer_ended or cause.is_volume_full or cause.is_before_trainer:
        return [], False
    signature = compute_signature(cause)
    others = (f.pod_uid for f in failure.find_failures(observed) if f.pod_uid and compute_signature(f) == signature)
    if cause.is_own:
        return [pods[uid] for uid in dict.fromkeys((cause.pod_uid, *others))], False
    if cause.failure_class not in escalation.LINK_CLASSES:
        return [], False
    return [pods[uid] for uid in dict.fromkeys((cause.pod_uid, *pods))][:MAX_LINK_SUSPECTS], len(pods) > 1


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
    """Return the occurrence for a failure, and the decision of `escalation`."""
    current = build_occurrence(observed, status, cause, now)
    if current.symptom is Symptom.PAUSE and not observed.job.spec.runs_task:
        # A wait that comes back much later is the program's too. A second restart on its line shows that it has not
        # ended by itself when it was allowed, so hangs on that line are real.
        restarts = sum(each.pause_location == cause.pause_location for each in _list_recoveries(status))
        if restarts == 1:
            return current, Conclusion.TOLERATE
    nodes = {suspect.node for suspect in current.suspects}
    is_trusted = node_health.ALL_NODES in observed.trusted_nodes or nodes <= observed.trusted_nodes
    has_other_nodes = None not in nodes and not observed.is_local and len(observed.node_sizes) != 1
    suspected = [
        f.node
        for f in status.node_failures
        if f.evidence is Evidence.SUSPECTED and f.failure_class is cause.failure_class
    ]
    is_only_suspect = len(nodes) == 1 and set(suspected) == nodes and not cause.is_external_kill
    history = list_history(status, cause.failure_class)
    choice = escalation.choose_response(
        history,
        current,
        can_leave_node=has_other_nodes and observed.job.spec.avoid_unhealthy_nodes and not is_trusted,
        suspicions=len(suspected) if is_only_suspect and not current.is_ambiguous else 0,
    )
    is_untested = current.failure_class is FailureClass.STORAGE and find_obstacle(status, cause.failure_class)
    if choice is Conclusion.RETRY and is_untested and current.suspects:
        # The pods were kept for their snapshot. Only new pods can heal a mount, so `replacement` now gives it up.
        return current, Experiment(Response.REPLACE_PODS, history[-1].targets)
    return current, choice


def start_experiment(
    observed: ObservedJob,
    status: Status,
    cause: MemberFailure,
    current: Occurrence,
    experiment: Experiment,
    now: datetime,
) -> Status:
    """Record an occurrence with its response, and request the new pods that the response needs."""
    occurrences = (*status.occurrences, replace(current, response=experiment.response, targets=experiment.targets))
    # The first ones have the experiments, which must not be repeated. The others are only retries.
    half = MAX_OCCURRENCES // 2
    status = replace(status, occurrences=occurrences[:half] + occurrences[half:][-half:])
    nodes = _list_nodes_to_leave(experiment.response, experiment.targets)
    for node in nodes:
        status = add_node_failure(status, NodeFailure(node, cause.failure_class, now, Evidence.LEFT), now)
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
    """Return the value of `Replacement.is_working`. `status` already has the occurrence."""
    kind = current.failure_class
    is_first = len(list_history(status, kind)) == 1
    if kind is FailureClass.NON_FINITE and experiment.response is Response.LEAVE_NODE and not is_first:
        # These jobs can never start a pod beside the old one, and staying would give a useless model.
        spec = admission.apply_claim_access_modes(observed.job, observed.claim).spec
        return spec.claim is None or (spec.queue is None and "ReadWriteMany" in spec.claim.access_modes)
    is_precaution = is_first and current.symptom in (Symptom.ERROR, Symptom.PAUSE)
    return is_precaution or kind in (*_SEPARATE_CLASSES, FailureClass.OUTAGE)


def record_failed_move(status: Status, current: Occurrence) -> Status:
    """Set the obstacle of the last recovery if its new pods have come back to the node that they were to leave."""
    history, last = list_history(status, current.failure_class), status.last_recovery
    if not history or last is None or last.obstacle or last.incarnation != history[-1].incarnation:
        return status
    left = _list_nodes_to_leave(history[-1].response, history[-1].targets)
    has_returned = any(suspect.node in left for suspect in current.suspects)
    return replace(status, last_recovery=replace(last, obstacle="no other node had room")) if has_returned else status


def list_target_pods(observed: ObservedJob, experiment: Experiment) -> list[Pod]:
    """Return the members that an experiment replaces. All pods on a node leave it together."""
    if experiment.response is Response.RESTART_RANKS:
        return []
    ranks = {target.group_rank for target in experiment.targets}
    nodes = _list_nodes_to_leave(experiment.response, experiment.targets)
    return [pod for rank, pod in group.member_pods(observed).items() if not ranks or rank in ranks or pod.node in nodes]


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
    return next(
        (r.obstacle for r in _list_recoveries(status) if moves and r.incarnation == moves[-1].incarnation), None
    )


def add_node_failure(status: Status, new: NodeFailure, now: datetime) -> Status:
    """Append an entry to `status.node_failures`."""
    return replace(status, node_failures=node_health.record_failure(status.node_failures, new, now))


def _list_nodes_to_leave(response: Response | None, targets: Sequence[Suspect]) -> tuple[str, ...]:
    nodes = {target.node for target in targets if target.node is not None}
    return tuple(sorted(nodes)) if response is Response.LEAVE_NODE else ()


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
        for failure_class in (FailureClass.CODE, *_SEPARATE_CLASSES):
            history = list_history(status, failure_class)
            if history and _has_ended(observed, status, history[-1], now, step):
                status = drop_history(_judge(observed, status, history, now), failure_class)
    return status


def _is_move_called_off(observed: ObservedJob, status: Status) -> bool:
    """Return whether a straggler still has its pod, although the request to replace it is gone."""
    uids = {target.uid for each in list_history(status, FailureClass.STRAGGLER) for target in each.targets}
    if not uids or (status.replacement is not None and status.replacement.failure_class is FailureClass.STRAGGLER):
        return False
    return any(pod.uid in uids and not pod.deleting and pod.uid not in status.replacing for pod in observed.pods)


def _has_ended(observed: ObservedJob, status: Status, last: Occurrence, now: datetime, step: int | None) -> bool:
    spec, recovery = observed.job.spec, status.last_recovery
    if recovery is None or max(last.incarnation, recovery.incarnation) >= observed.job.status.incarnation:
        return False
    reported, start = progress.find_progress(observed), progress.find_restore(observed)
    if last.symptom is Symptom.SLOWNESS:
        return status.replacement is None and reported is not None and _has_regained_speed(observed, last, reported)
    if start is not None and program.precedes_training(start, status):
        return False
    findings = [report.finding for report in list_current_reports(observed) if report.finding is not None]
    if last.failure_class in _SEPARATE_CLASSES and findings:
        return min(findings[0].verified_step, findings[0].step - 1) >= (last.step or 1)
    if is_true(status.conditions, ConditionType.SUCCEEDED):
        return True
    if reported is not None and reported.step >= (last.step or 0):
        if last.failure_class in _SEPARATE_CLASSES:
            return reported.verified_step > (last.step or 0)
        if reported.step == last.step:  # This may be the last step, which completes a recovery.
            return (step or 0) > reported.step + 1
    if not program.reports_steps(spec, status):  # A set-up can take long before it fails again.
        return budget.has_run_for(status, budget.REFILL_RUN_TIME, now)
    reached = max(step or 0, reported.step if reported is not None else 0)
    is_behind = recovery.incarnation > last.incarnation and (recovery.step or 0) <= reached <= (last.step or 0)
    return not is_behind and budget.has_progressed(spec, status, now, step)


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


def _judge(observed: ObservedJob, status: Status, history: Sequence[Occurrence], now: datetime) -> Status:
    """Attribute a fault that has ended to the change that the last response has made."""
    last = history[-1]
    recovery = next((each for each in _list_recoveries(status) if each.incarnation == last.incarnation), None)
    if recovery is not None and recovery.verdict is Verdict.PROGRAM:
        return status
    if last.symptom is Symptom.LONG_PAUSE:  # New pods have ended it, so it was not the program's after all.
        allowed = [each for each in status.tolerances if each.failure_class is FailureClass.HANG]
        status = replace(status, tolerances=tuple(each for each in status.tolerances if each not in allowed[-1:]))
    pods = group.member_pods(observed).values()
    in_use = {pod.node for pod in pods}
    left = set(_list_nodes_to_leave(last.response, last.targets)) - in_use
    has_new_pods = last.response is not Response.RESTART_RANKS and not (recovery and recovery.obstacle)
    # A full node has no room for the new pod, so the second stage has left the node too.
    is_of_node = last.failure_class in _COMPUTE_CLASSES and not (last.may_be_mount or last.is_ambiguous)
    displaced = {t.node for t in last.targets if t.node and last.response is Response.REPLACE_PODS} - in_use
    if has_new_pods and is_of_node and len(displaced) == 1:
        status = _set_verdict(_revise_left_nodes(status, history, {}), history, Verdict.NODE)
        return add_node_failure(status, NodeFailure(displaced.pop(), last.failure_class, now, Evidence.CONFIRMED), now)
    verdict = Verdict.TRANSIENT
    if has_new_pods and last.failure_class is not FailureClass.OUTAGE:  # An outage ends by itself at some time.
        verdict = Verdict.NODE if left else Verdict.POD
    status = _set_verdict(status, history, verdict)
    if verdict is Verdict.NODE:
        if last.symptom is Symptom.HARDWARE:  # Each node has reported an error of its own.
            left = {node for each in history for node in _list_nodes_to_leave(each.response, each.targets)} - in_use
        has_stayed = len(history) > 1 or last.symptom in (Symptom.HARDWARE, Symptom.SLOWNESS)
        evidence = Evidence.CONFIRMED if has_stayed and not last.is_ambiguous else Evidence.LEFT
        return _revise_left_nodes(status, history, dict.fromkeys(left, evidence))
    status = _revise_left_nodes(status, history, {})
    nodes = {suspect.node for each in history if not each.is_ambiguous for suspect in each.suspects}
    node = nodes.pop() if len(nodes) == 1 and last.symptom is not Symptom.PAUSE else None  # It may be the program's.
    # A new pod that works on the same node clears that node.
    if node is None or last.failure_class not in _SUSPICIOUS_CLASSES or (verdict is Verdict.POD and node in in_use):
        return status
    return add_node_failure(status, NodeFailure(node, last.failure_class, now), now)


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
    """Return the status without the result of `list_history`."""
    history = list_history(status, failure_class)
    return replace(status, occurrences=tuple(each for each in status.occurrences if each not in history))


def _set_verdict(status: Status, history: Sequence[Occurrence], verdict: Verdict) -> Status:
    classes = {each.failure_class for each in history}

    def update(recovery: Recovery) -> Recovery:
        is_part = recovery.incarnation >= history[0].incarnation and recovery.failure_class in classes
        return replace(recovery, verdict=verdict) if is_part else recovery

    last = status.last_recovery and update(status.last_recovery)
    return replace(status, last_recovery=last, earlier_recoveries=tuple(map(update, status.earlier_recoveries)))


def _revise_left_nodes(status: Status, history: Sequence[Occurrence], kept: dict[str, Evidence]) -> Status:
    """Remove the entries of the nodes that were left for this fault, or give them the evidence in `kept`."""
    left = {(n, each.failure_class) for each in history for n in _list_nodes_to_leave(each.response, each.targets)}
    failures = []
    for entry in status.node_failures:
        if entry.evidence is not Evidence.LEFT or (entry.node, entry.failure_class) not in left:
            failures.append(entry)
        elif entry.node in kept:
            failures.append(replace(entry, evidence=kept[entry.node]))
    return replace(status, node_failures=tuple(failures))
