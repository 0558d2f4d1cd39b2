"""Decides which results of the health checks go to the escalation: hangs, NaN, differing replicas and stragglers.

None of them is an error, so the program could continue. It does so, with a warning, if a restart is not known to be
safe, if the job asks for warnings only, or if the finding is attributed to the program.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract.agent_protocol import Assignment
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import FIRST_STEPS, Finding
from disttrain_contract.time_limits import scale_limit
from disttrain_operator.core.actions import Assign, Event, Plan
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.diagnosis import attempt, faults, hangs, restart_safety, uneven_steps
from disttrain_operator.core.diagnosis.escalation import Conclusion, Experiment
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import (
    HARMLESS_LOCATION,
    MAX_CAUSE_LENGTH,
    ObservedJob,
    Pod,
    Status,
    Symptom,
    Tolerance,
)
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.core.workers import group, program, progress, relocation

LONG_PAUSE = timedelta(seconds=scale_limit(1800))
"""A pause that has never been seen to end is allowed for this long, which is the default timeout of torch's groups."""
SLOWER_FACTOR = 1.5
"""After a move that has not helped, only a rank that is this much slower again is moved."""
MAX_SUSPECT_NODES = 2
"""Damage that may have begun on more nodes than this is not worth a move off each of them."""
NAN_DETECTION_STEPS = 2
"""NaN weights spoil the next loss, which requests a check after the following step."""
MAX_TOLERANCES = 32


def find_failure(observed: ObservedJob, now: datetime) -> MemberFailure | None:
    """Return damaged state or a hang, if the job acts on it."""
    return _find_damage_failure(observed) or _find_hang(observed, now)


def tolerate(status: Status, cause: MemberFailure, now: datetime, factor: float | None = None) -> Plan:
    """Let the program continue with a finding that the escalation has not healed."""
    kind = cause.failure_class
    why = faults.describe_attempts(status, kind)
    if kind is FailureClass.STRAGGLER:
        why = "a move has not helped, so the slowness follows the rank's work or data, and no node is blamed"
    location = HARMLESS_LOCATION if cause.may_be_harmless else cause.pause_location
    new = Tolerance(failure_class=kind, message=why[:MAX_CAUSE_LENGTH], location=location, factor=factor)
    if cause.symptom is Symptom.PAUSE:
        why = "it has paused on this line before, so the pause is attributed to the program"
        new = replace(new, message=why, step=max(cause.step or 0, status.progress.step if status.progress else 0))
    kept = (each for each in status.tolerances if (each.failure_class, each.location) != (kind, new.location))
    status = replace(faults.blame_program(status, kind), tolerances=(*kept, new)[-MAX_TOLERANCES:])
    if cause.symptom is not Symptom.PAUSE:  # The escalation continues if the pause does not end.
        status = faults.drop_history(status, kind)
    origin = f"rank {cause.rank} on {cause.pod}: " if kind is FailureClass.HANG else ""
    message = f"{origin}{cause.message}; {why}. The program continues"
    return Plan(status=status, events=(Event("Tolerated", message, warning=True),), requeue_at=now, reason=message)


def explain_inaction(observed: ObservedJob, status: Status, failure_class: FailureClass) -> str:
    """Return why the job only warns of a finding, as a clause that begins with "; ", or an empty string."""
    location, why = None, None
    if failure_class is FailureClass.HANG:
        if (hang := hangs.find_hang(observed)) is not None:
            location, why = hang.pause_location, _describe_hang_obstacle(observed, hang)
    elif failure_class is FailureClass.STRAGGLER:
        if obstacle := _describe_move_obstacle(observed):
            why = f"the worker is not moved, because {obstacle}"
    elif (finding := find_reported_damage(observed)) is not None:
        why = _describe_damage_obstacle(observed, finding)
        if finding.may_be_harmless and status.find_tolerance(failure_class, HARMLESS_LOCATION):
            location = HARMLESS_LOCATION
    if why and failure_class is not FailureClass.STRAGGLER:
        why = f"the program is not restarted for this, because {why}. {restart_safety.describe_rule(failure_class)}"
    if (tolerance := status.find_tolerance(failure_class, location)) is not None:
        why = tolerance.message
    return f"; {why}" if why else ""


