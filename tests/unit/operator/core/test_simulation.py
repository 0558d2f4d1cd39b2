"""Runs the planner against a randomized simulation with lost requests, stale watches and operator crashes.

The invariants are that the job finishes, incarnations only increase, a failure is charged at most once, two
incarnations never train together, no two pods share a group rank, and a standby's failure is not charged. A job has
one outcome, which is final. Once the faults stop, the group returns to its desired size and the planner makes no
further changes.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, Report, TransferAction, TransferResult, TransferState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, EarlyTermination, Failure, Finding, Progress, Restore
from disttrain_operator.core.actions import Assign, CreateClaim, CreatePod, CreateService, DeleteJob, DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import (
    AgentView,
    ContainerExit,
    Evidence,
    Job,
    NodeFailure,
    NodeHistory,
    NodeRecord,
    ObservedJob,
    Pod,
    Rule,
    RuleAction,
    Status,
)
from disttrain_operator.core.plan import plan
from disttrain_operator.core.pod_problems import classify_wait
from disttrain_operator.core.workers.group import is_active
from disttrain_operator.manifests.status import to_wire
from support.cases import slow
from support.snapshots import NOW, failed, make_job

STEPS = 30
SAVE_EVERY = 5


@dataclass
class SimPod:
    """The true state of a pod, which the planner sees only through `observe`."""

    name: str
    uid: str
    index: int
    incarnation: int
    ip: str | None = None
    connected: bool = False
    silent: float = 0.0
    deleting: bool = False
    exit: ContainerExit | None = None
    accepted: int = 0
    joined: int = 0
    rank: int | None = None
    size: int = 0
    state: AgentState = AgentState.IDLE
    failure: Failure | None = None
    restore: Restore | None = None
    part: int | None = None
    """The group rank whose part of a snapshot the pod has."""
    port: int | None = None
    copy: TransferResult | None = None

    def report(self, sim: Sim) -> Report:
        is_rank_zero = self.rank == 0 and self.joined == self.accepted == sim.trained_by
        step = Progress(step=sim.step, ended=sim.ended) if is_rank_zero else None
        save = sim.saved if is_rank_zero else None
        return Report(
            incarnation=self.accepted,
            state=self.state,
            failure=self.failure,
            progress=step,
            checkpoint=save,
            restore=self.restore,
            finding=sim.finding if self.joined else None,
            has_snapshot=self.part is not None,
            snapshot_port=self.port,
            transfer=self.copy,
        )

    def observe(self, sim: Sim) -> Pod:
        agent = (
            AgentView(report=self.report(sim), connected=self.connected, silent_seconds=self.silent)
            if self.ip
            else None
        )
        return Pod(
            name=self.name, uid=self.uid, index=self.index, incarnation=self.incarnation, ip=self.ip, node="node-1",
            deleting=self.deleting, exit=self.exit, agent=agent if self.exit is None else None,
            waiting=classify_wait(*sim.waiting) if sim.waiting and not self.ip else None,
        )  # fmt: skip


class Sim:
    def __init__(self, seed: int, fault_rate: float, steps: int = STEPS, max_faults: int = 40) -> None:
        self.random, self.fault_rate, self.steps, self.max_faults = random.Random(seed), fault_rate, steps, max_faults
        self.had_oom_kill = False
        self.sizes: dict[int, int] = {}
        self.pods: dict[str, SimPod] = {}
        self.now, self.serial, self.service = NOW, 0, False
        self.step, self.trained_by, self.saved, self.fence = 0, 0, None, 0
        self.faults = 0
        self.ended: EarlyTermination | None = None
        self.finding: Finding | None = None
        self.waiting: tuple[str, str] | None = None

    # The operator's actions
    def execute(self, actions: tuple[object, ...]) -> None:
        for action in actions:
            if self.random.random() < self.fault_rate:  # The request or its response is lost.
                continue
            match action:
                case CreateService():
                    self.service = True
                case CreatePod(index, incarnation):
                    name = f"mnist-{index}"
                    if name not in self.pods:  # AlreadyExists
                        self.serial += 1
                        self.pods[name] = SimPod(name, f"uid-{self.serial}", index, incarnation)
                case DeletePod(name, uid, force):
                    self._delete(name, uid, force)
                case Assign(uid, assignment):
                    self._assign(uid, assignment)
                case CreateClaim() | DeleteJob():
                    pass

    def _delete(self, name: str, uid: str, force: bool) -> None:
        pod = self.pods.get(name)
        if pod is None or pod.uid != uid:
            return
        pod.deleting = True
        if force:
            del self.pods[name]

    def _assign(self, uid: str, assignment) -> None:
        pod = next((p for p in self.pods.values() if p.uid == uid), None)
        if pod is None or not pod.connected or pod.exit is not None or assignment.incarnation < pod.accepted:
            return
        if assignment.stop:
            pod.state = AgentState.STOPPED
            pod.exit = ContainerExit(exit_code=143, reason="Error", report=pod.report(self))
            return
        if assignment.incarnation > pod.accepted:
            pod.accepted, pod.state, pod.failure, pod.rank = assignment.incarnation, AgentState.IDLE, None, None
        if assignment.membership is not None and assignment.incarnation > pod.joined:
            self._join(pod, assignment)

    def _join(self, pod: SimPod, assignment) -> None:
        n, rank, size = assignment.incarnation, assignment.group_rank, assignment.membership.workers
        rivals = [p for p in self.pods.values() if p is not pod and (p.joined, p.rank) == (n, rank) and p.exit is None]
        assert not rivals, "two pods with the same group rank"
        assert self.sizes.setdefault(n, size) == size, "two sizes of one group"
        pod.joined, pod.rank, pod.size, pod.state = n, rank, size, AgentState.RUNNING

    # Kubelets, agents and ranks
    def advance(self) -> None:
        passed = self.random.choice([0.1, 0.5, 1.0, 3.0])
        self.now += timedelta(seconds=passed)
        for pod in list(self.pods.values()):
            self._pod(pod, passed)
        self._train()

    def _pod(self, pod: SimPod, passed: float) -> None:
        if pod.deleting:
            if self.random.random() < 0.6:
                del self.pods[pod.name]
            return
        if pod.exit is not None:
            return
        if pod.ip is None:
            pod.ip = f"198.18.0.{pod.index + 1}" if self.random.random() < 0.7 else None
            return
        pod.silent = 0.0 if pod.connected else pod.silent + passed
        if self.random.random() < (0.7 if not pod.connected else self.fault_rate):
            pod.connected = not pod.connected
        if self.faults < self.max_faults and self.random.random() < self.fault_rate / 4:
            self._fault(pod)

    def _fault(self, pod: SimPod) -> None:
        self.faults += 1
        fault = self.random.choice(["process", "container", "oom", "vanish", "deleted"])
        if fault == "oom":  # These faults are transient, but repeated OOM kills without progress rightly fail a job.
            fault = "container" if self.had_oom_kill else fault
            self.had_oom_kill = True
        match fault:
            case "process" if pod.state is AgentState.RUNNING:
                pod.state = AgentState.FAILED
                pod.failure = Failure(
                    rank=pod.rank,
                    local_rank=0,
                    exit_code=1,
                    failure_class=FailureClass.CODE,
                    message=f"ValueError: {self.faults}",
                )
            case "container":
                final_report = pod.report(self) if self.random.random() < 0.5 else None
                pod.exit, pod.connected = ContainerExit(exit_code=137, reason="Error", report=final_report), False
            case "oom":
                pod.exit, pod.connected = ContainerExit(exit_code=137, reason="OOMKilled"), False
            case "vanish":
                del self.pods[pod.name]
            case "deleted":
                pod.deleting = True

    def _train(self) -> None:
        """Run a step in each complete incarnation. Ranks with a missing peer eventually fail with a network error."""
        for n in {p.joined for p in self.pods.values() if p.state is AgentState.RUNNING}:
            ranks = [
                p for p in self.pods.values() if p.joined == n and p.state is AgentState.RUNNING and p.exit is None
            ]
            if len({p.rank for p in ranks}) == self.sizes[n]:
                self._step(n, ranks)
            elif n == self.trained_by:
                for peer in ranks:
                    if self.random.random() < 0.5:
                        peer.state = AgentState.FAILED
                        peer.failure = Failure(
                            rank=peer.rank,
                            local_rank=0,
                            exit_code=1,
                            failure_class=FailureClass.NETWORK,
                            message="Connection closed by peer",
                        )

    def _step(self, n: int, ranks: list[SimPod]) -> None:
        assert n >= self.trained_by, "an old incarnation trained after a newer one"
        if n > self.trained_by:
            self.trained_by, self.fence = n, n
            self.step = self.saved.step if self.saved else 0
            for rank in ranks:
                rank.restore = Restore(step=self.step, source="volume" if self.saved else "none", digest="d")
        self.step = min(self.step + 1, self.steps)  # A group can restart after the last step.
        if self.step % SAVE_EVERY == 0 and n >= self.fence:
            self.saved = Checkpoint(step=self.step, digest="d", path="p", incarnation=n, time="")
        if self.step >= self.steps:
            for rank in ranks:
                rank.state = AgentState.FINISHED
                rank.exit, rank.connected = (
                    ContainerExit(exit_code=0, reason="Completed", report=rank.report(self)),
                    False,
                )


def observe(sim: Sim, job: Job, lag: dict[str, Pod]) -> ObservedJob:
    """Return a snapshot of the simulation, sometimes with the pods of the previous observation."""
    fresh = {p.name: p.observe(sim) for p in sim.pods.values()}
    if sim.random.random() < sim.fault_rate and lag:
        fresh = dict(lag)
    lag.clear()
    lag.update(fresh)
    return ObservedJob(job=job, pods=tuple(fresh.values()), service_exists=sim.service)


SPECS = {
    "plain": {},
    "standbys": {"standby": 2},
    "elastic": {"min_workers": 1},
    "elastic with a standby": {"min_workers": 2, "standby": 1},
}


def run_round(sim: Sim, job: Job, lag: dict[str, Pod]) -> Job:
    """Run one reconcile, which may be interrupted at any point, and advance the simulation."""
    observed = observe(sim, job, lag)
    decision = plan(observed, sim.now)
    check(observed, decision)
    if (
        sim.random.random() >= sim.fault_rate
    ):  # Otherwise the operator crashes or gets a conflict before its status write.
        job = replace(job, status=decision.status)
        if sim.random.random() >= sim.fault_rate:  # Otherwise it crashes between the write and the actions.
            sim.execute(decision.actions)
    if not finish.is_finished(job.status):
        sim.advance()
    return job


@pytest.mark.parametrize("seed", [0, 1, *slow(*range(2, 20))])
@pytest.mark.parametrize("fault_rate", [0.0, 0.05, 0.2])
@pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS.keys())
def test_job_always_finishes(seed: int, fault_rate: float, spec: dict[str, object]) -> None:
    sim, lag, job = Sim(seed, fault_rate), {}, make_job(max_failures=1000, **spec)
    for _ in range(4000):
        job = run_round(sim, job, lag)
        if finish.is_finished(job.status):
            assert is_true(job.status.conditions, ConditionType.SUCCEEDED)
            assert sim.step == STEPS
            return
    pytest.fail(f"seed {seed}: still {job.status.state} in incarnation {job.status.incarnation}; pods {sim.pods}")


NAN = Finding(failure_class=FailureClass.NON_FINITE, ranks=(0,), step=1, message="the weights are NaN")
FAIL_ON_NAN = (Rule(action=RuleAction.FAIL, reason=FailureClass.NON_FINITE),)
ENDINGS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    # The expected reason: the outcome, fields of the job, and attributes of the simulation.
    "WorkersFinished": ("Succeeded", {}, {"waiting": ("Failed", "a kubelet may give any reason")}),
    "EarlyStop": ("Succeeded", {}, {"ended": EarlyTermination(reason="EarlyStop", message="no improvement")}),
    "NonFiniteWeights": ("Failed", {}, {"finding": NAN}),
    "NonFinite": ("Failed", {"rules": FAIL_ON_NAN}, {"finding": NAN}),
    "BudgetExhausted": ("Failed", {"max_failures": 0}, {"steps": 10**9, "max_faults": 10**9}),
    "DeadlineExceeded": ("Failed", {"active_deadline": timedelta(seconds=20)}, {"steps": 10**9}),
    "StartFailed": ("Failed", {"invalid": "spec.command: wrong size"}, {}),
    "StartupDeadlineExceeded": ("Failed", {"startup_deadline": timedelta(seconds=0.01)}, {}),
}


def compute_kstatus(generation: int, wire: dict[str, Any]) -> str:
    """Return what kstatus makes of a status. tests/integration/apiserver/test_outcomes.py runs the real one."""
    if wire.get("observedGeneration", 0) != generation:
        return "InProgress"
    verdicts = {"Reconciling": "InProgress", "Stalled": "Failed"}
    found = (verdicts[c["type"]] for c in wire["conditions"] if c["type"] in verdicts and c["status"] == "True")
    return next(found, "Current")


def read_outcome(job: Job) -> tuple[str, str, str] | None:
    """Return the state, reason and time of the job's end, after checking that all ways to tell it agree."""
    wire = to_wire(job.status)
    ends = [c for c in wire["conditions"] if c["type"] in ("Succeeded", "Failed") and c["status"] == "True"]
    state = wire.get("state")
    assert [c["type"] for c in ends] == ([state] if state in ("Succeeded", "Failed") else [])
    assert ("completionTime" in wire) == bool(ends)
    expected = {"Succeeded": "Current", "Failed": "Failed"}.get(state, "InProgress")
    is_current = wire.get("observedGeneration") == job.generation
    assert compute_kstatus(job.generation, wire) == (expected if is_current else "InProgress")
    return (state, ends[0]["reason"], wire["completionTime"]) if ends else None


