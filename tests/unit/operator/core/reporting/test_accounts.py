"""Tests the account that the status and the events give of each fault, as someone reads it who was just woken up.

`pytest -s` prints each account.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from itertools import count
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.env import RunConfig, SourceConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Instrumentation, Progress, RecoveryMode, RecoveryReport, Restore
from disttrain_contract.rollback import IncompleteState
from disttrain_contract.stall import FailedProbe, PauseDiagnostics, Phase, Severity, Stall
from disttrain_contract.step_times import Straggler
from disttrain_operator.core.actions import Assign, CreatePod, DeletePod
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import AgentView, Claim, ClaimSpec, CodeSpec, ContainerExit, Pod, Status
from disttrain_operator.manifests.status import from_wire, to_wire
from support.snapshots import failed, later, make_checkpoint, make_job, make_pod, run_plan

TRAINER = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY)
IDLE = Report(incarnation=0, state=AgentState.IDLE)


class SimulatedJob:
    """A Trainer on three nodes, at step 40. Its pods obey the planner, and `lines` records all that a reader sees."""

    def __init__(self, **spec: Any) -> None:
        run = RunConfig(command=("python", "train.py"), source=SourceConfig(config_map="code"))
        job = make_job(runs_task=False, claim=ClaimSpec(name="claim"), **spec)
        self.job = replace(job, run=run, code=CodeSpec(digest="first"))
        self.pods: dict[int, Pod] = {}
        self.lines: list[str] = []
        self.not_ready: frozenset[str] = frozenset()
        self._seconds, self._started, self._uids = 0, 0, count()
        self.start(Restore(step=0, source="none"))
        self.report(progress=Progress(step=40), checkpoint=make_checkpoint(10))
        self.wait(600)
        self.lines.clear()

    @property
    def status(self) -> Status:
        return self.job.status

    def wait(self, seconds: int = 1) -> None:
        self._seconds += seconds
        claim = Claim(name="claim", access_modes=("ReadWriteMany",))
        observed = {"claim": claim, "max_hold": timedelta(hours=1), "not_ready_nodes": self.not_ready}
        decision = run_plan(self.job, *self.pods.values(), now=later(self._seconds), **observed)
        self.lines += (f"{event.reason}: {event.message}" for event in decision.events)
        if decision.status.state != self.status.state:
            running = find(decision.status.conditions, ConditionType.RUNNING)
            self.lines.append(f"[{decision.status.state}] {running and running.message}")
        self.job = replace(self.job, status=from_wire(to_wire(decision.status)))
        self.pods = {index: pod for index, pod in self.pods.items() if not (pod.deleting and pod.exit)}
        for action in decision.actions:
            self._obey(action)

    def _obey(self, action: object) -> None:
        if isinstance(action, DeletePod):
            for index in [index for index, pod in self.pods.items() if pod.uid == action.uid]:
                self.report(index, state=AgentState.STOPPED)
                self.change(index, deleting=True, exit=ContainerExit(exit_code=143))
        elif isinstance(action, CreatePod):
            barred = {*action.avoid, *action.excluded, *self.not_ready}
            node = next(n for n in (action.preferred, f"node-{action.index}", "spare") if n and n not in barred)
            fields = {"uid": f"uid-{next(self._uids)}", "incarnation": action.incarnation, "node": node}
            self.pods[action.index] = make_pod(action.index, IDLE, **fields)
        elif isinstance(action, Assign):
            pod, order = next(p for p in self.pods.values() if p.uid == action.pod_uid), action.assignment
            if order.incarnation > pod.report.incarnation or order.membership is not None:
                state = AgentState.RUNNING if order.membership is not None else AgentState.IDLE
                report = Report(incarnation=order.incarnation, state=state, has_snapshot=pod.report.has_snapshot)
                self.pods[pod.index] = replace(pod, agent=AgentView(report=report, connected=True))

    def report(self, *indices: int, **fields: Any) -> None:
        """Change the reports of these pods, or of all members."""
        for pod in (self.pods[index] for index in indices or self.status.members):
            self.pods[pod.index] = replace(pod, agent=replace(pod.agent, report=replace(pod.report, **fields)))

    def change(self, index: int, **fields: Any) -> None:
        self.pods[index] = replace(self.pods[index], **fields)

    def crash(self, message: str, kind: FailureClass = FailureClass.CODE, step: int = 42, **fields: Any) -> None:
        failure = replace(failed(message, kind, code=137 if kind is FailureClass.SIGNAL else 1, rank=1, ago=30))
        self.report(self.status.members[1], state=AgentState.FAILED, failure=replace(failure, step=step, **fields))

    def suspend(self, value: bool) -> None:
        self.job = replace(self.job, spec=replace(self.job.spec, suspend=value))

    def start(self, restore: Restore) -> None:
        """Wait until the next ranks run, and let them restore this state."""
        for _ in range(200):
            self.wait(5)
            running = find(self.status.conditions, ConditionType.RUNNING)
            if self.status.incarnation > self._started and running is not None and running.status == "True":
                break
        else:
            raise AssertionError("\n".join(self.lines))
        self._started = self.status.incarnation
        self.report(restore=restore, instrumentation=TRAINER, has_snapshot=True)
        self.wait()

    def finish(self) -> str:
        """Train to the end, and return the account."""
        for step in (60, 400):
            self.report(progress=Progress(step=step))
            self.wait(60)
        self.report(state=AgentState.FINISHED)
        self.wait()
        print(account := "\n".join(["", *self.lines]))
        return account


MEMORY = Restore(step=35, source="memory")
VOLUME = Restore(step=10, source="volume", digest="sha256:ab")


def kill_rank(job: SimulatedJob) -> None:
    job.crash("killed by SIGKILL", FailureClass.SIGNAL)


def delete_pod(job: SimulatedJob) -> None:
    del job.pods[1]


def lose_node(job: SimulatedJob) -> None:
    job.not_ready = frozenset({"node-1"})
    job.change(1, agent=replace(job.pods[1].agent, connected=False, silent_seconds=60))
    job.report(0, 2, waiting=True)


def drain_node(job: SimulatedJob) -> None:
    job.report(state=AgentState.STOPPED, terminating=True, progress=Progress(step=42))
    reason = "pod mnist-1 was terminated by the cluster: EvictionByEvictionAPI"
    job.change(1, deleting=True, disrupted=reason, exit=ContainerExit(exit_code=143))


def hang(job: SimulatedJob) -> None:
    stall = Stall(step=42, phase=Phase.FORWARD, seconds=130, severity=Severity.HUNG, observed=True)
    job.report(0, 2, stall=replace(stall, rank=0, in_collective=True, collective="all_reduce"))
    job.report(1, stall=replace(stall, rank=1, is_absent=True, location="train.py:30"))


def cut_link(job: SimulatedJob) -> None:
    for index, peer in ((0, 1), (1, 0), (2, 1)):
        probes = (FailedProbe(address=job.pods[peer].ip, failures=3),)
        pause = Stall(step=42, phase=Phase.FORWARD, seconds=20, rank=index, observed=True, in_collective=True)
        job.report(index, pause=pause, pause_diagnostics=PauseDiagnostics(seconds=20, failed_probes=probes))


def freeze_mount(job: SimulatedJob) -> None:
    job.report(1, is_volume_hanging=True)


def twice(fault: Callable[[SimulatedJob], None]) -> Callable[[SimulatedJob], None]:
    def inject(job: SimulatedJob) -> None:
        fault(job)
        job.start(MEMORY)
        job.report(progress=Progress(step=38))
        job.wait()
        fault(job)

    return inject


def find_damage(kind: FailureClass, message: str) -> Callable[[SimulatedJob], None]:
    finding = Finding(failure_class=kind, step=42, verified_step=40, ranks=(1,), message=message, is_waiting=True)
    return lambda job: job.report(finding=finding)


def throttle_node(job: SimulatedJob) -> None:
    job.report(progress=Progress(step=42, straggler=Straggler(rank=1, factor=3.0, is_persistent=True)))


NAN = find_damage(FailureClass.NON_FINITE, "the weights are NaN after step 42")
FAULTS = {
    "killed-rank": (kill_rank, 1),
    "lost-pod": (delete_pod, 1),
    "lost-node": (lose_node, 1),
    "drain": (drain_node, 1),
    "hang": (hang, 1),
    "cut-link": (cut_link, 1),
    "frozen-volume": (freeze_mount, 1),
    "dead-mount": (twice(lambda job: job.crash("OSError: [Errno 116] Stale file handle", FailureClass.STORAGE)), 2),
    "no-device": (lambda job: job.crash("RuntimeError: No CUDA GPUs are available", FailureClass.HARDWARE), 1),
    "one-nan": (NAN, 1),
    "nan-node": (twice(NAN), 2),
    "damaged-replica": (find_damage(FailureClass.DIVERGENCE, "its weights differ from the others' at step 42"), 1),
    "throttled-node": (throttle_node, 1),
}


@pytest.mark.parametrize("name", FAULTS)
def test_account_of_a_fault(name: str) -> None:
    inject, recoveries = FAULTS[name]
    inject(job := SimulatedJob())
    job.start(MEMORY)
    state = job.status.state
    account = job.finish()
    assert state == "Restarting", "the ranks have restored their state, but have made no step"
    assert set(re.findall(r"(\d+) steps", account)) == {str(job.status.last_recovery.lost_steps)}
    assert f"after {recoveries} recover" in account


def test_loss_of_all_pods_is_named() -> None:
    (job := SimulatedJob()).pods.clear()
    job.start(VOLUME)
    assert "PodLost: pod mnist-0 was deleted; all 3 pods are lost" in job.finish()


def test_pods_that_are_lost_one_after_the_other_are_counted() -> None:
    delete_pod(job := SimulatedJob())
    job.wait()
    job.pods.clear()
    job.start(VOLUME)
    assert job.status.last_recovery.cause == "pod mnist-1 was deleted; all 3 pods are lost"


def test_account_of_an_update() -> None:
    job = SimulatedJob()
    job.job = replace(job.job, code=CodeSpec(digest="second"))
    job.start(Restore(step=40, source="memory"))
    state = job.status.state
    changes = "settings that have changed (lr)", "the update of the code", "the edit of the script", "a new rate"
    job.report(recovery=RecoveryReport(step=40, unchecked=tuple(f"the effect of {each}" for each in changes)))
    account = job.finish()
    assert "lost" not in account and state == "Updating"
    assert "not checked: the effect of the update of the code and of a new rate\n" in account


def test_account_of_a_suspension() -> None:
    (job := SimulatedJob()).suspend(True)
    job.report(checkpoint=make_checkpoint(40))
    job.wait(), job.wait(), job.wait()
    job.suspend(False)
    job.start(replace(VOLUME, step=40))
    state = job.status.state
    assert "suspended at step 40, 0 steps lost" in job.finish() and state == "Starting"


def test_failure_has_one_figure_through_a_hold_and_a_suspension() -> None:
    job = SimulatedJob(hold=timedelta(minutes=15))
    job.crash("ModuleNotFoundError: No module named 'tabulate'", FailureClass.UNUSABLE_IMAGE)
    job.wait(), job.wait()
    job.suspend(True)
    job.wait(), job.wait(), job.wait()
    job.suspend(False)
    job.start(VOLUME)
    account = job.finish()
    assert set(re.findall(r"(\d+) steps", account)) == {"32"} and "after 1 recovery" in account


def test_job_that_starts_over_late_counts_all_discarded_steps() -> None:
    (job := SimulatedJob()).crash("killed by SIGKILL", FailureClass.SIGNAL, step=45)
    job.start(MEMORY)
    job.report(progress=Progress(step=90))
    job.wait()
    lost = IncompleteState(call="1", step=35, first_step=1, cause="a counter")
    job.crash("the state lacks a counter", FailureClass.RECOVERY, step=94, incomplete=lost)
    job.start(Restore(step=0, source="none"))
    account = job.finish()
    assert "which loses 94 steps" in account and job.status.last_recovery.lost_steps == 94
    assert "no longer exists" not in account
