"""Tests the Prometheus metrics of individual jobs."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from disttrain_operator.core.model import Job, TimeBucket
from disttrain_operator.manifests.meta import rfc3339
from disttrain_operator.manifests.status import to_wire
from disttrain_operator.telemetry.job_metrics import JOB_PREFIX, JobCollector, sort_by_priority
from disttrain_operator.telemetry.metrics import Metrics
from support.raw_objects import CREATED, NOW, make_parsed_job
from support.snapshots import run_plan

LATER = NOW + timedelta(seconds=60)


def make_job(name: str = "mnist", condition: str = "Running", **status: Any) -> Job:
    """Return a job that has been training since `NOW`, unless the arguments override that."""
    defaults = {
        "state": condition,
        "conditions": [{"type": condition, "status": "True", "reason": condition, "lastTransitionTime": CREATED}],
        "firstRunTime": CREATED,
        "workers": {"desired": 3, "ready": 2},
        "progress": {
            "step": 40, "totalSteps": 100, "loss": 0.5, "stepsPerSecond": 2.0, "samplesPerSecond": 64.0,
            "metrics": {"evalLoss": 0.75, "accuracy": 0.9},
        },
        "checkpoint": {"lastCommitted": {"step": 30, "digest": "d", "time": rfc3339(NOW + timedelta(seconds=45))}},
        "recovery": {"count": 1},
        "goodput": {"current": "productive", "since": CREATED, "productiveSeconds": 15, "startingSeconds": 25},
    }  # fmt: skip
    return make_parsed_job(name, status=defaults | status)


def scrape(*jobs: Job, max_jobs: int = 10) -> dict[str, float]:
    """Return the collector's samples by their short name and label values, parsed from the text format."""
    metrics = Metrics()
    metrics.add_collector(JobCollector(lambda: jobs, lambda: LATER, max_jobs))
    samples = (s for family in text_string_to_metric_families(metrics.text().decode()) for s in family.samples)
    labels = "job_name", "state", "activity", "finished", "reason"
    return {
        " ".join((s.name.removeprefix(JOB_PREFIX), *(s.labels[key] for key in labels if key in s.labels))): s.value
        for s in samples
        if s.name.startswith((JOB_PREFIX, "disttrain_job_metrics_"))
    }


def scrape_job(job: Job) -> dict[str, float]:
    return {key.replace(" mnist", ""): value for key, value in scrape(job).items() if " mnist" in key}


def test_running_job_has_all_metrics() -> None:
    assert scrape_job(make_job()) == {
        "state Running": 1,
        "step": 40,
        "total_steps": 100,
        "loss": 0.5,
        "eval_loss": 0.75,
        "steps_per_second": 2,
        "samples_per_second": 64,
        "recoveries_total": 1,
        "checkpoint_step": 30,
        "checkpoint_age_seconds": 15,
        "goodput_ratio": 0.75,
        "time_seconds productive": 75,
        "time_seconds starting": 25,
        "ready_workers": 2,
        "desired_workers": 3,
    }


@pytest.mark.parametrize("name", ["eval_loss", "val_loss"])
def test_evaluation_loss_of_a_script_has_a_series(name: str) -> None:
    assert scrape_job(make_job(progress={"step": 3, "metrics": {name: 0.25}}))["eval_loss"] == 0.25


def test_unknown_figures_are_absent() -> None:
    assert scrape_job(make_parsed_job()) == {"state New": 1, "recoveries_total": 0}
    values = scrape_job(make_job(progress={"step": 3}, checkpoint={"lastCommitted": {"step": 2, "digest": "d"}}))
    assert (values["step"], values["checkpoint_step"]) == (3, 2)
    assert not {"loss", "total_steps", "steps_per_second", "checkpoint_age_seconds"} & values.keys()