@pytest.mark.parametrize("seed", [0, *slow(*range(1, 20))])
@pytest.mark.parametrize("reason", ENDINGS)
def test_job_ends_in_one_final_outcome(seed: int, reason: str) -> None:
    state, fields, attributes = ENDINGS[reason]
    sim, lag, job = Sim(seed, 0.1, steps=10), {}, make_job(**{"max_failures": 1000, **fields})
    vars(sim).update(attributes)

    def toggle_suspension(job: Job) -> Job:
        return replace(job, generation=job.generation + 1, spec=replace(job.spec, suspend=not job.spec.suspend))

    for number in range(4000):
        # Suspensions stop after a while, because each one restarts the time limits.
        if sim.random.random() < (0.3 if job.spec.suspend else 0.03 if number < 100 else 0):
            job = toggle_suspension(job)
        job = run_round(sim, job, lag)
        if (outcome := read_outcome(job)) is not None:
            break
    assert outcome is not None and outcome[:2] == (state, reason)

    for _ in range(20):  # Neither edits nor late reports and faults change the outcome.
        sim.finding = sim.random.choice([NAN, None])
        sim.advance()
        job = run_round(sim, toggle_suspension(job), lag)
        assert read_outcome(job) == outcome
    assert plan(observe(sim, job, lag), sim.now).status.observed_generation == job.generation


