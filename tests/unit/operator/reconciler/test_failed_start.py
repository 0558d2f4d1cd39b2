"""The reconciler with pods that fail at start, and with pods that disappear while it is down."""

from __future__ import annotations

from datetime import datetime
from itertools import pairwise
from typing import Any

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.diagnosis import failure
from disttrain_operator.core.model import ObservedJob, RuleAction
from disttrain_operator.kube.kinds import PODS, Raw
from disttrain_operator.parsing import observe_pod
from support.cases import slow
from support.harness.cluster_simulator import ClusterSimulator
from support.raw_objects import ended, make_raw_pod
from support.snapshots import make_job, running

CRASH = "Fatal Python error: init_fs_encoding\n"
DOWNLOAD_ERROR = "wget: bad address 'data.example.com'"
FAILED_DOWNLOAD = {"initContainerStatuses": [{"name": "download", "state": ended(1, message=DOWNLOAD_ERROR)}]}
TRACEBACK = 'Traceback (most recent call last):\n  File "sitecustomize.py", line 1\nValueError: broken\n'


class FailedStartSimulator(ClusterSimulator):
    """Every container exits at start. One pod exits per round, as the pods of a real job do not exit all at once."""

    def __init__(self, containers: Raw, **spec: Any) -> None:
        super().__init__(**spec)
        self.containers = containers
        self.created: dict[str, tuple[datetime, Raw]] = {}

    def advance(self) -> None:
        pods = self.kube.named(PODS)
        for pod in pods.values():
            self.created.setdefault(pod["metadata"]["uid"], (self.now, pod))
        pending = [p for p in pods.values() if p["status"]["phase"] == "Pending"]
        if pending:
            oldest = min(pending, key=lambda p: self.created[p["metadata"]["uid"]][0])
            status = {"phase": "Failed", **self.containers}
            self.kube.change(PODS, "team", oldest["metadata"]["name"], lambda pod: pod.update(status=status))


def diagnose(container: Raw) -> failure.MemberFailure:
    pod = observe_pod.parse_pod(make_raw_pod(phase="Failed", container=container))
    (found,) = failure.find_failures(ObservedJob(job=make_job(workers=1, status=running()), pods=(pod,)))
    return found


@pytest.mark.parametrize(
    ("workers", "standby", "restart_operator"),
    [(8, 0, False), (2, 1, True), *slow((1, 0, False), (1, 0, True), (8, 0, True), (2, 1, False))],
)
async def test_no_pod_is_created_during_backoff(workers: int, standby: int, restart_operator: bool) -> None:
    recovery = {"rules": [{"onReason": "CodeError", "action": "RestartGroup"}]}
    sim = FailedStartSimulator(FAILED_DOWNLOAD, workers=workers, standby=standby, recovery=recovery)
    backoffs: dict[datetime, datetime] = {}
    for _ in range(500):
        now = sim.now
        await sim.round()
        if (until := sim.status.restart_after) is not None:
            backoffs.setdefault(until, now)
        if sim.finished:
            break
        if restart_operator:
            sim.start_operator()
    assert [(until - since).total_seconds() for until, since in backoffs.items()] == [1, 10, 100, 300]
    assert all(until <= next_since for (until, _), (_, next_since) in pairwise(backoffs.items()))
    assert not [at for at, _ in sim.created.values() for until, since in backoffs.items() if since <= at < until]
    failed = find(sim.status.conditions, ConditionType.FAILED)
    assert failed is not None and failed.reason == "BudgetExhausted" and DOWNLOAD_ERROR in failed.message


async def test_failing_init_container_gets_four_attempts() -> None:
    sim = FailedStartSimulator(FAILED_DOWNLOAD, workers=2)
    await sim.until(lambda w: w.finished, rounds=40)
    failed = find(sim.status.conditions, ConditionType.FAILED)
    assert failed is not None and (failed.reason, sim.status.attempts) == ("StartFailed", 4)
    assert failed.message.endswith(DOWNLOAD_ERROR)


async def test_failed_pod_stays_during_backoff() -> None:
    sim = FailedStartSimulator(FAILED_DOWNLOAD, workers=1)
    await sim.until(lambda w: w.status.attempts == 3)
    await sim.round()
    assert sim.status.restart_after is not None and sim.now < sim.status.restart_after
    assert sim.kube.named(PODS)["mnist-0"]["status"]["phase"] == "Failed"


async def test_broken_interpreter_fails_third_attempt() -> None:
    sim = FailedStartSimulator({"containerStatuses": [{"name": "trainer", "state": ended(1, message=CRASH)}]})
    await sim.until(lambda w: w.finished)
    failed = find(sim.status.conditions, ConditionType.FAILED)
    assert failed is not None and (failed.reason, sim.status.attempts) == ("ProgramError", 3)


def test_unusable_image_fails_once() -> None:
    message = "the image cannot run this job: /usr/bin/python is Python 3.9.2"
    found = diagnose(ended(69, message=message))
    assert (found.failure_class, found.message) == (FailureClass.UNUSABLE_IMAGE, message)
    assert failure.select_action(make_job(), found) is RuleAction.FAIL


def test_traceback_in_log_becomes_cause() -> None:
    found = diagnose(ended(1, message=TRACEBACK))
    assert (found.message, found.traceback) == ("pod mnist-0: exit code 1: ValueError: broken", TRACEBACK.strip())


def test_training_output_is_not_a_cause() -> None:
    found = diagnose(ended(137, message="oss 0.3\n[rank 0] No module named 'disttrain_runtime'\n[rank 0] loss 0.2\n"))
    assert (found.failure_class, found.message) == (FailureClass.SIGNAL, "pod mnist-0: exit code 137 (SIGKILL): Error")


@pytest.mark.parametrize(("operator_was_down", "reason"), [(True, "GracefulRestart"), (False, "Restarting")])
async def test_pod_removed_while_operator_is_down_counts_as_evicted(operator_was_down: bool, reason: str) -> None:
    sim = ClusterSimulator(workers=2, steps=1000)
    await sim.until(lambda w: w.training.step >= 3)
    sim.force_delete_pod(1)
    if operator_was_down:
        sim.start_operator()
    await sim.until(lambda w: w.status.incarnation == 2)
    condition = find(sim.status.conditions, ConditionType.RUNNING)
    assert condition is not None and condition.reason == reason


@pytest.mark.parametrize(
    ("code", "log"), [(139, '[rank 0] start\n{"disttrain_rank": 0, "prompt": "private"}\n'), (137, "private\n")]
)
def test_output_without_a_prefix_stays_out_of_the_status(code: int, log: str) -> None:
    assert "private" not in diagnose(ended(code, message=log)).message