# Damaged state


def find_reported_damage(observed: ObservedJob) -> Finding | None:
    """Return the earliest finding of this incarnation, preferring one for which the ranks wait, and then NaN."""
    incarnation = observed.job.status.incarnation
    reports = (pod.report for pod in group.member_pods(observed).values())
    return min(
        (r.finding for r in reports if r is not None and r.incarnation == incarnation and r.finding is not None),
        key=lambda finding: finding.order,
        default=None,
    )


def describe_damage(observed: ObservedJob, status: Status, finding: Finding) -> str:
    """Return the message of the warning about a finding."""
    pods = [] if finding.is_ambiguous else _list_pods(observed, finding)
    origin = f"rank {finding.ranks[0]} on {pods[0].describe()}: " if pods else ""
    return f"{origin}{finding.message}{explain_inaction(observed, status, finding.failure_class)}"


def release_ranks(observed: ObservedJob) -> Iterator[Assign]:
    """Let the ranks continue if they wait for the decision on a finding that the job does not act on."""
    finding = find_reported_damage(observed)
    if finding is None or not finding.is_waiting or _find_damage_failure(observed) is not None:
        return
    job = observed.job
    own = () if finding.may_be_harmless else (finding.failure_class,)
    tolerated = tuple(dict.fromkeys((*group.list_tolerated(job), *own)))
    notice = Assignment(
        job_uid=job.uid,
        incarnation=job.status.incarnation,
        tolerated=tolerated,
        tolerates_harmless=finding.may_be_harmless,
    )
    for group_rank, pod in group.member_pods(observed).items():
        if group.is_active(pod, notice.incarnation):
            yield Assign(pod.uid, replace(notice, group_rank=group_rank))


def _find_damage_failure(observed: ObservedJob) -> MemberFailure | None:
    """Return the reported damage as a failure, or None if there is none or the job only warns of it."""
    finding = find_reported_damage(observed)
    if finding is None or finding.failure_class in group.list_tolerated(observed.job):
        return None
    if finding.may_be_harmless and group.tolerates_harmless(observed.job):
        return None
    has_rule = observed.job.spec.has_rule_for(finding.failure_class)
    if not has_rule and (not finding.is_waiting or _describe_damage_obstacle(observed, finding)):
        return None
    # A script may let all replicas differ.
    may_be_intended = finding.failure_class is FailureClass.DIVERGENCE and not finding.ranks
    members = list(group.member_pods(observed).values())
    pods = _list_pods(observed, finding)
    places = {pod.node or pod.uid for pod in pods}
    is_located = bool(pods) and (not finding.is_ambiguous or len(pods) == 1)
    if len(places) > MAX_SUSPECT_NODES:
        pods = []
    is_fault = not (may_be_intended or finding.may_be_harmless)
    if not pods and is_fault and len({pod.node for pod in members}) == 1 and members[0].node:
        pods = members  # Whichever rank is the cause, it is on this node.
    cause = MemberFailure.from_pod((pods or members)[0], finding.failure_class, finding.message)
    # The settings are the likely cause in the first steps of a script. Without suspects, they get only one restart.
    # A NaN that has first appeared later is not early if a faulty node gives it in the first of the repeated steps.
    earlier = (
        each.step or 0 for each in observed.job.status.occurrences if each.failure_class is finding.failure_class
    )
    is_early_nan = finding.failure_class is FailureClass.NON_FINITE and max([finding.step, *earlier]) <= FIRST_STEPS
    if is_early_nan and not observed.job.spec.runs_task and not has_rule:
        pods, places = [], set()
    speed = observed.steps_per_second
    return replace(
        cause if is_located else replace(cause, pod="", node=None),
        rank=finding.ranks[0] if is_located and not finding.is_ambiguous else None,
        step=finding.step,
        verified_step=finding.verified_step,
        is_step_exact=finding.is_waiting,
        seconds_ago=_count_damaged_steps(finding) / speed if speed else 0.0,
        symptom=None if has_rule else Symptom.WRONG_STATE,
        suspects=tuple(pod.uid for pod in pods),
        is_ambiguous=finding.is_ambiguous and len(places) > 1,
        may_be_harmless=finding.may_be_harmless and not has_rule,
    )