@pytest.mark.parametrize("seed", [0, 1, *slow(*range(2, 20))])
@pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS.keys())
def test_group_converges_after_faults_stop(seed: int, spec: dict[str, object]) -> None:
    sim, lag, job = Sim(seed, 0.2, steps=10**9, max_faults=20), {}, make_job(max_failures=1000, **spec)
    for _ in range(200):
        job = run_round(sim, maybe_rescale(sim, job), lag)
    sim.fault_rate, job = 0.0, replace(job, spec=replace(job.spec, workers=3))
    for _ in range(120):
        job = run_round(sim, job, lag)
        sim.now += timedelta(seconds=5)  # Skips through back-offs and resize delays.
    counts = job.status.workers
    assert len(job.status.members) == counts.active == 3
    assert counts.standby == (job.spec.standby or None) and len(sim.pods) == 3 + job.spec.standby
    decision = plan(observe(sim, job, lag), sim.now)
    assert (decision.actions, decision.requeue_at) == ((), None)
    ledger = replace(decision.status.goodput, last_step_at=job.status.goodput.last_step_at)
    steady = replace(decision.status, progress=job.status.progress, checkpoint=job.status.checkpoint, goodput=ledger)
    assert steady == job.status


@pytest.mark.parametrize("seed", [0, 1, *slow(*range(2, 20))])
def test_node_scores_affect_only_placement(seed: int) -> None:
    sim, lag, job, steered = Sim(seed, 0.1, steps=10**9), {}, make_job(max_failures=1000, standby=1), 0
    for _ in range(100):
        observed = observe(sim, job, lag)
        lost = NodeRecord(job.namespace, NodeFailure("bad", FailureClass.NODE, sim.now, Evidence.CONFIRMED))
        plain, marked = plan(observed, sim.now), plan(replace(observed, node_history=NodeHistory((lost,))), sim.now)
        created = [a for a in marked.actions if isinstance(a, CreatePod)]
        steered += len(created)
        assert all("bad" in a.avoid for a in created)
        unsteered = [replace(a, avoid=()) if isinstance(a, CreatePod) else a for a in marked.actions]
        assert unsteered == [replace(a, avoid=()) if isinstance(a, CreatePod) else a for a in plain.actions]
        assert (marked.status, marked.requeue_at) == (plain.status, plain.requeue_at)
        job = run_round(sim, job, lag)
    assert steered >= 4


