"""Decides from the evidence about a group that stands still whether to act, and on which pods.

`diagnose` is this table, for tasks and scripts alike. The first row that is due applies.

| Evidence | After | Indication |
|---|---|---|
| A silent agent on a node that is not ready | at once, if a successor is ready | `LOST_PODS` |
| A silent agent that its peers cannot reach, or wait for without hearing from it | 7 s | `LOST_PODS` |
| A stopped rank, or a task's step beyond the user's timeout | 1.8 s, or that timeout | `HUNG_RANK` |
| Three failed probes while a rank waits | 20 s | `CUT_LINK` |
| The same group and number, but another operation or size | 20 s | `MISMATCH` |
| All ranks in unchanged collectives, without traffic | 45 s (20 s if one has left its loop), three steps | `DEADLOCK` |
| No evidence, but every pod has reached the agents' limit for a pause | 120 s or 600 s | `OVERDUE` |

A rank that is in no collective is no evidence, because it may be evaluating or uploading. `failure` and `hangs` turn a
diagnosis into a failure, and `escalation` chooses the response. See docs/design/0080-evidence.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

from disttrain_contract.stall import (
    MAX_PROBE_FAILURES,
    PauseDiagnostics,
    PendingCollective,
    Phase,
    Severity,
    Stall,
    blame_key,
)
from disttrain_operator.core.model import ObservedJob, Pod, Symptom
from disttrain_operator.core.workers import group, silence
from disttrain_operator.core.workers.members import find_bucket_problem, find_uneven_steps, list_current_reports

PROBE_FAILURES = 3
"""Probes begin after 5 s and are 5 s apart, so this many take almost 20 s."""
MISMATCH_SECONDS = 20.0
"""By then, each rank has given the same answer several times."""
DEADLOCK_SECONDS, DEADLOCK_STEPS = 45.0, 3.0
"""This outlasts the retries of InfiniBand, whose traffic the agents cannot see."""


class Indication(Enum):
    """What the evidence shows."""

    LOST_PODS = "LostPods"
    HUNG_RANK = "HungRank"
    CUT_LINK = "CutLink"
    MISMATCH = "Mismatch"
    DEADLOCK = "Deadlock"
    OVERDUE = "Overdue"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A row of the table that applies to a group."""

    indication: Indication
    remaining_seconds: float = 0.0
    """For how much longer the evidence must hold."""
    pods: tuple[Pod, ...] = ()
    """The lost pods, or the ends of a cut link of which at least one is faulty."""
    links: tuple[tuple[Pod, Pod], ...] = ()
    """Each pod whose probes fail, with the pod that does not answer it."""
    collectives: tuple[PendingCollective, ...] = ()
    """The two calls that do not match."""

    @property
    def is_due(self) -> bool:
        """Whether the evidence suffices."""
        return self.remaining_seconds <= 0


def diagnose(observed: ObservedJob) -> Diagnosis | None:
    """Return the first row that is due, or else the row that will be due first, or None if no row applies."""
    pending = []
    for row in _list_rows(observed):
        if row is not None and row.is_due:
            return row
        if row is not None and row.remaining_seconds < inf:
            pending.append(row)
    return min(pending, key=lambda row: row.remaining_seconds, default=None)


def _list_rows(observed: ObservedJob) -> Iterator[Diagnosis | None]:
    incarnation = observed.job.status.incarnation
    members = [pod for pod in group.member_pods(observed).values() if not group.is_finished(pod, incarnation)]
    yield _find_lost_pods(observed, members)
    # The ranks of a disconnected agent may have continued since its report.
    heard = [
        pod for pod in members if pod.agent is not None and pod.agent.connected and group.is_active(pod, incarnation)
    ]
    if not any(pod.report and (pod.report.stall or pod.report.pause_diagnostics) for pod in heard):
        return
    if any(report.finding is not None and report.finding.is_waiting for report in list_current_reports(observed)):
        return  # The ranks wait for the operator.
    yield _find_hung_rank(observed, heard)
    yield _find_cut_link(observed, heard)
    if len(heard) == len(members) and silence.is_group_running(observed):
        yield from map(_find_mismatch, ([pod] for pod in heard) if observed.job.run.independent_workers else [heard])
        yield _find_deadlock(observed, heard)
        yield _find_overdue_pause(observed, heard)


# Silent agents


