"""Tests for `suspend`, `resume`, `delete` and `wait`."""

from __future__ import annotations

import pytest

from support.api_objects import condition, job
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi, when_watched


@pytest.fixture
def api_with_job(api: FakeApi) -> FakeApi:
    api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi"}}))
    return api


def test_suspend_and_resume_set_the_field(api_with_job: FakeApi, cli: Cli) -> None:
    assert cli("suspend", "mnist").out == "disttrainjob mnist is being suspended\n"
    assert api_with_job.objects[JOBS, "ml", "mnist"]["spec"]["suspend"] is True
    assert cli("resume", "mnist").out == "disttrainjob mnist is being resumed\n"
    assert api_with_job.objects[JOBS, "ml", "mnist"]["spec"]["suspend"] is False


def test_suspend_waits(api_with_job: FakeApi, cli: Cli) -> None:
    when_watched(api_with_job, lambda: api_with_job.status("mnist", conditions=[condition("Suspended", "True")]))
    assert cli("suspend", "mnist", "--wait").out == "disttrainjob mnist suspended\n"


def test_resume_waits(api_with_job: FakeApi, cli: Cli) -> None:
    cli("suspend", "mnist")
    api_with_job.status("mnist", conditions=[condition("Suspended", "True")])
    when_watched(api_with_job, lambda: api_with_job.status("mnist", conditions=[condition("Running", "True")]))
    assert cli("resume", "mnist", "--wait").out == "disttrainjob mnist resumed\n"


def test_suspend_refuses_finished_job(api_with_job: FakeApi, cli: Cli) -> None:
    api_with_job.status("mnist", state="Succeeded", conditions=[condition("Succeeded", "True")])
    done = cli("suspend", "mnist")
    assert (done.code, done.err) == (2, "job mnist has already succeeded, so there is nothing to suspend\n")


def test_delete_explains_remaining_claim(api_with_job: FakeApi, cli: Cli) -> None:
    done = cli("delete", "mnist", "--wait")
    assert done.out == "disttrainjob mnist deleted\n"
    assert "kubectl delete pvc mnist-checkpoints -n ml" in done.err
    assert not api_with_job.objects


@pytest.mark.parametrize(("outcome", "code"), [("Succeeded", 0), ("Failed", 1)])
def test_wait_exits_with_job_result(api_with_job: FakeApi, cli: Cli, outcome: str, code: int) -> None:
    when_watched(api_with_job, lambda: api_with_job.status("mnist", conditions=[condition(outcome, "True")]))
    done = cli("wait", "mnist")
    assert (done.code, done.out) == (code, "")


def test_wait_timeout_exits_124(api_with_job: FakeApi, cli: Cli) -> None:
    done = cli("wait", "mnist", "--timeout", "0.5")
    assert done.code == 124
    assert "error: job 'mnist' is still Pending after 0 s; the job was not stopped" in done.err


def test_wait_for_delete(api_with_job: FakeApi, cli: Cli) -> None:
    when_watched(api_with_job, lambda: api_with_job.remove(JOBS, "mnist"))
    assert cli("wait", "mnist", "--for", "delete").code == 0
    assert cli("wait", "mnist", "--for", "delete").code == 0


def test_wait_fails_if_job_is_deleted(api_with_job: FakeApi, cli: Cli) -> None:
    when_watched(api_with_job, lambda: api_with_job.remove(JOBS, "mnist"))
    done = cli("wait", "mnist")
    assert (done.code, done.err) == (1, "job mnist was deleted while waiting\n")


def test_wait_for_running_fails_if_job_fails(api_with_job: FakeApi, cli: Cli) -> None:
    when_watched(api_with_job, lambda: api_with_job.status("mnist", conditions=[condition("Failed", "True")]))
    assert cli("wait", "mnist", "--for", "running").code == 1


def test_suspend_reports_job_that_fails_instead(api_with_job: FakeApi, cli: Cli) -> None:
    when_watched(
        api_with_job,
        lambda: api_with_job.status("mnist", state="Failed", conditions=[condition("Failed", "True", "CodeError")]),
    )
    done = cli("suspend", "mnist", "--wait")
    assert (done.code, done.out) == (2, "") and "failed before it was suspended" in done.err
    done = cli("resume", "mnist")
    assert (done.code, done.out) == (2, "") and "has already failed" in done.err
