"""Who failed, whose fault it is, and what is done about it."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from datetime import datetime, timedelta

from disttrain_contract import exits, paths
from disttrain_contract.failures import NEVER_CHARGED, FailureClass
from disttrain_contract.messages import AgentState, Failure
from disttrain_contract.stall import HANG_TIMEOUT_HINT, Stall, blame_key, is_deadlocked
from disttrain_operator.core import graceful_stop, group
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import ContainerExit, Job, JobSnapshot, Pod, RuleAction, Spec
from disttrain_operator.core.node_health import SUSPICIOUS

LOST_SECONDS = 7.0
"""A pod whose group has failed or waits for it, and whose stream has been silent for this long is lost: lease (6 s) plus a
second. Its node may be gone, so it is force-deleted; the incarnation fences it if it comes back."""

UNSEEN_SECONDS = 30.0
"""The same for a group of which nobody can say whether it waits (scripts give no signs of life). An operator that loses its
stream to one pod while all others keep theirs, and for so long, has lost the pod."""

VICTIM_CODES = frozenset({143})
"""A rank that ended by the SIGTERM that another worker's shutdown spread is not the cause; whose own pod is shut down, is."""

_KILLED = 137
"""SIGKILL."""

_GONE = frozenset({FailureClass.POD, FailureClass.NODE})

_MISSING_RUNTIME = re.compile(
    r"No module named '?disttrain_(runtime|contract)\b|exec: \\?\"python\\?\": executable file not found"
)
"""What the interpreter or the container runtime prints when the agent's command cannot run in the image."""
_ADD_RUNTIME = (
    "the image lacks the disttrain runtime: build it FROM the disttrain trainer image, or install the "
    "disttrain_runtime and disttrain_contract packages for the `python` on its PATH (see docs/install.md)"
)

_DIED = (False, False, -1, -1)
"""More suspicious than any that hangs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """One failed worker of the present incarnation."""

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
    seconds_ago: float = 0.0
    """Since it was told."""
    silent_seconds: float = 0.0
    """Before it was told, nobody had heard of the pod."""
    stall: Stall | None = None
    node_at_fault: bool = False
    """Its node does not answer, has turned the pod away, or does not let go of it."""

    @property
    def is_victim(self) -> bool:
        """Failed because somebody else did."""
        waited = self.stall is not None and self.stall.is_waiting
        spread = self.exit_code in VICTIM_CODES and self.failure_class not in _GONE
        return waited or spread or self.failure_class is FailureClass.NETWORK

    @property
    def lasted(self) -> float:
        """Seconds since it happened: a silent node is given some, and so is a rank that may hang, before it is called a failure."""
        return (
            max(self.seconds_ago, 0.0) + self.silent_seconds + (self.stall.seconds if self.stall is not None else 0.0)
        )

    @property
    def is_suspicious(self) -> bool:
        """As a cause: the node may have done it, or the program. Memory, code and numbers are the job's own matter."""
        return not self.is_victim and self.failure_class in SUSPICIOUS


def failures(world: JobSnapshot) -> tuple[Found, ...]:
    """Every member that has failed in the present incarnation and has not been charged yet. A standby is no member."""
    job, seated = world.job, group.seated(world)
    found = [_of_pod(p, job) for p in seated if p.uid not in job.status.replacing]
    if group_formed(world):
        there = {p.index for p in seated} | set(job.status.finished)
        found += [_missing(i, job) for i in group.member_indices(job) if i not in there]
    found += [lost(p) for p in gone(world, missed_after(world))]
    return tuple(f for f in found if f is not None)


def is_silent(pod: Pod, seconds: float = LOST_SECONDS) -> bool:
    """Its agent has been heard of and then not for so long that its node counts as gone."""
    view = pod.agent
    return pod.exit is None and view is not None and not view.connected and view.silent_seconds >= seconds


def gone(world: JobSnapshot, seconds: float = LOST_SECONDS) -> list[Pod]:
    """Members that have been silent for so long, and with each the others of its node whose streams were cut: two heartbeats
    of one node differ by up to two seconds, and a group that forms in between would form in vain."""
    there = group.member_pods(world).values()
    silent = [p for p in there if is_silent(p, seconds)]
    nodes = {p.node for p in silent if p.node is not None}
    return [p for p in there if p in silent or (p.node in nodes and is_silent(p, 0.0))]