class DeadMountSim(Sim):
    """After step 3, the first pods have the only snapshot and can no longer train. A port stands for a part."""

    broken: frozenset[str] = frozenset()

    def _assign(self, uid: str, assignment) -> None:
        pod = next((p for p in self.pods.values() if p.uid == uid), None)
        if pod is not None and pod.connected:
            transfer = assignment.transfer
            if transfer is not None and transfer.action is TransferAction.COPY:
                pod.part, pod.copy = transfer.port, TransferResult(key=transfer.key, state=TransferState.COMPLETE)
            else:
                pod.part = pod.part if assignment.group_rank is not None else None
                pod.port, pod.copy = pod.part if transfer else None, None
        super()._assign(uid, assignment)

    def _pod(self, pod: SimPod, passed: float) -> None:
        super()._pod(pod, 0.0)  # No pod is silent for long enough to be lost with its part.

    def _step(self, n: int, ranks: list[SimPod]) -> None:
        if self.step >= 3 and len(ranks) == 3 and not self.broken:
            self.broken = frozenset(pod.uid for pod in ranks)
            for pod in ranks:
                pod.part = pod.rank
        assert not self.broken or {pod.part for pod in ranks} == {0, 1, 2}
        if self.broken.isdisjoint(pod.uid for pod in ranks):
            super()._step(n, ranks)
            return
        for pod in ranks:
            kind = FailureClass.STORAGE if pod.uid in self.broken else FailureClass.NETWORK
            pod.state, pod.failure = AgentState.FAILED, failed("OSError", kind, rank=pod.rank, ago=5.0)


