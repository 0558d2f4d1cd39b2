"""Tests which failures an unhealthy device explains, and that no node is blamed for a driver that torch cannot use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.model import Evidence, Pod
from support.snapshots import CommandJob, active, crashed, failed, make_pod, make_report

SIGN = "device GPU-1 (nvidia.com/gpu) is unhealthy"
LOST_PEER = failed("Connection closed by peer", FailureClass.NETWORK, ago=20)


def assert_leaves_node(job: CommandJob) -> None:
    request = job.status.replacement
    assert request is not None and (request.pods, request.excluded_nodes) == (("uid-1",), ("bad",))
    assert (job.recovery.failure_class, job.status.attempts) == (FailureClass.HARDWARE, 0)
    assert any(SIGN in event.message for event in job.events)


@pytest.mark.parametrize(
    ("kind", "code"), [(FailureClass.DEVICE, 1), (FailureClass.NETWORK, 1), (FailureClass.SIGNAL, 139)]
)
@pytest.mark.parametrize("is_from_agent", [False, True])
def test_unexplained_failure_leaves_node_at_once(kind: FailureClass, code: int, is_from_agent: bool) -> None:
    failure = failed("it has failed", kind, code, rank=1, ago=20)
    report = make_report(1, AgentState.FAILED, failure=failure, device_fault=SIGN if is_from_agent else None)
    job = CommandJob()
    job.plan(
        30, crashed(0, 1, LOST_PEER), make_pod(1, report, node="bad", device_fault=None if is_from_agent else SIGN)
    )
    assert_leaves_node(job)


def test_hang_is_attributed_to_the_device_although_its_rank_seems_to_wait() -> None:
    stall = Stall(step=7, phase=Phase.BACKWARD, seconds=4000, rank=0, in_collective=True)
    job = CommandJob(runs_task=True)
    job.plan(
        5000,
        make_pod(0, make_report(step=7, stall=stall)),
        make_pod(1, make_report(step=7, stall=replace(stall, rank=1)), node="bad", device_fault=SIGN),
    )
    assert_leaves_node(job)


def test_training_is_not_interrupted() -> None:
    job = CommandJob()
    job.plan(30, active(0, step=5), active(1, step=5, node="bad", device_fault=SIGN))
    assert (job.status.incarnation, job.status.replacement) == (1, None)


@pytest.mark.parametrize(
    ("kind", "code", "worker"),
    [
        (FailureClass.CODE, 1, 1),
        (FailureClass.OOM, 1, 1),
        (FailureClass.NON_FINITE, 1, 1),
        (FailureClass.SIGNAL, 137, 1),
        (FailureClass.SIGNAL, 139, 0),
    ],
)
def test_failure_with_another_cause_keeps_its_class(kind: FailureClass, code: int, worker: int) -> None:
    failures = [LOST_PEER, LOST_PEER]
    failures[worker] = failed("it has failed", kind, code, rank=worker, ago=20)
    job = CommandJob()
    job.plan(30, crashed(0, 1, failures[0]), crashed(1, 1, failures[1], node="bad", device_fault=SIGN))
    assert (job.recovery.failure_class, job.status.replacement) == (kind, None)


def test_job_leaves_an_unsupported_driver_without_blaming_its_node() -> None:
    job = CommandJob(max_failures=10)
    old_driver = failed("the NVIDIA driver is too old", rank=1, ago=20)
    uid = "uid-1"
    for number in range(1, 4):
        job.plan(1000 * number, crashed(0, number, LOST_PEER), crashed(1, number, old_driver, uid=uid, node="old"))
        request, uid = job.status.replacement, f"new-{number}" if job.status.replacement else uid
        job.job = replace(job.job, status=replace(job.status, replacement=None))
    assert request is not None and request.excluded_nodes == ("old",)

    def train(step: int) -> tuple[Pod, Pod]:
        return active(0, 4, step), active(1, 4, step, uid=uid, node="new")

    job.plan(4000, *train(10))
    job.plan(9000, *train(500))
    assert [(each.node, each.evidence) for each in job.status.node_failures][-1] == ("old", Evidence.LEFT)
