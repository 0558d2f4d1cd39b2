"""Simulates the scheduler, the nodes, the agents and a loop with snapshots around the real planner.

The text of an error goes through the real classifier, and a pause through the real watchdog.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import Any

from disttrain_contract.agent_protocol import (
    AgentState,
    Assignment,
    Report,
    TransferAction,
    TransferResult,
    TransferState,
)
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    Checkpoint,
    Failure,
    Finding,
    Instrumentation,
    Progress,
    RecoveryMode,
    Restore,
    SnapshotReport,
)
from disttrain_contract.preflight import PreflightOutcome, PreflightReport, PreflightRequest, PreflightResult
from disttrain_operator.core.actions import Assign, CreatePod, DeletePod
from disttrain_operator.core.model import (
    AgentView,
    Claim,
    ClaimSpec,
    ContainerExit,
    Job,
    NodeHistory,
    ObservedJob,
    Pod,
    Spec,
)
from disttrain_operator.core.plan import plan
from disttrain_operator.core.pod_problems import classify_wait
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from support.diagnosis.causes import DROPS, STEP_SECONDS, STEPS, Duration, Place, Scenario
from support.diagnosis.watchdog import Wait, record_reports

try:
    from disttrain_operator.core.workers import node_health
except ImportError:
    from disttrain_operator.core import node_health  # type: ignore[attr-defined,no-redef]

EPOCH = datetime(2030, 1, 1, tzinfo=UTC)
SNAPSHOT_STEPS, CHECKPOINT_STEPS, REPORT_STEPS = 5, 75, 15
POD_START_SECONDS, RANK_START_SECONDS = 6.0, 8.0
LEASE_SECONDS, NOT_READY_SECONDS, EVICTION_SECONDS, DELETION_SECONDS = 6.0, 50.0, 300.0, 60.0
_LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
_TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 12, in train\n    step()\n{}\n'
_EXITS = {
    "ecc": (1, _TRACEBACK.format("RuntimeError: CUDA error: uncorrectable ECC error encountered")),
    "segfault": (-signal.SIGSEGV, ""),
    "driver-error": (1, _TRACEBACK.format("RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED")),
    "refused": (1, _TRACEBACK.format("urllib.error.URLError: <urlopen error [Errno 111] Connection refused>")),
    "dead-mount": (1, _TRACEBACK.format("OSError: [Errno 107] Transport endpoint is not connected: '/data/7.bin'")),
    "corrupt-cache": (1, _TRACEBACK.format("_pickle.UnpicklingError: pickle data was truncated")),
    "garbage": (1, _TRACEBACK.format("json.decoder.JSONDecodeError: Expecting value: line 1 column 1 (char 0)")),
    "bug": (1, _TRACEBACK.format("IndexError: list index out of range")),
    "peer": (1, _TRACEBACK.format("RuntimeError: [../gloo/transport/tcp/pair.cc:534] Connection closed by peer")),
    "infiniband": (
        -signal.SIGABRT,
        "Aborting process on rank 1 due to error: remote process exited or there was a network error\n",
    ),
}


@cache
def _classify(effect: str) -> Failure:
    status, stderr = _EXITS[effect]
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=stderr))
    assert failure is not None
    return failure


@dataclass(eq=False)
class _Pod:
    """The true state of a pod. Times are in seconds since the job was created."""

    request: CreatePod
    uid: str
    created: float
    node: str | None = None
    started: float | None = None
    has_connected: bool = False
    silent_since: float | None = None
    deleted: float | None = None
    exit: ContainerExit | None = None
    report: Report = field(default_factory=lambda: Report(incarnation=0, state=AgentState.IDLE))
    assignment: Assignment | None = None
    joined: int = 0
    rank: int = 0
    peers: tuple[str, ...] = ()
    failed_at: float = 0.0
    diagnostics_at: float = 0.0
    preflight: PreflightRequest | None = None

    @property
    def ip(self) -> str:
        return f"ip-{self.uid}"

    def update(self, **changes: Any) -> None:
        """Change the report, unless it can no longer reach the operator."""
        if self.silent_since is None:
            self.report = replace(self.report, **changes)


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a history has ended.

    Attributes:
        state: The job's last state, with "NaN" appended if it has trained on with damaged weights.
        avoided: The nodes that other jobs have avoided at any time.
        still_avoided: The nodes that they avoid at the end.
        faulty_node: The node that is the cause, if any.
        has_struck: Whether the cause has had any effect.
    """

    state: str
    avoided: tuple[str, ...]
    still_avoided: tuple[str, ...]
    faulty_node: str | None
    has_struck: bool
    restarts: int
    seconds: float