def missed_after(world: JobSnapshot) -> float:
    """How long a member may be silent although no rank has failed. A group that trains does not need our streams: only when
    all who are heard wait for somebody is it the silent one. When nobody is heard, it is we who are cut off."""
    if not group_formed(world):
        return LOST_SECONDS  # no rank of theirs would ever miss it
    n = world.job.status.incarnation
    heard = [
        p.report
        for p in group.member_pods(world).values()
        if p.agent is not None and p.agent.connected and not p.deleting and not group.is_finished(p, n)
    ]
    waiting = {r.waiting if r is not None and r.incarnation == n else False for r in heard}
    if not waiting or False in waiting:
        return math.inf
    return UNSEEN_SECONDS if None in waiting else LOST_SECONDS


def silence_ends(world: JobSnapshot, now: datetime) -> datetime | None:
    """When the next member counts as lost; no event will announce it."""
    limit = missed_after(world)
    if limit == math.inf:
        return None
    views = (p.agent for p in group.member_pods(world).values() if p.exit is None)
    left = (limit - v.silent_seconds for v in views if v is not None and not v.connected)
    soonest = min((s for s in left if s > 0), default=None)
    return now + timedelta(seconds=soonest) if soonest is not None else None


def group_formed(world: JobSnapshot) -> bool:
    """Whether the present incarnation has started: then every member matters."""
    return is_true(world.job.status.conditions, ConditionType.RUNNING)


def suspects(world: JobSnapshot) -> tuple[Pod, ...]:
    """Members that may be dead though nobody has said so yet: stream lost, or shutting down."""
    terminating = {p.uid for p in graceful_stop.find_terminating_members(world)}
    return tuple(
        p
        for p in group.member_pods(world).values()
        if p.exit is None and (p.deleting or p.uid in terminating or p.agent is None or not p.agent.connected)
    )


def leaving(world: JobSnapshot) -> tuple[Found, ...]:
    """Members that were told to end while others have their state, and the group can go on at once, with a standby or smaller: nobody waits for
    what they save."""
    spec, there = world.job.spec, [p for p in group.member_pods(world).values() if p.exit is None]
    stay = sum(group.is_ready(p) for p in there)
    whole = spec.reports_steps and spec.ranks_per_replica == 1 and not spec.resize_rewinds
    smaller = spec.min_workers is not None and stay >= spec.min_workers
    if not (whole and stay and (smaller or group.standbys(world))):
        return ()
    found = (_dead(p, world.job.status.incarnation) for p in there if p.deleting)
    return tuple(f for f in found if not f.is_victim)  # who only noticed another's end is no cause


def last_savers(world: JobSnapshot) -> tuple[Pod, ...]:
    """Members on their way out, when no other is left: what they save now is all that remains of the steps since the last checkpoint, and a newer
    group would shut it out. Their grace period bounds it."""
    there = (p for p in group.member_pods(world).values() if p.exit is None and p.lost is None)
    alive = [p for p in there if p.agent is not None and p.agent.connected]
    return tuple(alive) if all(p.deleting and group.is_active(p, world.job.status.incarnation) for p in alive) else ()


def stopped(world: JobSnapshot) -> tuple[Pod, ...]:
    """Members that were told to end, and nobody has said by whom: of a pod that it evicts the kubelet reports the container first."""
    n = world.job.status.incarnation
    there = (p for p in group.seated(world) if p.lost is None and not p.deleting)
    return tuple(p for p in there if _was_stopped(p, n))


def _was_stopped(pod: Pod, incarnation: int) -> bool:
    if pod.exit is not None:
        return pod.exit.exit_code in VICTIM_CODES and pod.exit.init is None
    return (r := pod.report) is not None and r.incarnation == incarnation and r.state is AgentState.STOPPED


def unexplained(world: JobSnapshot, cause: Found) -> tuple[Pod, ...]:
    """The pod of the cause, when all of it was killed at once and the kubelet has not closed the matter: it names an eviction, or the
    shutdown of its node, only together with the pod's last phase."""
    killed = cause.rank is None and cause.failure_class is FailureClass.SIGNAL and cause.exit_code == _KILLED
    return tuple(p for p in group.seated(world) if killed and p.uid == cause.pod_uid and p.lingers)


