"""Tests the `FastRestart` condition."""

from __future__ import annotations

from dataclasses import replace

from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import Job, Pod
from disttrain_operator.manifests.pacing import next_write_time
from support.snapshots import NOW, condition, done, later, make_job, make_pod, make_report, run_plan, running

ERROR = "the fork server was not ready within 60 s"


def build_pods(*broken: int) -> list[Pod]:
    return [make_pod(index, make_report(fork_server_error=ERROR if index in broken else None)) for index in range(3)]


def build_degraded_job() -> Job:
    job = make_job(status=running())
    return replace(job, status=run_plan(job, *build_pods(1)).status)


def test_healthy_job_has_no_condition() -> None:
    assert (
        find(run_plan(make_job(status=running()), *build_pods()).status.conditions, ConditionType.FAST_RESTART) is None
    )


def test_condition_names_pod_and_cause() -> None:
    decided = run_plan(make_job(status=running()), *build_pods(1, 2))
    found = condition(decided, ConditionType.FAST_RESTART)
    assert (found.status, found.reason) == ("False", "ForkServerUnavailable")
    assert "pod mnist-1 and 1 more" in found.message and found.message.endswith(ERROR)
    assert [event.warning for event in decided.events if event.reason == found.reason] == [True]
    assert decided.status.state == "Running"


def test_unchanged_error_causes_no_write() -> None:
    job = build_degraded_job()
    decided = run_plan(job, *build_pods(1), now=later(600))
    assert next_write_time(job.status, decided.status, NOW, later(600)) is None and decided.events == ()


def test_condition_clears() -> None:
    found = condition(run_plan(build_degraded_job(), *build_pods()), ConditionType.FAST_RESTART)
    assert (found.status, found.reason) == ("True", "ForkServerRecovered")


def test_condition_stays_until_agent_reconnects() -> None:
    pods = build_pods()
    pods[1] = make_pod(1)
    assert condition(run_plan(build_degraded_job(), *pods), ConditionType.FAST_RESTART).status == "False"


def test_condition_is_removed_without_pods() -> None:
    job = build_degraded_job()
    finished = run_plan(job, *map(done, range(3)))
    suspended = run_plan(replace(job, spec=replace(job.spec, suspend=True)))
    assert [find(p.status.conditions, ConditionType.FAST_RESTART) for p in (finished, suspended)] == [None, None]
