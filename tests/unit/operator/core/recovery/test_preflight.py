"""Tests the planner's preflight check. The status passes through JSON after every plan, as in an operator restart."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.preflight import PreflightOutcome, PreflightReport, PreflightResult
from disttrain_operator.core.conditions import Condition, ConditionType, JobWarning, WarningType
from disttrain_operator.core.model import Pod, PreflightSpec, PreflightState
from disttrain_operator.core.warnings import find_warning
from support.snapshots import (
    CommandJob,
    active,
    condition,
    crashed,
    failed,
    get_assignments,
    make_pod,
    make_report,
    starting,
)

FAST = PreflightResult(outcome=PreflightOutcome.PASSED, seconds=0.01, megabytes=32, model="H100")
SLOW = replace(FAST, seconds=0.1)
FAILED = PreflightResult(outcome=PreflightOutcome.FAILED, message="no result")
WRONG = PreflightResult(outcome=PreflightOutcome.WRONG, message="GPU 3: wrong result")
SKIPPED = PreflightResult(outcome=PreflightOutcome.SKIPPED, message="out of memory")


class CheckedJob(CommandJob):
    def __init__(self, workers: int, nodes: str = "abcdefgh", **spec: Any) -> None:
        super().__init__(workers, preflight=PreflightSpec(timeout_seconds=120, slowdown_factor=3), **spec)
        self.job = replace(self.job, status=starting(members=tuple(range(workers))))
        self.nodes = nodes[:workers]
        self.reports: dict[int, PreflightReport] = {}
        self.seconds = 0

    def list_pods(self) -> list[Pod]:
        report = make_report(self.status.incarnation, AgentState.IDLE)
        return [make_pod(i, replace(report, preflight=self.reports.get(i)), node=n) for i, n in enumerate(self.nodes)]

    def check(self, measure: Callable[[set[int], int], PreflightResult]) -> Condition | JobWarning:
        """Answer each request with the result for its pods and its round, until there is a verdict."""
        self.job = replace(self.job, status=replace(self.status, replacement=None))
        self.reports = {}
        while True:
            self.seconds += 100
            decision = self.plan(self.seconds, *self.list_pods())
            assignments = get_assignments(decision).values()
            assert not any(assignment.membership for assignment in assignments)
            requests = {a.group_rank: a.preflight for a in assignments if a.preflight}
            if not requests:
                kind = ConditionType.FAILED if self.status.state == "Failed" else ConditionType.WORKERS_READY
                return find_warning(self.status, WarningType.PREFLIGHT) or condition(decision, kind)
            for rank, request in requests.items():
                pods = {r for r in requests if requests[r].address == request.address} if request.address else {rank}
                report = self.reports.get(rank, PreflightReport(check=request.check, port=1, devices=8))
                result = replace(measure(pods, request.round), round=request.round)
                self.reports[rank] = replace(report, results=(*report.results, result))

    def is_started(self) -> bool:
        return any(a.membership for a in get_assignments(self.plan(self.seconds + 10, *self.list_pods())).values())


@pytest.mark.parametrize("workers", range(1, 8))
def test_healthy_job_starts_despite_startup_deadline(workers: int) -> None:
    job = CheckedJob(workers, startup_deadline=timedelta(seconds=60))
    found = job.check(lambda *_: FAST)
    assert found.reason == "PreflightPassed" and job.is_started()
    assert ("too few" in found.message) == (workers == 2)
    assert [event.reason for event in job.events] == ["PreflightRunning", "PreflightPassed"]


@pytest.mark.parametrize("result", [SLOW, FAILED, WRONG])
@pytest.mark.parametrize("group_size", [1, 2], ids=["device", "link"])
def test_only_faulty_pod_is_replaced(result: PreflightResult, group_size: int) -> None:
    for workers in range(group_size + 1, 8):
        for bad in range(workers):
            job = CheckedJob(workers)
            job.check(lambda pods, _, bad=bad: result if bad in pods and len(pods) == group_size else FAST)
            assert job.status.replacement.pods == (f"uid-{bad}",) and job.status.attempts == 0
            assert [failure.node for failure in job.status.node_failures] == [job.nodes[bad]]
            (event,) = (event for event in job.events if "preflight check failed" in event.message)
            assert event.reason == FailureClass.HARDWARE and not job.status.warnings
            assert event.message.startswith(f"the preflight check failed: pod mnist-{bad} on node {job.nodes[bad]}: ")
            assert event.message.endswith("; automatic restart 1 begins")


def test_faulty_pods_are_replaced_together() -> None:
    job = CheckedJob(4)
    job.check(lambda pods, _: FAILED if len(pods) == 2 and pods & {0, 1} else FAST)
    assert set(job.status.replacement.pods) == {"uid-0", "uid-1"}
    assert {failure.node for failure in job.status.node_failures} == {"a", "b"}


@pytest.mark.parametrize("workers", range(2, 6))
@pytest.mark.parametrize(("result", "rounds"), [(SLOW, {0, 1}), (SLOW, {1, 2}), (FAILED, {0}), (FAILED, {1})])
def test_noise_replaces_nothing(workers: int, result: PreflightResult, rounds: set[int]) -> None:
    assert (
        CheckedJob(workers).check(lambda pods, n: result if 0 in pods and n in rounds else FAST).reason
        == "PreflightPassed"
    )


def test_other_model_is_not_slow() -> None:
    assert (
        CheckedJob(3).check(lambda pods, _: replace(SLOW, model="T4") if pods == {0} else FAST).reason
        == "PreflightPassed"
    )


def test_pods_of_one_node_are_no_reference() -> None:
    job = CheckedJob(4, nodes="aaab")
    assert job.check(lambda pods, _: SLOW if len(pods) == 2 and 3 in pods else FAST).reason == "PreflightPassed"


def test_full_device_is_not_faulty() -> None:
    job = CheckedJob(3)
    found = job.check(lambda pods, _: SKIPPED if 1 in pods else FAST)
    assert found.reason == "PreflightInconclusive" and "mnist-1" in found.message and job.is_started()


@pytest.mark.parametrize(("group_size", "text"), [(1, "all pods failed"), (2, "cannot tell which node")])
def test_job_fails_if_nothing_passes(group_size: int, text: str) -> None:
    job = CheckedJob(2)
    assert text in job.check(lambda pods, _: FAILED if len(pods) == group_size else FAST).message
    assert job.status.state == "Failed" and not job.status.node_failures


@pytest.mark.parametrize("result", [WRONG, SLOW])
def test_replacements_are_limited(result: PreflightResult) -> None:
    job = CheckedJob(3)
    for _ in range(4):
        found = job.check(lambda pods, _: result if pods == {1} else FAST)
    assert "has not helped" in found.message
    assert result is WRONG or found.reason == "SlowNodeKept"
    assert job.is_started() if result is SLOW else job.status.state == "Failed"


@pytest.mark.parametrize("kind", [FailureClass.HARDWARE, FailureClass.CODE])
def test_only_hardware_fault_repeats_check(kind: FailureClass) -> None:
    job = CheckedJob(2)
    job.check(lambda *_: FAST)
    job.plan(job.seconds, active(0), crashed(1, failure=failed(kind=kind)))
    job.job = replace(job.job, status=replace(job.status, replacement=None))
    assert job.is_started() == (kind is FailureClass.CODE)


def test_resume_repeats_check() -> None:
    job = CheckedJob(2)
    job.check(lambda *_: FAST)
    for is_suspended in (True, False):
        job.job = replace(job.job, spec=replace(job.job.spec, suspend=is_suspended))
        job.plan(job.seconds)
    assert not job.is_started()
    assert job.check(lambda *_: FAST).reason == "PreflightPassed"
    assert job.is_started()


@pytest.mark.parametrize(
    ("nodes", "faulty", "left"),
    [("abcd", {2}, ["c"]), ("abcd", {2, 3}, []), ("a", {0}, [])],
    ids=["one node", "several nodes", "only node"],
)
def test_check_without_spec_names_one_node_or_none(nodes: str, faulty: set[int], left: list[str]) -> None:
    job = CheckedJob(len(nodes), nodes)
    status = replace(job.status, preflight=PreflightState.REQUESTED)
    job.job = replace(job.job, spec=replace(job.job.spec, preflight=None), status=status)
    job.check(lambda pods, _: FAILED if pods & faulty else FAST)
    assert [each.node for each in job.status.node_failures] == left
    assert job.is_started() != bool(left)