def _count_damaged_steps(finding: Finding) -> int:
    """Estimate the steps that the detection took. Damage that spoils no loss may be as old as the last check."""
    unchecked = max(0, finding.step - finding.verified_step) if finding.verified_step else 0
    shows_in_loss = finding.failure_class is FailureClass.NON_FINITE and not finding.may_be_harmless
    return min(unchecked, NAN_DETECTION_STEPS) if shows_in_loss else unchecked


def _list_pods(observed: ObservedJob, finding: Finding) -> list[Pod]:
    pods = (group.find_pod_of_rank(observed, rank) for rank in finding.ranks)
    return list({pod.uid: pod for pod in pods if pod is not None}.values())


def _describe_damage_obstacle(observed: ObservedJob, finding: Finding) -> str | None:
    """Return why damaged state is not healed, or None if it is."""
    spec, status = observed.job.spec, observed.job.status
    if spec.has_rule_for(finding.failure_class):
        return None
    # The few losses of repeated steps say nothing new about a NaN that was sudden the first time.
    is_new_nan = finding.failure_class is FailureClass.NON_FINITE and not faults.list_history(
        status, finding.failure_class
    )
    if is_new_nan and not spec.runs_task and finding.follows_rising_loss:
        return "its loss had been rising, so training itself has diverged"
    return restart_safety.find_obstacle(observed, status)


# Hangs


def _find_hang(observed: ObservedJob, now: datetime) -> MemberFailure | None:
    spec = observed.job.spec
    hang = hangs.find_hang(observed)
    if hang is None or spec.only_warns_of(FailureClass.HANG) or _describe_hang_obstacle(observed, hang):
        return None
    if hang.pause_location is None or _is_timeout_enforced(observed):
        return hang
    if attempt.is_waiting_for_pause(observed, progress.apply_reports(observed, now)):
        return None
    if observed.job.status.find_tolerance(FailureClass.HANG, hang.pause_location) is None:
        return replace(hang, symptom=Symptom.PAUSE)
    deadline = compute_pause_deadline(observed.job.status)
    return replace(hang, symptom=Symptom.LONG_PAUSE) if deadline is not None and deadline <= now else None


def announce_restart(observed: ObservedJob, found: hangs.GroupStall) -> str:
    """Return a clause that begins with "; " if the job will act on a stall that becomes a hang, or an empty string."""
    job = observed.job
    is_tolerated = any(each.failure_class is FailureClass.HANG for each in job.status.tolerances)
    if found.is_hung or is_tolerated or job.status.finished or job.spec.has_rule_for(FailureClass.HANG):
        return ""
    if job.spec.only_warns_of(FailureClass.HANG) or not any(
        map(group.has_snapshot, group.member_pods(observed).values())
    ):
        return ""
    if obstacle := restart_safety.find_obstacle(observed, job.status):
        rule = restart_safety.describe_rule(FailureClass.HANG)
        return f"; the program will not be restarted, because {obstacle}. {rule}"
    return "; if this turns out to be a hang, the ranks restart from their snapshot"


def compute_pause_deadline(status: Status) -> datetime | None:
    """Return when the escalation continues unless the allowed pause has ended, or None if it has ended before."""
    stuck = find_warning(status, WarningType.STUCK)
    reached = status.progress.step if status.progress is not None else 0
    is_open = any(each.step is not None and reached <= each.step for each in status.tolerances)
    return stuck.since + LONG_PAUSE if stuck is not None and is_open else None