@pytest.mark.parametrize(
    ("condition", "activity", "has_age"),
    [
        ("Running", "stalled", True),
        ("Restarting", "recovering", True),
        ("Suspended", "suspended", False),
        ("Succeeded", None, False),
        ("Failed", None, False),
    ],
)
def test_job_that_makes_no_steps_has_no_speed(condition: str, activity: str | None, has_age: bool) -> None:
    values = scrape_job(make_job(condition=condition, goodput={"current": activity, "since": CREATED}))
    assert values["step"] == 40 and not {"steps_per_second", "samples_per_second"} & values.keys()
    assert ("checkpoint_age_seconds" in values) == has_age


@pytest.mark.parametrize(
    ("condition", "activity", "expected"),
    [
        ("Running", "productive", {"unrecoverable StateNotCarried"}),
        ("Suspended", "suspended", set()),
        ("Succeeded", None, set()),
        ("Failed", None, {"failure Failed"}),
    ],
)
def test_only_an_active_job_is_unrecoverable(condition: str, activity: str | None, expected: set[str]) -> None:
    own = {"type": condition, "status": "True", "reason": condition, "lastTransitionTime": CREATED}
    tested = own | {"type": "Recoverable", "status": "False", "reason": "StateNotCarried"}
    values = scrape_job(make_job(conditions=[own, tested], goodput={"current": activity, "since": CREATED}))
    assert {key for key in values if key.startswith(("failure", "unrecoverable"))} == expected
    uploading = make_job(conditions=[tested], outputs=[{"name": "model", "storageUri": "s3://models/a"}])
    assert "unrecoverable StateNotCarried" not in scrape_job(uploading)


def test_checkpoint_from_fast_clock_has_age_zero() -> None:
    checkpoint = {"lastCommitted": {"step": 1, "digest": "d", "time": "2031-01-01T00:00:00Z"}}
    assert scrape_job(make_job(checkpoint=checkpoint))["checkpoint_age_seconds"] == 0


def test_job_has_at_most_documented_number_of_series() -> None:
    goodput = {"current": "productive", "since": CREATED} | {f"{bucket}Seconds": 1 for bucket in TimeBucket}
    assert len(scrape_job(make_job(goodput=goodput))) == 22


def test_deleted_and_foreign_jobs_have_no_series() -> None:
    job = make_job()
    assert scrape_job(replace(job, deleting=True)) == {}
    assert scrape_job(replace(job, spec=replace(job.spec, managed_by="example.com/other"))) == {}


def test_limit_prefers_jobs_that_train() -> None:
    jobs = [
        replace(make_job("older"), created=NOW + timedelta(seconds=1)),
        replace(make_job("newer"), created=NOW + timedelta(seconds=2)),
        make_job("queued", "Admitted", firstRunTime=None),
        make_job("suspended", "Suspended", goodput={"current": "suspended", "since": CREATED}),
        make_job("recent", "Failed", completionTime=rfc3339(LATER)),
        make_job("early", "Succeeded", completionTime=CREATED),
    ]
    assert sort_by_priority(reversed(jobs)) == jobs
    values = scrape(*reversed(jobs), max_jobs=3)
    assert {key.split()[1] for key in values if key.startswith("state ")} == {"older", "newer", "queued"}
    assert values["disttrain_job_metrics_limit"] == 3
    assert scrape(*jobs, max_jobs=0) == {
        "disttrain_job_metrics_limit": 0,
        "disttrain_job_metrics_omitted_jobs false": 4,
        "disttrain_job_metrics_omitted_jobs true": 2,
    }


def test_result_problems_outlast_pods_and_operator() -> None:
    job = make_job(
        condition="Succeeded",
        incarnation=2,
        completionTime=CREATED,
        warnings=[{"type": "Learning", "reason": "NonFiniteWeights", "since": CREATED}],
        recovery={"checks": {"incarnation": 2, "notRestored": ["the average"]}},
    )
    for _ in range(2):
        stored = to_wire(run_plan(job).status)
        assert stored["problems"] == "NonFiniteWeights,InexactRecovery"
        job = make_parsed_job("mnist", status=stored)
    assert scrape_job(job).keys() >= {"result_problem NonFiniteWeights", "result_problem InexactRecovery"}
    assert "problems" not in to_wire(make_job().status)