@pytest.mark.parametrize("seed", [0, 1, *slow(*range(2, 10))])
@pytest.mark.parametrize("spec", SPECS.values(), ids=SPECS.keys())
def test_snapshot_survives_replacement_of_all_pods(seed: int, spec: dict[str, object]) -> None:
    sim, lag, job = DeadMountSim(seed, 0.1, steps=10**9, max_faults=0), {}, make_job(**spec)
    for _ in range(400):
        job = run_round(sim, job, lag)
        if sim.broken and not any(pod.uid in sim.broken for pod in sim.pods.values()):
            sim.steps = sim.step
        if finish.is_finished(job.status):
            break
    assert job.status.state == "Succeeded"


def maybe_rescale(sim: Sim, job: Job) -> Job:
    """Occasionally change spec.workers of an elastic job."""
    if job.spec.min_workers is None or sim.random.random() > 0.03:
        return job
    return replace(job, spec=replace(job.spec, workers=sim.random.randint(job.spec.min_workers, 4)))


def check(observed: ObservedJob, decision: Plan) -> None:
    old, new = observed.job.status, decision.status
    assert new.incarnation in (old.incarnation, old.incarnation + 1)
    assert new.attempts in (old.attempts, old.attempts + 1)
    if new.incarnation != old.incarnation:
        assert decision.actions == (), "a plan that changes the incarnation has no actions"
    elif new.members != old.members:
        assert old.replacement and not decision.actions, "members change only with the incarnation or a replacement"
        assert not any(is_active(pod, old.incarnation) for pod in observed.pods), "the group has already formed"
    if finish.is_finished(new):
        return  # The failure that ends a job is recorded without a recovery.
    if new.attempts != old.attempts:
        assert new.recoveries > old.recoveries
        assert new.last_recovery.pod in {f"mnist-{i}" for i in old.members}
    if new.recoveries == old.recoveries:
        assert (new.last_recovery is None) == (old.last_recovery is None) and len(new.charges) <= len(old.charges)
    check_members(observed, new)
    for action in decision.actions:
        if isinstance(action, CreatePod):
            assert action.incarnation == new.incarnation
        if isinstance(action, Assign) and (group := action.assignment.membership) is not None:
            group_rank = action.assignment.group_rank
            assert group.workers == len(new.members) and action.pod_uid == pod_at(observed, new.members[group_rank]).uid


