"""Failure detection: finds the failed members of the current incarnation, classifies them and picks the root cause.

The evidence is an agent's report, a container's exit, a missing pod or a silent agent. One failure usually makes the
other members fail too. These are secondary failures, and `plan` uses the `find_*` functions here to decide whether the
root cause may still be reported. `restart` then acts on the root cause.
"""

from __future__ import annotations

from dataclasses import dataclass

from disttrain_contract import exits
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import (
    NEVER_CHARGED,
    NEVER_RETRIED,
    SECONDARY_CLASSES,
    FailureClass,
    is_uninformative,
    reports_full_volume,
)
from disttrain_contract.messages import Failure
from disttrain_contract.names import pod_name
from disttrain_contract.rollback import IncompleteState, Repetition
from disttrain_contract.stall import Stall
from disttrain_operator.core.diagnosis import evidence
from disttrain_operator.core.model import ContainerExit, Job, ObservedJob, Pod, RuleAction, Symptom
from disttrain_operator.core.workers import graceful_stop, group, silence
from disttrain_operator.core.workers.members import all_member_pods, member_indices

_POD_DISK_HINT = (
    "without a volume, each pod keeps the job's files and whole checkpoints on its node's disk. Raise "
    "spec.resources.{}.ephemeral-storage, or keep fewer checkpoints"
)
_SIGTERM_EXIT_CODE = 143
_SIGKILL_EXIT_CODE = 137
_LOST_CLASSES = frozenset({FailureClass.POD, FailureClass.NODE})


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberFailure:
    """The failure of one member of the current incarnation."""

    index: int
    pod: str
    pod_uid: str | None
    node: str | None
    failure_class: FailureClass
    message: str
    exit_code: int | None = None
    rank: int | None = None
    traceback: str | None = None
    step: int | None = None
    is_step_exact: bool = False
    """Whether `step` was read after the rank had stopped. A periodic report may be seconds old."""
    seconds_ago: float = 0.0
    """The time since the agent or the kubelet reported the failure."""
    silent_seconds: float = 0.0
    """How long a lost pod had been silent, or the ranks had waited before a timeout."""
    unobserved_seconds: float = 0.0
    """For how long the group has stood still, if that began before this operator process was watching."""
    stall: Stall | None = None
    node_at_fault: bool = False
    """See `Pod.node_at_fault`."""
    is_awaited: bool = False
    """The other ranks are known to wait for this one, even if its stall looks like a wait too."""
    is_before_trainer: bool = False
    """An init container has failed, or the container runtime could not start the trainer."""
    has_lost_position: bool = False
    """See `Failure.has_lost_position`."""
    incomplete: IncompleteState | None = None
    repetition: Repetition | None = None
    is_oom_kill: bool = False
    is_inconclusive: bool = False
    """See `Failure.is_inconclusive`. It includes an init container's output, which no agent has checked for outages."""
    is_volume_full: bool = False
    has_peer_ended: bool = False
    """The program had already ended on another rank, so this member is not at fault."""
    pause_location: str | None = None
    """Identifies the code in which a hung rank waits, if the wait may end by itself. It is equal on all ranks."""
    symptom: Symptom | None = None
    """Set unless the escalation is to treat the failure as an error."""
    suspects: tuple[str, ...] | None = None
    """The UIDs of the pods in which it may have begun, from the detector. `pod` is empty if none is certain."""
    is_ambiguous: bool = False
    """Whether only one of `suspects` is the cause."""
    verified_step: int = 0
    """See `Finding.verified_step`."""
    may_be_harmless: bool = False
    """See `Finding.may_be_harmless`."""

    @classmethod
    def from_pod(cls, pod: Pod, failure_class: FailureClass, message: str) -> MemberFailure:
        """Return a failure of a pod, without further details."""
        return cls(
            index=pod.index, pod=pod.name, pod_uid=pod.uid, node=pod.node, failure_class=failure_class, message=message
        )

    @property
    def is_secondary(self) -> bool:
        """Whether the failure is probably a consequence of another member's.

        An exit by SIGTERM is secondary, because one worker's shutdown stops all ranks, except in the pod that is lost.
        """
        was_waiting = self.stall is not None and self.stall.is_waiting and not self.is_awaited
        was_stopped = self.exit_code == _SIGTERM_EXIT_CODE and self.failure_class not in _LOST_CLASSES
        return was_waiting or was_stopped or self.failure_class in SECONDARY_CLASSES

    @property
    def is_own(self) -> bool:
        """Whether the failure arose in this member, given that it is the root cause."""
        return not self.is_secondary or self.failure_class is FailureClass.DEVICE

    @property
    def age_seconds(self) -> float:
        """The time since the failure began, including the silence or stall that preceded its detection."""
        stalled = self.stall.seconds if self.stall is not None else 0.0
        return max(max(self.seconds_ago, 0.0) + self.silent_seconds + stalled, self.unobserved_seconds)

    @property
    def is_external_kill(self) -> bool:
        """Whether SIGKILL or SIGTERM ended the rank. Other signals are crashes."""
        return self.failure_class is FailureClass.SIGNAL and self.exit_code in (_SIGKILL_EXIT_CODE, _SIGTERM_EXIT_CODE)

    def describe(self) -> str:
        """Return the message with its origin, which is named only once."""
        names_origin = self.rank is None and f"pod {self.pod}" in self.message
        if names_origin or not self.pod or self.failure_class is FailureClass.STRAGGLER:
            return self.message
        origin = f"rank {self.rank} on {self.pod}" if self.rank is not None else self.pod
        return f"{origin}: {self.message}"


