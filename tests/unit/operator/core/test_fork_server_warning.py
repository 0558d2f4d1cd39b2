"""Tests the warning about a fork server that is unavailable."""

from __future__ import annotations

from dataclasses import replace

from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Job, Pod
from disttrain_operator.manifests.pacing import next_write_time
from support.snapshots import NOW, condition, later, make_job, make_pod, make_report, run_plan, running

ERROR = "the fork server was not ready within 60 s"


def build_pods(*broken: int) -> list[Pod]:
    return [make_pod(index, make_report(fork_server_error=ERROR if index in broken else None)) for index in range(3)]


def build_degraded_job() -> Job:
    job = make_job(status=running())
    return replace(job, status=run_plan(job, *build_pods(1)).status)


def test_condition_names_pod_and_cause() -> None:
    decided = run_plan(make_job(status=running()), *build_pods(1, 2))
    found = condition(decided, ConditionType.WORKERS_READY)
    assert (found.status, found.reason) == ("True", "ForkServerUnavailable")
    assert "pod mnist-1 and 1 more" in found.message and found.message.endswith(ERROR)
    assert [event.warning for event in decided.events if event.reason == found.reason] == [True]
    assert decided.status.state == "Running"


def test_unchanged_error_causes_no_write() -> None:
    job = build_degraded_job()
    decided = run_plan(job, *build_pods(1), now=later(600))
    assert next_write_time(job.status, decided.status, NOW, later(600)) is None and decided.events == ()


def test_condition_clears() -> None:
    found = condition(run_plan(build_degraded_job(), *build_pods()), ConditionType.WORKERS_READY)
    assert (found.status, found.reason) == ("True", "WorkersReady")