def unheard(world: JobSnapshot) -> tuple[Pod, ...]:
    """Members whose agents are connected and have not said that anything is wrong."""
    n = world.job.status.incarnation
    reports = ((p, p.report) for p in group.member_pods(world).values() if p.exit is None)
    return tuple(p for p, r in reports if r is not None and r.incarnation == n and r.state is AgentState.RUNNING)


def root_cause(found: tuple[Found, ...]) -> Found:
    """The one to blame: a lost or failed worker before its victims; one that died before one that hung, for a death is a
    fact and a hang a conclusion; of hung ones the most suspicious; then the earliest."""
    return min(found, key=lambda f: (f.is_victim, blame_key(f.stall) if f.stall else _DIED, -f.seconds_ago, f.index))


def deadlock(world: JobSnapshot) -> Found | None:
    """All ranks of the group wait for each other, so none of their agents has anybody to blame: the furthest behind stands
    for all. A network that swallows packets looks like this, and ranks that disagree on what to do next."""
    n = world.job.status.incarnation
    members = {
        at: p
        for at, p in group.member_pods(world).items()
        if p.exit is None and p.agent is not None and p.agent.connected
    }
    reports = [members[at].report if at in members else None for at in range(len(group.member_indices(world.job)))]
    stalls = [
        r.stall if r is not None and r.incarnation == n and r.state is AgentState.RUNNING else None for r in reports
    ]
    if not group_formed(world) or not is_deadlocked(stalls):
        return None
    at, stall = min(((i, s) for i, s in enumerate(stalls) if s is not None), key=lambda found: blame_key(found[1]))
    pod, tells = members[at], world.job.spec.reports_steps
    message = (
        f"all ranks wait for each other after step {stall.step}, {pod.name} in its {stall.phase.label} phase: "
        f"the network between the workers loses packets, or ranks disagree on what to do next{_stacks(world.job)}{HANG_TIMEOUT_HINT}"
        if tells
        else f"no rank has computed or printed anything for {stall.seconds:.0f} s (spec.recovery.hangTimeoutSeconds): they wait "
        "for each other, or for something that does not answer"
    )
    return Found(
        index=pod.index, pod=pod.name, pod_uid=pod.uid, node=pod.node, failure_class=FailureClass.HANG, message=message,
        step=stall.step if tells else None, stall=stall, rank=stall.rank, traceback=stall.traceback or None,
    )  # fmt: skip


def _stacks(job: Job) -> str:
    """Which of them disagree is seen from the stacks of all, and those the agents keep when their group is ended."""
    if job.spec.claim is None:
        return "; the stacks of all ranks are in the logs of their pods"
    file = paths.stacks_file(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name), job.status.incarnation, "*")
    return f"; the stacks of all ranks are in {file} and the logs of their pods"


def verdict(spec: Spec, found: Found) -> RuleAction:
    """The first rule that matches; else by class."""
    if found.failure_class is FailureClass.RUN_CHANGED:
        return RuleAction.FAIL  # No rule applies: the spec is immutable, so every restart would be refused again.
    for rule in spec.rules:
        if found.exit_code in rule.exit_codes or (rule.reason is not None and rule.reason is found.failure_class):
            return rule.action
    if found.failure_class is FailureClass.ENTRYPOINT:
        return RuleAction.FAIL
    return RuleAction.IGNORE if found.failure_class in NEVER_CHARGED else RuleAction.RESTART_GROUP


def lost(pod: Pod) -> Found:
    """A pod that nobody has heard of for too long."""
    silent = pod.agent.silent_seconds if pod.agent is not None else LOST_SECONDS
    return Found(
        index=pod.index, pod=pod.name, pod_uid=pod.uid, node=pod.node, failure_class=FailureClass.NODE, step=_step(pod),
        node_at_fault=not pod.deleting, silent_seconds=silent,
        message=f"no word from pod {pod.name} for {silent:.0f} s: its node {pod.node or '?'} is gone or cut off",
    )  # fmt: skip


def _of_pod(pod: Pod, job: Job) -> Found | None:
    n, report = job.status.incarnation, pod.report
    if pod.exit is None and pod.lost is None:
        if report is None or report.incarnation != n or report.state is not AgentState.FAILED or report.failure is None:
            return None
        return _told(pod, report.failure)
    if report is not None and 0 < report.incarnation < n and report.state is AgentState.FAILED:
        return None  # it belongs to an incarnation that has been charged; who was never told of one (0) fails now
    if pod.exit is not None and pod.exit.exit_code == 0:
        return None
    found = _dead(pod, n)
    if group.is_failed_start_counted(pod, job.status) and verdict(job.spec, found) is not RuleAction.FAIL:
        return None
    return found