def find_failures(observed: ObservedJob) -> tuple[MemberFailure, ...]:
    """Return the failures of members in the current incarnation that the status has not recorded yet."""
    job = observed.job
    pods = all_member_pods(observed)
    failures = [_detect_pod_failure(pod, job) for pod in pods if pod.uid not in job.status.replacing]
    if silence.is_group_running(observed):
        present = {pod.index for pod in pods} | set(job.status.finished)
        failures += [_from_missing_pod(index, job) for index in member_indices(job) if index not in present]
    diagnosis = evidence.diagnose(observed)
    if diagnosis is not None and diagnosis.is_due and diagnosis.indication is evidence.Indication.LOST_PODS:
        failures += (_from_silent_pod(observed, pod) for pod in diagnosis.pods)
    return tuple(f for f in failures if f is not None)


def find_root_cause(failures: tuple[MemberFailure, ...]) -> MemberFailure:
    """Return the failure that most likely caused the others.

    Primary failures come before secondary ones. The earliest failure wins a tie. A failed recovery or a device error
    explains the network errors around it, and a hardware fault explains everything.
    """
    failures = tuple(f for f in failures if f.failure_class is FailureClass.HARDWARE) or failures
    if any(f.failure_class in (FailureClass.RECOVERY, FailureClass.DEVICE) for f in failures):
        failures = tuple(f for f in failures if f.failure_class is not FailureClass.NETWORK)
    return min(failures, key=lambda f: (f.is_secondary, -f.seconds_ago, f.index))


def select_action(job: Job, cause: MemberFailure) -> RuleAction:
    """Return the action of the first matching recovery rule, or else the default for the failure's class."""
    if cause.failure_class in (FailureClass.RUN_CHANGED, FailureClass.LAUNCH):
        return RuleAction.FAIL  # No rule applies: the spec is immutable, so every restart would end in the same way.
    for rule in job.spec.rules:
        matches = cause.exit_code in rule.exit_codes or rule.reason is cause.failure_class
        if matches and rule.action is not RuleAction.WARN:  # A hang that has only been warned of may end in an error.
            return rule.action
    # A job that has run has had access to its source and inputs, so a new pod that is refused may get it later.
    is_source_stored = job.spec.is_remote_only and job.status.first_run is not None
    if cause.failure_class in (FailureClass.SOURCE, FailureClass.INPUT) and is_source_stored:
        return RuleAction.RESTART_GROUP
    if cause.failure_class in NEVER_RETRIED:
        return RuleAction.FAIL
    return RuleAction.IGNORE if cause.failure_class in NEVER_CHARGED else RuleAction.RESTART_GROUP


