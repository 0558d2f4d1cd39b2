"""Tests which refused pods fail a job, and that a job with an invalid edit stays suspended."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.pod_problems import classify_refusal
from disttrain_operator.kube.errors import error_from_response, find_pod_refusal
from support.snapshots import active, condition, later, make_job, run_plan, running, starting

INVALID = 'Pod "mnist-0" is invalid: spec.volumes[0].nfs.server: Required value'
POD_SECURITY = 'pods "mnist-0" is forbidden: violates PodSecurity "restricted:latest": host namespaces'


@pytest.mark.parametrize(
    "message",
    [
        "exceeded quota: team, requested: pods=1, used: pods=4, limited: pods=4",
        'error looking up service account team/a: serviceaccount "a" not found',
        'admission webhook "gate" denied the request: try later',
        'PodGroup "mnist" is invalid: spec.minCount',
    ],
)
def test_temporary_refusal_waits(message: str) -> None:
    assert classify_refusal(message) is None


def test_invalid_pod_fails_job_with_server_message() -> None:
    error = error_from_response(422, "Invalid", INVALID, None, "create /api/v1/namespaces/team/pods")
    failed = condition(run_plan(make_job(status=starting()), pod_refusal=find_pod_refusal(error)), ConditionType.FAILED)
    assert (failed.reason, failed.message) == ("InvalidPod", f"the worker pods cannot be created: {INVALID}")


def test_long_server_message_is_cut() -> None:
    assert error_from_response(422, "Invalid", "x" * 5000, None, "create pod").message == "x" * 4000


def test_tightened_policy_does_not_fail_job_that_has_run() -> None:
    assert run_plan(make_job(status=starting()), pod_create_error=POD_SECURITY).status.state == "Failed"
    job = make_job(status=running(first_run=later(0)))
    assert run_plan(job, pod_create_error=POD_SECURITY).status.state != "Failed"
    assert run_plan(job, active(0), active(1), active(2), pod_create_error=INVALID).status.state != "Failed"


def test_invalid_edit_keeps_job_suspended() -> None:
    suspended = run_plan(make_job(status=running(), suspend=True)).status
    job = make_job(status=suspended, invalid="spec.command: wrong size")
    decision = run_plan(job)
    assert (decision.status.state, decision.status.incarnation, decision.actions) == ("Suspended", 1, ())
    assert "cannot resume: spec.command: wrong size" in condition(decision, ConditionType.SUSPENDED).message
    assert run_plan(replace(job, status=decision.status), now=later(5)).status == decision.status


def test_invalid_pod_does_not_fail_job_that_has_run() -> None:
    suspended = run_plan(make_job(status=running(first_run=later(0)), suspend=True)).status
    edited = replace(make_job(status=suspended, invalid="spec.template: wrong type"), has_invalid_pod=True)
    assert run_plan(edited).status.state == "Suspended"
    resumed = run_plan(make_job(status=suspended)).status
    assert run_plan(make_job(status=resumed), pod_create_error=INVALID).status.state != "Failed"