def _find_lost_pods(observed: ObservedJob, members: Sequence[Pod]) -> Diagnosis | None:
    absent = [pod for pod in members if pod.exit is None and not (pod.agent is not None and pod.agent.connected)]
    if not absent:
        return None
    if not silence.is_group_running(observed):  # No training would be lost.
        down = [pod for pod in absent if pod.node in observed.not_ready_nodes and pod.lost is None]
        if not silence.is_operator_reachable(observed):  # The whole control plane may have lost these nodes.
            down = [pod for pod in down if pod.ip is None]
        if down:
            return Diagnosis(Indication.LOST_PODS, pods=tuple(down))
    elif (unreachable := silence.find_unreachable_members(observed)) and _has_successors(observed, unreachable):
        return Diagnosis(Indication.LOST_PODS, pods=tuple(unreachable))

    limit = _get_silence_limit(observed, members)
    unanswered = {address for pod in members for address in _list_unanswered(observed, pod, failures=1)}
    limits = {pod.uid: limit for pod in absent} | dict.fromkeys(_list_possibly_live_members(observed), inf)
    limits |= {pod.uid: silence.SILENCE_SECONDS for pod in absent if pod.ip in unanswered}
    remaining = {pod.uid: silence.count_remaining_seconds(pod, limits[pod.uid]) for pod in absent}
    lost = add_silent_neighbors(members, [pod for pod in absent if remaining[pod.uid] <= 0])
    return Diagnosis(Indication.LOST_PODS, min(remaining.values()), lost)


def _list_possibly_live_members(observed: ObservedJob) -> Iterator[str]:
    """Yield the UIDs of the members whose silence proves nothing, while peers hear from one that is cut off.

    That one explains why the peers wait, because it may be evaluating. Another member is then known to be frozen only
    if it is on another node, and has a connected peer that it could have told.
    """
    if not silence.is_group_running(observed) or not (live := silence.find_live_members(observed)):
        return
    members = group.member_pods(observed)
    live_nodes = {pod.node for pod in members.values() if pod.uid in live}
    connected = {pod.ip for pod in members.values() if pod.agent is not None and pod.agent.connected}
    is_complete = all(group_rank in members for group_rank in range(len(members)))
    for group_rank, pod in members.items():
        if not is_complete or pod.node in live_nodes or connected.isdisjoint(group.list_peers(members, group_rank)):
            yield pod.uid


def add_silent_neighbors(members: Sequence[Pod], lost: Sequence[Pod]) -> tuple[Pod, ...]:
    """Return the lost pods together with the disconnected members on their nodes.

    Their last heartbeats differ by up to two seconds, and a group that formed in between would fail again at once.
    """
    uids, nodes = {pod.uid for pod in lost}, {pod.node for pod in lost if pod.node is not None}
    return tuple(
        p for p in members if p.uid in uids or (p.node in nodes and silence.count_remaining_seconds(p, 0) <= 0)
    )


def _has_successors(observed: ObservedJob, unreachable: Sequence[Pod]) -> bool:
    """Return whether the group can go on at once without these members, with other pods or with fewer."""
    spec = observed.job.spec
    ready = len(group.ready_standbys(observed))
    staying = sum(map(group.is_ready, group.member_pods(observed).values()))
    return ready >= len(unreachable) or (spec.min_workers is not None and ready + staying >= spec.min_workers)


def _get_silence_limit(observed: ObservedJob, members: Sequence[Pod]) -> float:
    """Return how many seconds a member may be silent while no rank has failed.

    Training does not need the connection to the operator, so silence matters only if all connected members are waiting
    for a peer. If no agent is connected, the operator itself may be cut off.
    """
    if not silence.is_group_running(observed):  # No rank is running that could notice the loss.
        return silence.SILENCE_SECONDS if silence.is_operator_reachable(observed) else inf
    incarnation = observed.job.status.incarnation
    reports = [pod.report for pod in members if pod.agent is not None and pod.agent.connected and not pod.deleting]
    waiting = {r.waiting if r is not None and r.incarnation == incarnation else False for r in reports}
    if not waiting or False in waiting:
        return inf
    return silence.UNCONFIRMED_SILENCE_SECONDS if None in waiting else silence.SILENCE_SECONDS


# Links


def _list_unanswered(observed: ObservedJob, pod: Pod, failures: int) -> Iterator[str]:
    """Yield the addresses that have not answered this many of a connected pod's probes, although probes work here."""
    status = observed.job.status
    if pod.agent is None or not pod.agent.connected or not group.is_active(pod, status.incarnation):
        return
    # New ranks have never had an answer across a link that is still cut, but their predecessors had.
    have_probes_worked = any(each.symptom is Symptom.CUT_LINK for each in status.occurrences)
    for probe in _get_diagnostics(pod).failed_probes:
        if probe.failures >= failures and (probe.has_worked or have_probes_worked):
            yield probe.address


def _find_cut_link(observed: ObservedJob, heard: Sequence[Pod]) -> Diagnosis | None:
    by_address = {pod.ip: pod for pod in heard}

    def list_links(failures: int) -> list[tuple[Pod, Pod]]:
        probes = ((pod, address) for pod in heard for address in _list_unanswered(observed, pod, failures))
        return [(pod, by_address[address]) for pod, address in probes if address in by_address]

    links = list_links(PROBE_FAILURES)
    if not links or not any(_is_waiting(pod) for pod in heard):  # An evaluation may outlast the fault.
        return None
    # The agents probe at slightly different times, and all their results are needed to find the common end.
    if len(list_links(1)) > len(links) and not list_links(MAX_PROBE_FAILURES):
        return None
    return Diagnosis(Indication.CUT_LINK, pods=_find_common_ends(links), links=tuple(links))