def find_lost_members(observed: ObservedJob) -> tuple[MemberFailure, ...]:
    """Return a failure for each silent member, given that a peer has already failed for lack of it."""
    members = list(group.member_pods(observed).values())
    silent = [pod for pod in members if silence.count_remaining_seconds(pod, silence.SILENCE_SECONDS) <= 0]
    return tuple(_from_silent_pod(observed, pod) for pod in evidence.add_silent_neighbors(members, silent))


# Members that are worth waiting for before a restart


def find_suspects(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the members that are disconnected or shutting down but have not exited yet."""
    terminating = {pod.uid for pod in graceful_stop.find_terminating_members(observed)}
    return tuple(
        p
        for p in group.member_pods(observed).values()
        if p.exit is None and (p.deleting or p.uid in terminating or p.agent is None or not p.agent.connected)
    )


def find_replaceable_terminating_members(observed: ObservedJob) -> tuple[MemberFailure, ...]:
    """Return failures for the terminating members if the group need not wait until their pods have exited.

    That is the case if their ranks have stopped, other members have the snapshot, and the group can continue at once,
    smaller or with a standby.
    """
    job = observed.job
    alive = [pod for pod in group.member_pods(observed).values() if pod.exit is None]
    leaving = [pod for pod in alive if pod.deleting]
    if not leaving or not all(group.has_state(pod, job.status.incarnation, AgentState.STOPPED) for pod in leaving):
        return ()
    ready = [pod for pod in alive if group.is_ready(pod)]
    can_shrink = job.spec.min_workers is not None and len(ready) >= job.spec.min_workers
    if not (any(map(group.has_snapshot, ready)) and (can_shrink or group.ready_standbys(observed))):
        return ()
    return tuple(_from_dead_pod(pod, job) for pod in leaving)


def find_last_saving_members(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the live members if all of them are terminating and still run their ranks.

    Their checkpoint is the only copy of the latest steps, and a new incarnation would fence it. The grace period bounds
    the wait.
    """
    pods = (pod for pod in group.member_pods(observed).values() if pod.exit is None and pod.lost is None)
    alive = tuple(pod for pod in pods if pod.agent is not None and pod.agent.connected)
    return alive if all(pod.deleting and group.is_active(pod, observed.job.status.incarnation) for pod in alive) else ()


def find_stopped_members(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the members that received SIGTERM for an unknown reason.

    When the kubelet evicts a pod, it reports the container's exit first and the eviction later.
    """
    pods = (pod for pod in all_member_pods(observed) if pod.lost is None and not pod.deleting)
    return tuple(pod for pod in pods if _was_stopped(pod, observed.job.status.incarnation))


def _was_stopped(pod: Pod, incarnation: int) -> bool:
    if pod.exit is not None:
        return pod.exit.exit_code == _SIGTERM_EXIT_CODE and pod.exit.init_container is None
    return group.has_state(pod, incarnation, AgentState.STOPPED)


def find_unexplained_kill(observed: ObservedJob, cause: MemberFailure) -> tuple[Pod, ...]:
    """Return the pod of `cause` if its container was killed with SIGKILL and its phase is not final yet.

    The kubelet reports an eviction or a node shutdown only together with the final phase.
    """
    killed = cause.rank is None and cause.failure_class is FailureClass.SIGNAL and cause.exit_code == _SIGKILL_EXIT_CODE
    return tuple(p for p in all_member_pods(observed) if killed and p.uid == cause.pod_uid and p.outlives_trainer)


def find_running_members(observed: ObservedJob) -> tuple[Pod, ...]:
    """Return the members whose latest report still shows running ranks."""
    incarnation = observed.job.status.incarnation
    return tuple(pod for pod in group.member_pods(observed).values() if group.is_active(pod, incarnation))


# Classification


def classify_dead_pod(pod: Pod, *, is_remote_only: bool = False) -> tuple[FailureClass, str]:
    """Return the failure class and a message for a pod that has exited, is lost or is terminating."""
    exited = pod.exit
    if exited is not None and exited.reason == "OOMKilled" and exited.init_container is None:
        hint = "raise spec.resources.limits.memory (run --memory) or use less"
        return FailureClass.OOM, f"pod {pod.name} was killed for lack of memory (OOMKilled): {hint}"
    if exited is not None and exited.exceeded_disk_limit:
        hint = "raise spec.resources.limits.ephemeral-storage, or write to the checkpoint volume"
        hint = _POD_DISK_HINT.format("limits") if is_remote_only else hint
        return FailureClass.CODE, f"pod {pod.name} was evicted for its use of the node's disk: {exited.message}: {hint}"
    if (cause := pod.lost or pod.disrupted) is not None:
        if is_remote_only and "ephemeral-storage" in cause:
            cause = f"{cause.rstrip('. ')}: {_POD_DISK_HINT.format('requests')}"
        return FailureClass.NODE, cause
    if pod.deleting:
        return FailureClass.POD, f"pod {pod.name} was deleted"
    assert exited is not None
    if exited.init_container is not None:
        return _classify_init_failure(pod.name, exited)
    last_line = _get_last_line(exited)
    if exited.exit_code == exits.ExitCode.IMAGE_ERROR and last_line:
        return FailureClass.UNUSABLE_IMAGE, last_line
    message = f"pod {pod.name}: {exits.describe(exited.exit_code)}{_format_detail(last_line or exited.reason)}"
    return _classify_exit(exited.exit_code, exited.reason), message


def _classify_init_failure(pod: str, exited: ContainerExit) -> tuple[FailureClass, str]:
    """Classify the exit of an init container. Its codes up to 128 do not have the meaning of the agent's codes."""
    by_signal = exited.exit_code > 128
    code = exits.describe(exited.exit_code) if by_signal else f"exit code {exited.exit_code}"
    failure_class = _classify_exit(exited.exit_code if by_signal else 1, exited.reason)
    return (
        FailureClass.OOM if exited.reason == "OOMKilled" else failure_class,
        f"pod {pod}: init container {exited.init_container} failed before training started: "
        f"{code}{_format_detail(exited.message or exited.reason)}",
    )


def _classify_exit(exit_code: int, reason: str) -> FailureClass:
    if reason in ("ContainerCannotRun", "StartError", "CreateContainerError"):
        return FailureClass.IMAGE
    match exit_code:
        case exits.ExitCode.USER_ERROR:
            return FailureClass.ENTRYPOINT
        case exits.ExitCode.STORAGE_ERROR:
            return FailureClass.STORAGE
        case code if code > 128:
            return FailureClass.SIGNAL
    return FailureClass.CODE


def _detect_pod_failure(pod: Pod, job: Job) -> MemberFailure | None:
    incarnation = job.status.incarnation
    report = pod.report
    if pod.exit is None and pod.lost is None:
        if report is None or report.failure is None or not group.has_state(pod, incarnation, AgentState.FAILED):
            return None
        return _from_report(pod, report.failure)
    if report is not None and 0 < report.incarnation < incarnation and report.state is AgentState.FAILED:
        return None  # Already recorded. Incarnation 0 means that the pod never had an assignment, so it counts now.
    if pod.exit is not None and pod.exit.exit_code == 0:
        return None
    failure = _from_dead_pod(pod, job)
    if group.is_failed_start_counted(pod, job.status) and select_action(job, failure) is not RuleAction.FAIL:
        return None
    return failure


def _from_report(pod: Pod, failure: Failure) -> MemberFailure:
    # The age in a termination message is fixed at the time of the exit.
    since_exit = pod.exited_seconds if pod.exit is not None and pod.exit.report is not None else 0.0
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=failure.failure_class,
        message=failure.message,
        exit_code=failure.exit_code,
        rank=failure.rank,
        traceback=failure.traceback or None,
        step=failure.step if failure.step is not None else _get_step(pod),
        is_step_exact=failure.step is not None,
        seconds_ago=failure.seconds_ago + since_exit,
        has_lost_position=failure.has_lost_position,
        incomplete=failure.incomplete,
        repetition=failure.repetition,
        is_oom_kill=failure.is_oom_kill,
        is_inconclusive=failure.is_inconclusive,
        is_volume_full=reports_full_volume(failure.message),
        node_at_fault=failure.failure_class is FailureClass.HARDWARE,
    )


def _from_dead_pod(pod: Pod, job: Job) -> MemberFailure:
    incarnation = job.status.incarnation
    report = pod.report
    evicted = pod.exit is not None and pod.exit.exceeded_disk_limit
    if report is not None and report.failure is not None and report.incarnation in (0, incarnation) and not evicted:
        return _from_report(pod, report.failure)
    failure_class, message = classify_dead_pod(pod, is_remote_only=job.spec.is_remote_only)
    is_init = pod.exit is not None and pod.exit.init_container is not None
    output = (_get_last_line(pod.exit) or pod.exit.reason) if pod.exit is not None else ""
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=failure_class,
        message=message,
        exit_code=pod.exit.exit_code if pod.exit and not is_init else None,
        step=_get_step(pod),
        is_step_exact=_get_step(pod) is not None and group.has_state(pod, incarnation, AgentState.STOPPED),
        seconds_ago=pod.exited_seconds,
        traceback=_extract_traceback(pod.exit),
        node_at_fault=failure_class is FailureClass.NODE and pod.node_at_fault,
        is_oom_kill=failure_class is FailureClass.OOM and not is_init,
        is_inconclusive=is_init or is_uninformative(output),
        is_volume_full=reports_full_volume(output),
        is_before_trainer=failure_class is FailureClass.IMAGE or (is_init and failure_class not in _LOST_CLASSES),
    )


