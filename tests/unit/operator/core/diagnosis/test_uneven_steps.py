"""A failure that follows from uneven steps ends the job, and any other failure of such a job is recovered."""

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, RecoveryMode, UnevenSteps
from disttrain_contract.stall import PauseDiagnostics, Phase, Severity, Stall
from support.snapshots import CommandJob, failed, make_pod, make_report

UNEVEN = UnevenSteps(step=28, message="rank 1 has left the training loop after step 28, but other ranks go on")
ATTACHED = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY, uneven_steps=UNEVEN)
CLOSED = failed("Connection closed by peer", FailureClass.NETWORK, ago=2)


@pytest.mark.parametrize(
    ("failure", "step", "peer", "has_failed"),
    [
        (CLOSED, 40, AgentState.FINISHED, True),
        (CLOSED, 28, AgentState.RUNNING, True),
        (failed("op.preamble.length <= op.nbytes. 20 vs 4", FailureClass.SIGNAL, 134), 28, AgentState.RUNNING, True),
        (CLOSED, 40, AgentState.RUNNING, False),
        (failed("killed", FailureClass.SIGNAL, 137), 28, AgentState.RUNNING, False),
    ],
)
def test_only_consequences_fail_the_job(failure, step, peer, has_failed):
    job = CommandJob()
    report = make_report(1, AgentState.FAILED, failure=replace(failure, step=step), instrumentation=ATTACHED)
    job.plan(10, make_pod(0, report), make_pod(1, make_report(1, peer)))
    assert job.status.incarnation == (1 if has_failed else 2)
    assert any(UNEVEN.message in each.message for each in job.status.conditions) == has_failed


@pytest.mark.parametrize(
    ("attached", "seconds", "has_failed"), [(ATTACHED, 20.0, True), (ATTACHED, 19.0, False), (None, 20.0, False)]
)
def test_deadlock_after_a_departure_is_not_waited_out(attached, seconds, has_failed):
    job = CommandJob()
    waiting = {
        "pause": Stall(step=28, phase=Phase.BACKWARD, seconds=seconds, severity=Severity.WARNING),
        "pause_diagnostics": PauseDiagnostics(seconds=seconds, is_blocked=True),
    }
    reports = make_report(1, instrumentation=attached), make_report(1)
    job.plan(10, *(make_pod(index, replace(report, **waiting)) for index, report in enumerate(reports)))
    assert job.status.incarnation == 1
    assert any(UNEVEN.message in each.message for each in job.status.conditions) == has_failed
