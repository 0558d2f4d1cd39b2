"""Tests the verdict on a job whose workers have all exited with code 0."""

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    OUTPUTS_CONFLICT,
    OUTPUTS_ROLLED_BACK,
    RESULT_NOT_STORED,
    CheckpointProblem,
    FileWarning,
    Finding,
    Progress,
)
from disttrain_contract.paths import TERMINATION_LOG_BYTES
from disttrain_contract.truncation import decode_report, encode_within
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ContainerExit, Rule, RuleAction, Tolerance
from support.snapshots import CommandJob, condition, make_pod, make_report

CAUSE = "the cause" + ", which is long" * 60
NAN = Finding(failure_class=FailureClass.NON_FINITE, step=25, message=CAUSE)
FLIP = Finding(failure_class=FailureClass.DIVERGENCE, step=25, ranks=(1,), message=CAUSE)
DEFECTS = {
    "NonFiniteWeights": {"finding": NAN},
    "ReplicaDamaged": {"finding": FLIP},
    OUTPUTS_CONFLICT: {"file_warning": FileWarning(reason=OUTPUTS_CONFLICT, message=CAUSE)},
    OUTPUTS_ROLLED_BACK: {"file_warning": FileWarning(reason=OUTPUTS_ROLLED_BACK, message=CAUSE)},
    RESULT_NOT_STORED: {"checkpoint_problem": CheckpointProblem(step=40, reason=RESULT_NOT_STORED, message=CAUSE)},
}
RISK = FileWarning(reason="SharedFolder", message=CAUSE + " and longer")


def running(index, **fields):
    return make_pod(index, make_report(step=30, **fields))


def finished(index, **fields):
    """Return a pod of which only the termination message is known."""
    text = encode_within(make_report(1, AgentState.FINISHED, step=40, **fields), TERMINATION_LOG_BYTES)
    assert len(text) <= TERMINATION_LOG_BYTES
    return make_pod(index, exit=ContainerExit(exit_code=0, report=decode_report(text)))


@pytest.mark.parametrize("reason", DEFECTS)
def test_defect_fails_the_job_although_its_pod_is_gone(reason):
    job = CommandJob(is_remote_only=True, warn_only=True)
    job.plan(10, running(0), finished(1, **DEFECTS[reason]))
    failed = condition(job.plan(20, finished(0, file_warning=RISK)), ConditionType.FAILED)
    assert (job.status.state, failed.reason) == ("Failed", reason) and "the cause" in failed.message


def test_termination_message_has_room_for_all_defects():
    fields = {**DEFECTS[OUTPUTS_CONFLICT], **DEFECTS[RESULT_NOT_STORED], "finding": NAN}
    report = finished(0, **fields).report
    assert all(getattr(report, name) is not None for name in fields)


@pytest.mark.parametrize(
    "fields",
    [
        {"finding": replace(NAN, may_be_harmless=True)},
        {"finding": NAN, "has_finite_trial": True},
        {"finding": replace(FLIP, ranks=())},
        {"file_warning": RISK},
        {"checkpoint_problem": CheckpointProblem(step=40, reason="DiskFull", message="the script has saved")},
    ],
)
def test_risk_fails_no_job(fields):
    job = CommandJob(is_remote_only=True)
    job.plan(10, finished(0), finished(1, **fields))
    assert job.status.state == "Succeeded" and job.status.warnings


@pytest.mark.parametrize("finding", [NAN, FLIP])
def test_rule_accepts_a_finding(finding):
    job = CommandJob(rules=(Rule(action=RuleAction.WARN, reason=finding.failure_class),))
    assert job.plan(10, finished(0), finished(1, finding=finding)).status.state == "Succeeded"


@pytest.mark.parametrize(("ranks", "state"), [((0, 1), "Succeeded"), ((1,), "Failed")])
def test_repeated_difference_fails_only_a_minority(ranks, state):
    job = CommandJob()
    tolerance = Tolerance(failure_class=FailureClass.DIVERGENCE, message="it has returned")
    job.job = replace(job.job, status=replace(job.status, tolerances=(tolerance,)))
    finding = replace(FLIP, ranks=ranks, is_ambiguous=len(ranks) > 1)
    assert job.plan(10, finished(0), finished(1, finding=finding)).status.state == state


def test_finite_trial_is_remembered():
    job = CommandJob()
    job.plan(10, running(0, has_finite_trial=True), running(1))
    assert job.plan(20, finished(0), finished(1, finding=NAN)).status.state == "Succeeded"


@pytest.mark.parametrize(("has_equal_replicas", "state"), [(True, "Succeeded"), (False, "Failed")])
def test_damaged_replica_counts_until_the_replicas_agree(has_equal_replicas, state):
    job = CommandJob()
    job.plan(10, running(0), running(1, finding=FLIP))
    report = replace(make_report(), progress=Progress(step=35, has_equal_replicas=has_equal_replicas))
    job.plan(15, make_pod(0, report), running(1))
    assert job.plan(20, finished(0), finished(1)).status.state == state