def check_members(observed: ObservedJob, new: Status) -> None:
    """Check the group's size, and that each new member is alive and connected."""
    old, spec = observed.job.status, observed.job.spec
    assert len(set(new.members)) == len(new.members)
    if new.incarnation != old.incarnation:
        assert (spec.min_workers or spec.workers) <= len(new.members) <= spec.workers
    if finish.was_suspended(old) and new.members != old.members:
        assert new.members == tuple(range(spec.workers)), "a resumed job starts with new pods"
    elif old.members:
        for index in set(new.members) - set(old.members):
            pod = pod_at(observed, index)
            assert pod.exit is None and not pod.deleting and pod.agent.connected and pod.uid not in new.replacing


def pod_at(observed: ObservedJob, index: int) -> Pod:
    return next(p for p in observed.pods if p.index == index)


@pytest.mark.parametrize("seed", range(60))
def test_planner_is_deterministic_and_converges(seed: int) -> None:
    sim, job, lag = (
        Sim(seed, 0.1),
        make_job(max_failures=1000, standby=seed % 3, min_workers=(None, 1, 2)[seed % 3]),
        {},
    )
    for _ in range(seed * 2):
        decision = plan(observe(sim, job, lag), sim.now)
        job = replace(job, status=decision.status)
        sim.execute(decision.actions)
        sim.advance()
    observed = ObservedJob(job=job, pods=tuple(p.observe(sim) for p in sim.pods.values()), service_exists=sim.service)
    assert plan(observed, sim.now) == plan(observed, sim.now)
    for _ in range(5):  # With unchanged pods, the status settles within a few reconciles.
        decision = plan(observed, sim.now)
        observed = replace(observed, job=replace(observed.job, status=decision.status))
    assert plan(observed, sim.now).status == observed.job.status


def test_always_failing_job_exhausts_budget() -> None:
    sim, job, lag = Sim(1, 0.0), make_job(workers=2, max_failures=3), {}
    for _ in range(400):
        decision = plan(observe(sim, job, lag), sim.now)
        job = replace(job, status=decision.status)
        sim.execute(decision.actions)
        if finish.is_finished(job.status):
            break
        sim.advance()
        for pod in sim.pods.values():
            if pod.state is AgentState.RUNNING and pod.rank == 1:
                pod.state = AgentState.FAILED
                pod.failure = Failure(
                    rank=1, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message=f"boom at {sim.now}"
                )
    assert is_true(job.status.conditions, ConditionType.FAILED)
    assert job.status.attempts == 4 and job.status.incarnation == 4