def _told(pod: Pod, failure: Failure) -> Found:
    since = (
        pod.ended_seconds if pod.exit is not None and pod.exit.report is not None else 0.0
    )  # its last words grow no older
    return Found(
        index=pod.index, pod=pod.name, pod_uid=pod.uid, node=pod.node, failure_class=failure.failure_class,
        message=failure.message, exit_code=failure.exit_code, rank=failure.rank, traceback=failure.traceback or None,
        step=failure.step if failure.step is not None else _step(pod), seconds_ago=failure.seconds_ago + since, stall=failure.stall,
    )  # fmt: skip


def _dead(pod: Pod, incarnation: int) -> Found:
    report, overran = pod.report, pod.exit is not None and pod.exit.overran
    if report is not None and report.failure is not None and report.incarnation in (0, incarnation) and not overran:
        return _told(pod, report.failure)
    kind, message = why_dead(pod)
    return Found(
        index=pod.index, pod=pod.name, pod_uid=pod.uid, node=pod.node, failure_class=kind, message=message,
        exit_code=pod.exit.exit_code if pod.exit and pod.exit.init is None else None, step=_step(pod),
        seconds_ago=pod.ended_seconds, traceback=_extract_traceback(pod.exit),
        node_at_fault=kind is FailureClass.NODE and pod.node_at_fault,
    )  # fmt: skip


def why_dead(pod: Pod) -> tuple[FailureClass, str]:
    """The class and a sentence, for a pod that is dead or on its way out."""
    ended = pod.exit
    if ended is not None and ended.reason == "OOMKilled" and ended.init is None:
        return (
            FailureClass.OOM,
            f"pod {pod.name} was killed for lack of memory (OOMKilled): raise spec.resources.limits.memory or use less",
        )
    if ended is not None and ended.overran:
        advice = "raise spec.resources.limits.ephemeral-storage, or write to the checkpoint volume"
        return FailureClass.CODE, f"pod {pod.name} was ended for its use of the node's disk: {ended.message}: {advice}"
    if pod.lost is not None:
        return FailureClass.NODE, pod.lost
    if pod.disrupted is not None:
        return FailureClass.NODE, pod.disrupted
    if pod.deleting:
        return FailureClass.POD, f"pod {pod.name} was deleted"
    assert ended is not None
    if ended.init is not None:
        return _of_init(pod.name, ended.init, ended)
    error = ended.message.strip().rpartition("\n")[2]
    message = f"pod {pod.name}: {exits.describe(ended.exit_code)}{_because(error or ended.reason)}"
    if _MISSING_RUNTIME.search(ended.message):
        return FailureClass.IMAGE, f"{message}; {_ADD_RUNTIME}"
    return _class_of(ended.exit_code, ended.reason), message


def _extract_traceback(ended: ContainerExit | None) -> str | None:
    """Return the end of the container's log if it holds the frames of a Python traceback."""
    return ended.message if ended is not None and '  File "' in ended.message else None


def _of_init(pod: str, name: str, ended: ContainerExit) -> tuple[FailureClass, str]:
    """Its small codes are its own: they mean nothing that our agent's mean."""
    by_signal = ended.exit_code > 128
    code = exits.describe(ended.exit_code) if by_signal else f"exit code {ended.exit_code}"
    kind = _class_of(ended.exit_code if by_signal else 1, ended.reason)
    return (
        FailureClass.OOM if ended.reason == "OOMKilled" else kind,
        f"pod {pod}: its init container {name} failed, so training never began there: {code}{_because(ended.message or ended.reason)}",
    )


def _class_of(exit_code: int, reason: str) -> FailureClass:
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


def _because(text: str) -> str:
    return f": {text}" if text else ""


def _missing(index: int, job: Job) -> Found:
    name = f"{job.name}-{index}"
    return Found(
        index=index,
        pod=name,
        pod_uid=None,
        node=None,
        failure_class=FailureClass.POD,
        message=f"pod {name} was deleted",
    )


def _step(pod: Pod) -> int | None:
    report = pod.report
    return report.progress.step if report is not None and report.progress is not None else None