def _is_timeout_enforced(observed: ObservedJob) -> bool:
    return observed.job.spec.recovers_from_hangs or observed.job.spec.has_rule_for(FailureClass.HANG)


def _describe_hang_obstacle(observed: ObservedJob, hang: MemberFailure) -> str | None:
    """Return why a hang is not healed, or None if it is."""
    job = observed.job
    # Like a killed rank, a stopped one will not continue by itself. Nor will collectives that do not match.
    is_stopped = hang.stall is not None and hang.stall.stopped
    if is_stopped or hang.symptom is Symptom.MISMATCH or _is_timeout_enforced(observed):
        return None
    if uneven_steps.explain(observed, hang) is not None:  # The job fails, so it needs no safe restart.
        return None
    is_restarting = not program.has_resumed(job.spec, job.status) and progress.find_progress(observed) is None
    if hang.pause_location is None and (is_restarting or job.spec.runs_task):  # It waits for no code of the user's.
        return None
    has_snapshot = not job.status.finished and any(map(group.has_snapshot, group.member_pods(observed).values()))
    if not has_snapshot and not job.spec.runs_task:
        return "there is no snapshot to return to"
    return restart_safety.find_obstacle(observed, job.status)


# Stragglers


def respond_to_straggler(observed: ObservedJob, now: datetime) -> Plan | MemberFailure | None:
    """Request, cancel or judge the move of a straggler. Return a failure if a rule fails the job instead."""
    job, kind = observed.job, FailureClass.STRAGGLER
    reported = progress.find_progress(observed)
    if reported is None or job.status.finished:
        return None
    straggler = reported.straggler
    if (request := job.status.replacement) is not None:
        staying = {pod.uid for pod in group.member_pods(observed).values() if not pod.deleting}
        has_begun = not staying.issuperset(request.pods)
        if request.failure_class is not kind or has_begun or not (reported.is_balanced or job.spec.only_warns_of(kind)):
            return None
        return Plan(status=replace(job.status, replacement=None), requeue_at=now, reason="the move is called off")
    if straggler is None or not straggler.is_persistent or job.spec.only_warns_of(kind):
        return None
    tolerance = job.status.find_tolerance(kind)
    pod = group.find_pod_of_rank(observed, straggler.rank)
    if pod is None or (tolerance is not None and straggler.factor <= SLOWER_FACTOR * (tolerance.factor or 0.0)):
        return None
    message = f"rank {straggler.rank} on {pod.describe()} is {straggler.factor:g} times as slow as the others"
    cause = MemberFailure.from_pod(pod, kind, message)
    cause = replace(cause, rank=straggler.rank, step=reported.step, symptom=Symptom.SLOWNESS)
    if job.spec.fails_on(kind):
        return cause
    status = faults.close_ended_faults(observed, progress.apply_reports(observed, now), now)
    current, response = faults.choose_response(observed, status, cause, now)
    if response is Conclusion.TOLERATE:
        return tolerate(status, cause, now, straggler.factor)
    if not isinstance(response, Experiment) or _describe_move_obstacle(observed):
        return None
    status = faults.start_experiment(observed, status, cause, current, response, now)
    return Plan(status=status, requeue_at=now, reason=message + faults.describe_experiment(observed, response))


def _describe_move_obstacle(observed: ObservedJob) -> str | None:
    job = observed.job
    if not program.is_managed(job.spec, job.status):
        return "the program would go back to its own checkpoint, or start over"
    obstacle = restart_safety.find_obstacle(observed, job.status)
    if obstacle and not job.spec.has_rule_for(FailureClass.STRAGGLER):
        return f"{obstacle}. {restart_safety.describe_rule(FailureClass.STRAGGLER)}"
    if not job.spec.avoid_unhealthy_nodes:
        return "spec.recovery.avoidUnhealthyNodes is false"
    return relocation.describe_obstacle(observed)