def _from_silent_pod(observed: ObservedJob, pod: Pod) -> MemberFailure:
    seconds = pod.agent.silent_seconds if pod.agent is not None else 0.0
    problem = f"it is frozen, or node {pod.node} is down or unreachable" if pod.node else "it is frozen"
    if pod.node in observed.not_ready_nodes:
        problem = f"node {pod.node} is not ready"
    symptom = f"no heartbeat from pod {pod.name} for {seconds:.0f} s" if pod.agent else f"pod {pod.name} cannot start"
    return MemberFailure(
        index=pod.index,
        pod=pod.name,
        pod_uid=pod.uid,
        node=pod.node,
        failure_class=FailureClass.NODE,
        message=f"{symptom}: {problem}",
        step=_get_step(pod),
        node_at_fault=not pod.deleting,
        silent_seconds=seconds,
    )


def _from_missing_pod(index: int, job: Job) -> MemberFailure:
    name = pod_name(job.name, index)
    message = f"pod {name} was deleted"
    return MemberFailure(
        index=index, pod=name, pod_uid=None, node=None, failure_class=FailureClass.POD, message=message
    )


def _extract_traceback(exited: ContainerExit | None) -> str | None:
    """Return the end of the container's log if it contains the frames of a Python traceback."""
    return exited.message if exited is not None and '  File "' in exited.message else None


def _get_last_line(exited: ContainerExit) -> str:
    return exited.message.strip().rpartition("\n")[2]


def _format_detail(text: str) -> str:
    return f": {text}" if text else ""


def _get_step(pod: Pod) -> int | None:
    report = pod.report
    return report.progress.step if report is not None and report.progress is not None else None