class History:
    """One run of a scenario.

    Attributes:
        log: The events of the job, each with its time.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.log: list[str] = []
        self._scenario = scenario
        self._rng = random.Random(scenario.seed)
        self._now = self._stepped_at = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._serial = itertools.count()
        self._wake_at: float | None = 0.0
        spec = Spec(workers=scenario.workers, runs_task=False, claim=ClaimSpec(name="data"))
        self._job = Job(namespace="team", name="job", uid="job", generation=1, created=EPOCH, spec=spec)
        self._nodes = [f"node-{number}" for number in range(scenario.nodes)]
        self._pods: dict[int, _Pod] = {}
        self._not_ready: set[str] = set()
        self._records = NodeHistory()
        self._avoided: set[str] = set()
        self._reachable_since: float | None = None

        self._bad_node = self._nodes[scenario.victim // scenario.pods_per_node] if scenario.is_node_faulty else None
        self._bad_pods: tuple[str, ...] = ()
        self._bad_step = 0
        self._is_active = self._has_struck = self._is_damaged = False
        self._drops_until = 0.0

        self._group: list[_Pod] = []
        self._run = 0
        """Changes whenever the group stops or continues, which cancels its timers."""
        self._resume: Callable[[], None] | None = None
        self._step = self._restored = self._furthest = self._snapshot = self._saved = 0

    def run(self, wait_limit: float = 3600.0, max_futile_restarts: float = 20) -> Outcome:
        """Simulate the job until it has ended, or has made no new step for `wait_limit` seconds.

        A job without a healthy placement can restart hundreds of times on its way. Only its verdicts on nodes are
        scored, so it is stopped after `max_futile_restarts`.
        """
        self._call_later(self._scenario.start, self._begin_cause)
        self._call_later(self._scenario.end, self._end_cause)
        while self._job.status.completion_time is None:
            next_timer = self._timers[0][0] if self._timers else math.inf
            is_planning = self._wake_at is not None and self._wake_at < next_timer
            self._now = self._wake_at if is_planning and self._wake_at is not None else next_timer
            if self._now - self._stepped_at > wait_limit:
                self._now = self._stepped_at + wait_limit
                break
            if self._job.status.recoveries > max_futile_restarts and not self._scenario.has_healthy_placement:
                break
            if is_planning:
                self._reconcile()
            else:
                heapq.heappop(self._timers)[2]()
        return Outcome(
            state=f"{self._job.status.state}{' NaN' if self._is_damaged else ''}",
            avoided=tuple(sorted(self._avoided)),
            still_avoided=tuple(sorted(self._list_avoided_nodes())),
            faulty_node=self._bad_node,
            has_struck=self._has_struck,
            restarts=self._job.status.recoveries,
            seconds=self._now,
        )

    def _call_later(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (self._now + seconds, next(self._serial), action))

    def _call_in_run(self, seconds: float, action: Callable[[], None]) -> None:
        run = self._run
        self._call_later(seconds, lambda: action() if self._run == run else None)

    def _notify(self) -> None:
        self._wake_at = min(self._now + 0.05, self._wake_at if self._wake_at is not None else math.inf)

    # The operator

    def _reconcile(self) -> None:
        now = self._get_time()
        pods = tuple(map(self._observe, self._pods.values()))
        if not any(pod.agent is not None and pod.agent.connected for pod in pods):
            self._reachable_since = None
        elif self._reachable_since is None:
            self._reachable_since = self._now
        observed = ObservedJob(
            job=self._job,
            pods=pods,
            claim=Claim(name="data", access_modes=("ReadWriteMany",)),
            service_exists=True,
            node_history=self._records,
            node_sizes=({},) * len(self._nodes),
            steps_per_second=1 / STEP_SECONDS,
            not_ready_nodes=frozenset(self._not_ready),
            reachable_seconds=0.0 if self._reachable_since is None else self._now - self._reachable_since,
        )
        decision = plan(observed, now)
        self._job = replace(self._job, status=decision.status)
        self.log += (f"{self._now:7.1f} {event.reason}: {event.message}" for event in decision.events)
        # The operator also reconciles each job periodically.
        delay = (decision.requeue_at - now).total_seconds() if decision.requeue_at is not None else math.inf
        self._wake_at = self._now + min(max(delay, 0.0) + 0.01, 300.0)
        self._update_records()
        for action in decision.actions:
            if isinstance(action, CreatePod):
                self._create_pod(action)
            elif isinstance(action, DeletePod):
                self._delete_pod(action)
            elif isinstance(action, Assign):
                self._deliver(action)

    def _get_time(self, seconds: float | None = None) -> datetime:
        return EPOCH + timedelta(seconds=self._now if seconds is None else seconds)

    def _update_records(self) -> None:
        if records := node_health.list_records("team", self._job.status):
            history = node_health.add_records(self._records, records, self._get_time())
            self._records = node_health.corroborate_losses(history, self._not_ready, self._get_time())
            self._avoided |= self._list_avoided_nodes()

    def _list_avoided_nodes(self) -> set[str]:
        return {score.node for score in node_health.score_nodes(self._records, self._get_time()) if score.is_avoided}

    def _observe(self, pod: _Pod) -> Pod:
        report, agent = pod.report, None
        if report.failure is not None:
            report = replace(report, failure=replace(report.failure, seconds_ago=self._now - pod.failed_at))
        if diagnostics := report.pause_diagnostics:
            report = replace(
                report,
                pause_diagnostics=replace(diagnostics, seconds=diagnostics.seconds + self._now - pod.diagnostics_at),
            )
        if pod.has_connected and pod.exit is None:
            silent = 0.0 if pod.silent_since is None else self._now - pod.silent_since
            is_connected = silent < LEASE_SECONDS
            agent = AgentView(report=report, connected=is_connected, silent_seconds=0.0 if is_connected else silent)
        is_overdue = pod.deleted is not None and self._now - pod.deleted >= DELETION_SECONDS
        return Pod(
            name=f"job-{pod.request.index}",
            uid=pod.uid,
            index=pod.request.index,
            incarnation=pod.request.incarnation,
            ip=None if pod.started is None else pod.ip,
            node=pod.node,
            created=self._get_time(pod.created),
            excluded_nodes=pod.request.excluded,
            barred_nodes=pod.request.barred,
            deleting=pod.deleted is not None,
            exit=pod.exit,
            running_seconds=None if pod.started is None or pod.exit else self._now - pod.started,
            lost="the node has not confirmed the termination" if is_overdue else None,
            node_at_fault=is_overdue,
            waiting=None if pod.node else classify_wait("Unschedulable", "0 nodes are available"),
            agent=agent,
        )

    # The scheduler and the kubelets

    def _create_pod(self, request: CreatePod) -> None:
        if request.index not in self._pods:
            self._pods[request.index] = _Pod(request, f"uid-{next(self._serial)}", self._now)
            self._schedule_pods()

    def _schedule_pods(self) -> None:
        used = Counter(pod.node for pod in self._pods.values() if pod.exit is None)
        for pod in (pod for pod in self._pods.values() if pod.node is None):
            request = pod.request
            forbidden = {*request.excluded, *request.barred, *self._not_ready}
            nodes = [n for n in self._nodes if used[n] < self._scenario.pods_per_node and n not in forbidden]
            if nodes:
                pod.node = min(nodes, key=lambda node: (node in request.avoid, node != request.preferred))
                used[pod.node] += 1
                self._call_later(POD_START_SECONDS, partial(self._start_pod, pod))
        self._notify()

    def _start_pod(self, pod: _Pod) -> None:
        if self._has_effect(pod, "power") or pod.deleted is not None:
            return
        pod.started = self._now if pod.started is None else pod.started
        pod.has_connected = not self._has_effect(pod, "no-dns")
        self._has_struck |= not pod.has_connected
        self._notify()

    def _delete_pod(self, action: DeletePod) -> None:
        pod = next((pod for pod in self._pods.values() if pod.uid == action.uid), None)
        if pod is not None and (action.force or pod.node is None):
            self._remove_pod(pod)
        elif pod is not None:
            self._terminate_pod(pod)

    def _terminate_pod(self, pod: _Pod) -> None:
        if pod.deleted is None:
            pod.deleted = self._now
            self._notify()
            if self._has_effect(pod, "power"):
                self._call_later(DELETION_SECONDS, self._notify)
            else:
                self._call_later(2.0, partial(self._remove_pod, pod))

    def _remove_pod(self, pod: _Pod) -> None:
        if self._pods.get(pod.request.index) is pod:
            del self._pods[pod.request.index]
            if pod in self._group:
                self._stop_group()
            self._schedule_pods()

    # The agents

    def _deliver(self, action: Assign) -> None:
        pod = next(pod for pod in self._pods.values() if pod.uid == action.pod_uid)
        assignment = action.assignment
        if pod.silent_since is not None or assignment == pod.assignment:
            return
        pod.assignment = assignment
        before = pod.report
        if assignment.incarnation > before.incarnation:
            if pod in self._group:
                self._stop_group()
            kept = {"has_snapshot": before.has_snapshot, "checkpoint": before.checkpoint}
            pod.report = Report(incarnation=assignment.incarnation, state=AgentState.IDLE, **kept)
        if assignment.transfer is not None:
            self._transfer_snapshot(pod, assignment)
        if assignment.preflight not in (None, pod.preflight):
            pod.preflight = assignment.preflight
            self._call_later(10.0, partial(self._run_preflight, pod, assignment.preflight))
        if assignment.membership is not None and pod.joined < assignment.incarnation:
            self._join_group(pod, assignment)
        if FailureClass.NON_FINITE in assignment.tolerated and before.finding is not None and self._resume is not None:
            self._is_damaged = True
            self._continue_group()
        if pod.report != before:
            self._notify()

    def _transfer_snapshot(self, pod: _Pod, assignment: Assignment) -> None:
        transfer = assignment.transfer
        assert transfer is not None
        if transfer.action is not TransferAction.COPY:
            pod.update(snapshot_port=1)
        if transfer.action is TransferAction.OFFER:
            return
        source = next((each for each in self._pods.values() if each.ip == transfer.host), None)
        works = source is not None and source.silent_since is None and not self._drops_packets(pod, source)
        if works and transfer.action is TransferAction.STORE:
            self._saved = self._snapshot

        def finish() -> None:
            result = TransferResult(key=transfer.key, state=TransferState.COMPLETE if works else TransferState.FAILED)
            pod.update(transfer=result, has_snapshot=works or pod.report.has_snapshot)
            self._notify()

        self._call_later(2.0 if works else 30.0, finish)

    def _run_preflight(self, pod: _Pod, request: PreflightRequest) -> None:
        """Report a round. An intermittent cause usually spares it."""
        pair = [pod]
        if request.address:
            pair = [
                p
                for p in self._pods.values()
                if p.preflight and replace(p.preflight, position=request.position) == request
            ]
        # Both pods of a pair must get the same result.
        rng = random.Random(f"{request.check} {request.round} {request.address or pod.uid}")
        strikes = self._scenario.duration is not Duration.INTERMITTENT or rng.random() < self._scenario.probability
        is_stuck = any(self._has_effect(each, "stuck-device") for each in pair) or self._uses_bad_infiniband(pair)
        outcome = PreflightOutcome.PASSED
        if strikes and any(self._has_effect(each, "ecc", "nan") and self._bad_node for each in pair):
            outcome = PreflightOutcome.WRONG
        elif (strikes and is_stuck) or self._drops_packets(pair[0], pair[-1]):
            outcome = PreflightOutcome.FAILED

        def finish() -> None:
            report = pod.report.preflight
            if report is None or report.check != request.check:
                report = PreflightReport(check=request.check, port=1, devices=1)
            result = PreflightResult(outcome=outcome, round=request.round, seconds=1.0, message=str(outcome))
            pod.update(preflight=replace(report, results=(*report.results, result)))
            self._notify()

        self._call_later(request.timeout_seconds if outcome is PreflightOutcome.FAILED else 0.0, finish)

    # The ranks

    def _join_group(self, pod: _Pod, assignment: Assignment) -> None:
        members = assignment.membership
        assert members is not None and assignment.group_rank is not None
        pod.joined, pod.rank, pod.peers = (
            assignment.incarnation,
            assignment.group_rank,
            assignment.peers,
        )
        has_snapshot = pod.report.has_snapshot and not members.source.drops_snapshot
        pod.update(state=AgentState.RUNNING, instrumentation=_LOOP, has_snapshot=has_snapshot, preflight=None)
        joined = [each for each in self._pods.values() if each.joined == pod.joined]
        if len(joined) == members.workers:
            self._stop_group()
            self._group = sorted(joined, key=lambda each: each.rank)
            self._is_damaged = False
            self._call_in_run(RANK_START_SECONDS, self._restore_state)

    def _stop_group(self) -> None:
        self._group, self._resume = [], None
        self._run += 1

    def _restore_state(self) -> None:
        if self._is_group_split():
            self._pause_group(self._restore_state, lambda _: Wait.RENDEZVOUS)
            return
        is_in_memory = any(pod.report.has_snapshot for pod in self._group)
        self._step = self._restored = self._snapshot = self._snapshot if is_in_memory else self._saved
        source = "memory" if is_in_memory else "volume" if self._saved else "none"
        self._group[0].update(restore=Restore(step=self._step, source=source))
        self._notify()
        self._call_in_run(STEP_SECONDS, self._take_step)

    def _take_step(self) -> None:
        if self._strike():
            self._has_struck = True
            return
        self._step += 1
        step, first = self._step, self._group[0]
        is_first_new_step = step > self._furthest and step <= self._restored + 2 * SNAPSHOT_STEPS
        if step > self._furthest:
            self._furthest, self._stepped_at = step, self._now
        if (step % SNAPSHOT_STEPS == 0 or step == 1) and not self._is_damaged:
            self._snapshot = step
            for pod in (pod for pod in self._group if not pod.report.has_snapshot):
                pod.update(has_snapshot=True)
        # After a failure, the runtime saves as soon as it has got further.
        is_saving = step % CHECKPOINT_STEPS == 0 or (is_first_new_step and self._saved <= self._restored)
        if is_saving and not self._is_damaged:
            self._saved = step
            first.update(checkpoint=Checkpoint(step=step, digest="", path="", incarnation=first.joined, time=""))
        if is_saving or step % REPORT_STEPS == 0 or step in (self._restored + 1, STEPS):
            self._report_progress()
        if step < STEPS:
            self._call_in_run(STEP_SECONDS, self._take_step)
            return
        for pod in self._group:
            pod.update(state=AgentState.FINISHED)
            pod.exit = ContainerExit(exit_code=0, reason="Completed", report=pod.report)

    def _report_progress(self) -> None:
        snapshot = SnapshotReport(step=self._snapshot, every_steps=SNAPSHOT_STEPS, pause_seconds=0.1, bytes=1)
        speed = 1 / STEP_SECONDS
        progress = Progress(step=self._step, verified_step=self._snapshot, steps_per_second=speed, snapshot=snapshot)
        self._group[0].update(progress=progress)
        self._notify()

    def _fail_ranks(self, pods: list[_Pod], effect: str) -> None:
        """End these ranks within a moment of each other. With gloo, the first exit also ends all others."""

        def fail(pod: _Pod, effect: str) -> None:
            if pod.report.failure is None:
                pod.failed_at = self._now
                failure = replace(_classify(effect), rank=pod.rank, step=self._step)
                pod.update(state=AgentState.FAILED, failure=failure)
                self._notify()

        self._pause_group(None, lambda _: Wait.ALL_REDUCE)
        for pod in pods:
            self._call_in_run(self._rng.uniform(0.0, 0.5), partial(fail, pod, effect))
        if not self._scenario.uses_nccl:
            for pod in self._group:
                self._call_in_run(0.6, partial(fail, pod, "peer"))

    def _pause_group(self, resume: Callable[[], None] | None, find_wait: Callable[[_Pod], Wait]) -> None:
        """Play the watchdog's reports in each pod. `resume` is called if the cause passes."""
        self._run += 1
        self._resume = resume
        by_address = {pod.ip: pod for pod in self._group}
        for pod in self._group:
            lost = [address for address in pod.peers if self._is_unreachable(pod, by_address[address])]
            for entry in record_reports(find_wait(pod), is_partitioned=bool(lost)):
                self._call_in_run(entry.seconds, partial(self._report_pause, pod, entry.fields, lost))

    def _report_pause(self, pod: _Pod, recorded: dict[str, Any], lost: Iterable[str]) -> None:
        if pod.report.failure is not None:
            return
        changes = dict(recorded)
        for name in ("stall", "pause"):
            if (stall := recorded[name]) is not None:
                changes[name] = replace(stall, rank=pod.rank, step=stall.step and self._step)
        if (diagnostics := recorded.get("pause_diagnostics")) is not None:
            probes = tuple(replace(probe, address=address) for probe in diagnostics.failed_probes for address in lost)
            collectives = tuple(replace(each, rank=pod.rank) for each in diagnostics.collectives)
            changes["pause_diagnostics"] = replace(diagnostics, failed_probes=probes, collectives=collectives)
        pod.diagnostics_at = self._now
        pod.update(**changes)
        self._notify()

    def _continue_group(self) -> None:
        if (resume := self._resume) is None:
            return
        self._run += 1
        self._resume = None
        for pod in self._group:
            finding = pod.report.finding and replace(pod.report.finding, is_waiting=False)
            pod.update(stall=None, pause=None, pause_diagnostics=None, waiting=False, is_idle=False, finding=finding)
        self._notify()
        self._call_in_run(0.1, resume)

    # The hidden cause

    def _begin_cause(self) -> None:
        scenario = self._scenario
        self._is_active, self._bad_step = True, self._step + 1
        if scenario.place in (Place.POD, Place.LINK):
            ranks = (
                scenario.victim,
                (scenario.victim + 1 + self._rng.randrange(max(1, scenario.workers - 1))) % scenario.workers,
            )
            self._bad_pods = tuple(self._pods[rank].uid for rank in ranks)
        if scenario.duration is not Duration.INTERMITTENT:
            self._drops_until = math.inf
        for pod in self._pods.values():
            if self._has_effect(pod, "power", "frozen"):
                pod.silent_since, self._has_struck = self._now, True
                self._call_later(LEASE_SECONDS, self._notify)
        if scenario.effect == "power":
            self._call_later(NOT_READY_SECONDS, self._mark_not_ready)

    def _mark_not_ready(self) -> None:
        if self._is_active and self._bad_node is not None:
            self._not_ready.add(self._bad_node)
            self._notify()
            self._call_later(EVICTION_SECONDS, self._evict_pods)

    def _evict_pods(self) -> None:
        for pod in [pod for pod in self._pods.values() if pod.node in self._not_ready]:
            self._terminate_pod(pod)

    def _end_cause(self) -> None:
        self._is_active = False
        self._not_ready.clear()
        for pod in list(self._pods.values()):
            was_off = self._scenario.effect == "power" and pod.node == self._bad_node
            if was_off and pod.deleted is not None:
                self._remove_pod(pod)
            elif was_off and pod.started is not None:
                pod.exit = ContainerExit(exit_code=255, reason="Unknown")
            elif pod.node is not None:
                pod.silent_since = pod.assignment = None
                self._call_later(POD_START_SECONDS, partial(self._start_pod, pod))
        self._schedule_pods()
        if self._scenario.effect not in ("power", "nan", "stuck-device", "mismatch"):
            self._continue_group()

    def _has_effect(self, pod: _Pod, *effects: str) -> bool:
        """Return whether the cause is one of these, is active, and applies to the pod."""
        scenario = self._scenario
        if not self._is_active or scenario.effect not in effects:
            return False
        if self._bad_node is not None:
            return pod.node == self._bad_node
        if scenario.place in (Place.POD, Place.LINK):
            return pod.uid == self._bad_pods[0]
        return scenario.affects_all or pod.rank == scenario.victim

    def _drops_packets(self, one: _Pod, other: _Pod) -> bool:
        effect = self._scenario.effect
        if not self._is_active or effect not in DROPS or self._now >= self._drops_until or one is other:
            return False
        if effect == "pair-drops":
            return {one.uid, other.uid} == set(self._bad_pods)
        if effect == "fabric-drops":
            return one.node != other.node
        return self._has_effect(one, effect) != self._has_effect(other, effect)

    def _is_unreachable(self, one: _Pod, other: _Pod) -> bool:
        return self._drops_packets(one, other) or self._has_effect(other, "power")

    def _uses_bad_infiniband(self, pods: list[_Pod]) -> bool:
        return len({self._has_effect(pod, "infiniband") for pod in pods}) == 2

    def _is_group_split(self) -> bool:
        if any(pod.silent_since is not None for pod in self._group):
            return True
        ends = [pod for pod in self._group if pod.uid in self._bad_pods or pod.node == self._bad_node]
        return any(self._drops_packets(one, other) for one in ends[:2] or self._group[:1] for other in self._group)

    def _strike(self) -> bool:
        """Stop the group if the cause strikes in this step, and return whether it has."""
        scenario, effect = self._scenario, self._scenario.effect
        strikes = self._is_active and self._rng.random() < scenario.probability
        if scenario.place is Place.PROGRAM and scenario.probability == 1:
            strikes = strikes and self._step + 1 >= self._bad_step
        if strikes and effect in DROPS and scenario.duration is Duration.INTERMITTENT:
            seconds = self._rng.uniform(2, 40)
            self._drops_until = self._now + seconds
            self._call_later(seconds, self._continue_group)
        if self._is_group_split():
            self._pause_group(self._take_step, lambda _: Wait.ALL_REDUCE)
            return True
        victims = [pod for pod in self._group if self._has_effect(pod, effect)] if strikes else []
        if not victims or self._is_damaged or effect in (*DROPS, "power", "frozen", "no-dns", "none"):
            return False
        if scenario.place is Place.PROGRAM and effect != "bug":
            victims = [self._rng.choice(victims)]
        return self._apply_effect(victims)

    def _apply_effect(self, victims: list[_Pod]) -> bool:
        effect = self._scenario.effect
        if effect == "nan":
            self._report_nan(victims)
        elif effect == "stuck-device":
            self._pause_group(None, lambda _: Wait.ALL_REDUCE)
        elif effect in ("mismatch", "sleep"):
            own = Wait.BARRIER if effect == "mismatch" else Wait.SLEEP
            self._pause_group(self._take_step, lambda pod: own if pod in victims else Wait.ALL_REDUCE)
        elif effect == "infiniband":
            if not self._uses_bad_infiniband(self._group):
                return False
            self._fail_ranks(self._rng.sample(self._group, 2), effect)  # Whoever notices first aborts.
        else:
            self._fail_ranks(victims, effect)
        return True

    def _report_nan(self, victims: list[_Pod]) -> None:
        self._run += 1
        self._resume = self._take_step
        ranks = tuple(pod.rank for pod in victims) if len(victims) < len(self._group) else ()
        finding = Finding(
            failure_class=FailureClass.NON_FINITE,
            step=self._step + 1,
            verified_step=self._snapshot,
            ranks=ranks,
            message="the weights are NaN",
            is_waiting=True,
        )
        self._group[0].update(finding=finding)
        self._notify()