def _find_common_ends(links: Sequence[tuple[Pod, Pod]]) -> tuple[Pod, ...]:
    """Return the pods of which one explains all cut links, or the pods of the node that does. There may be none."""
    ends = sorted({pod.uid: pod for link in links for pod in link}.values(), key=lambda pod: -pod.index)
    pods = [pod for pod in ends if all(pod.uid in (a.uid, b.uid) for a, b in links)]
    nodes = {pod.node for pod in ends if all(pod.node in (a.node, b.node) for a, b in links)}
    if len(nodes) == 2:  # Either node may have lost its link, even if one has a single pod and the other several.
        by_node = {pod.node: pod for pod in reversed([*pods, *ends])}
        return tuple(sorted(by_node.values(), key=lambda pod: (pod not in pods, -pod.index)))
    return tuple(pods or (pod for pod in ends if pod.node is not None and pod.node in nodes))


def _is_waiting(pod: Pod) -> bool:
    pause = pod.report.pause if pod.report is not None else None
    return bool(_get_diagnostics(pod).collectives) or (pause is not None and pause.is_waiting)


# Collectives


def _find_mismatch(heard: Sequence[Pod]) -> Diagnosis | None:
    """Find two ranks that have entered the same collective of a group with different calls, which never completes."""
    calls: dict[tuple[str, bool, int], dict[tuple[str, int], tuple[float, PendingCollective]]] = defaultdict(dict)
    for diagnostics in map(_get_diagnostics, heard):
        for each in diagnostics.collectives:
            if each.group:  # Its gloo and NCCL backends count separately.
                calls[each.group, each.is_on_gpu, each.number].setdefault(
                    (each.operation, each.numel), (diagnostics.seconds, each)
                )
    for variants in calls.values():
        if len(variants) > 1:
            (first_age, first), (second_age, second), *_ = variants.values()
            remaining = MISMATCH_SECONDS - min(first_age, second_age)
            return Diagnosis(Indication.MISMATCH, remaining, collectives=(first, second))
    return None


def _find_deadlock(observed: ObservedJob, heard: Sequence[Pod]) -> Diagnosis | None:
    diagnostics = [_get_diagnostics(pod) for pod in heard]
    if not all(each.is_blocked for each in diagnostics):
        return None
    step_seconds = max(each.step_seconds for each in diagnostics)
    seconds = DEADLOCK_SECONDS
    if find_uneven_steps(observed) is not None:  # The ranks have told each other that they wait in different places.
        seconds = MISMATCH_SECONDS
    limit = max(seconds, DEADLOCK_STEPS * step_seconds, observed.job.run.hang_timeout_seconds or 0.0)
    return Diagnosis(Indication.DEADLOCK, limit - min(each.seconds for each in diagnostics))


def _get_diagnostics(pod: Pod) -> PauseDiagnostics:
    return (pod.report and pod.report.pause_diagnostics) or _NO_DIAGNOSTICS


_NO_DIAGNOSTICS = PauseDiagnostics()


# The agents' limits


def _find_hung_rank(observed: ObservedJob, heard: Sequence[Pod]) -> Diagnosis | None:
    entries = _list_stalls(heard)
    if not any(stall.severity is Severity.HUNG for _, stall in entries):
        return None
    is_in_debugger = select_cause(entries)[1].severity is Severity.WARNING
    return None if is_in_debugger else Diagnosis(Indication.HUNG_RANK)


def _find_overdue_pause(observed: ObservedJob, heard: Sequence[Pod]) -> Diagnosis | None:
    entries = _list_stalls(heard)
    stalls = [stall for _, stall in entries]
    if len(stalls) < len(heard) or any(s.severity is Severity.WARNING or (s.observed and s.busy) for s in stalls):
        return None
    worst = select_cause(entries)[1]
    may_wait_for_service = all(stall.needs_waiting_peer for stall in stalls)
    may_be_computing = worst.is_waiting and any(stall.needs_idle_peer for stall in stalls)
    waits_for_bucket = worst.phase is Phase.STARTING and find_bucket_problem(observed) is not None
    return None if may_wait_for_service or may_be_computing or waits_for_bucket else Diagnosis(Indication.OVERDUE)


def _list_stalls(pods: Sequence[Pod]) -> list[tuple[Pod, Stall]]:
    return [(pod, pod.report.stall) for pod in pods if pod.report is not None and pod.report.stall is not None]


def select_cause(entries: Sequence[tuple[Pod, Stall]]) -> tuple[Pod, Stall]:
    """Return the most likely cause. If only the first of several pods is not trying to connect, nobody can reach it."""
    is_connecting = [stall.phase is Phase.RENDEZVOUS and stall.is_absent for _, stall in entries]
    if len(entries) > 2 and all(is_connecting[1:]):
        return entries[0]
    hung = [(pod, stall) for pod, stall in entries if stall.severity is Severity.HUNG and not stall.is_waiting]
    return min(hung or entries, key=lambda entry: blame_key(entry[1]))
