"""The Prometheus metrics of individual jobs, all defined in `JOB_METRICS`.

Each scrape computes them from the cached statuses and nothing is stored, so a job's series end when it is deleted and
continue on the next leader. A figure that is not known has no series.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import override

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from disttrain_contract.messages import EVAL_LOSS_NAMES
from disttrain_operator.core.admission import CONTROLLER_NAME
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.lifecycle.finish import is_finished
from disttrain_operator.core.model import Job, Status, TimeBucket
from disttrain_operator.core.reporting.goodput import switch_bucket
from disttrain_operator.core.reporting.summary import find_failure_reason, list_result_problems
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.telemetry.metrics import PREFIX

JOB_PREFIX = PREFIX + "training_"
JOB_LABELS = ("job_namespace", "job_name")
"""Prometheus attaches its own `job` and `namespace` labels, which describe the operator's pod."""

Family = type[GaugeMetricFamily] | type[CounterMetricFamily]

JOB_METRICS: tuple[tuple[str, Family, str, tuple[str, ...]], ...] = (
    ("state", GaugeMetricFamily, "1 for the job's current state.", ("state",)),
    ("failure", GaugeMetricFamily, "1 for the reason why the job has failed or waits for a fix.", ("reason",)),
    ("unrecoverable", GaugeMetricFamily, "1 for the reason why a failure would now lose state.", ("reason",)),
    ("result_problem", GaugeMetricFamily, "1 for each reason why the job's model may be wrong.", ("reason",)),
    ("step", GaugeMetricFamily, "Last finished step.", ()),
    ("total_steps", GaugeMetricFamily, "Step at which training ends.", ()),
    ("loss", GaugeMetricFamily, "Last reported training loss.", ()),
    ("eval_loss", GaugeMetricFamily, "Loss of the last evaluation.", ()),
    ("steps_per_second", GaugeMetricFamily, "Steps per second while the job trains.", ()),
    ("samples_per_second", GaugeMetricFamily, "Samples per second of all ranks while the job trains.", ()),
    ("recoveries", CounterMetricFamily, "Total number of restarts after a failure.", ()),
    ("checkpoint_step", GaugeMetricFamily, "Step of the last committed checkpoint.", ()),
    ("checkpoint_age_seconds", GaugeMetricFamily, "Time since that commit, unless finished or suspended.", ()),
    ("goodput_ratio", GaugeMetricFamily, "Fraction of the time, without suspensions, spent on new steps.", ()),
    ("time_seconds", GaugeMetricFamily, "Time that the job has spent, by activity.", ("activity",)),
    ("ready_workers", GaugeMetricFamily, "Number of workers that are ready.", ()),
    ("desired_workers", GaugeMetricFamily, "Number of workers that the job requests.", ()),
)
"""The name, type, help text and further labels of each metric. `JOB_PREFIX` is prepended, and counters get _total."""


@dataclass(frozen=True, slots=True)
class JobSample:
    """A value of one of the `JOB_METRICS`, or None if it is unknown, and the values of its further labels."""

    name: str
    value: float | None
    labels: tuple[str, ...] = ()


class JobCollector(Collector):
    """Exports the metrics of at most `max_jobs` jobs, and how many jobs that limit leaves out."""

    def __init__(self, list_jobs: Callable[[], Iterable[Job]], now: Callable[[], datetime], max_jobs: int) -> None:
        self._list_jobs = list_jobs
        self._now = now
        self._max_jobs = max_jobs

    @override
    def collect(self) -> Iterator[Metric]:
        jobs = sort_by_priority(filter(_is_reconciled, self._list_jobs()))
        now = self._now()
        families = {
            name: family(JOB_PREFIX + name, text, labels=JOB_LABELS + labels)
            for name, family, text, labels in JOB_METRICS
        }
        for job in jobs[: self._max_jobs]:
            for sample in list_samples(job.status, now):
                if sample.value is not None:
                    families[sample.name].add_metric((job.namespace, job.name, *sample.labels), sample.value)
        yield from families.values()
        yield GaugeMetricFamily(PREFIX + "job_metrics_limit", "Maximum number of jobs with metrics.", self._max_jobs)
        yield _count_omitted(jobs[self._max_jobs :])


def sort_by_priority(jobs: Iterable[Job]) -> list[Job]:
    """Order jobs by their claim to metrics: started jobs, waiting jobs and finished jobs.

    Older unfinished jobs come first, so that a new job does not interrupt the series of one that is training. Among
    finished jobs, the most recent come first.
    """

    def get_priority(job: Job) -> tuple[int, float, str, str]:
        status = job.status
        if is_finished(status):
            return 2, -(status.completion_time or job.created).timestamp(), job.namespace, job.name
        has_started = status.first_run is not None and not _is_suspended(status)
        return 0 if has_started else 1, job.created.timestamp(), job.namespace, job.name

    return sorted(jobs, key=get_priority)


def list_samples(status: Status, now: datetime) -> Iterator[JobSample]:
    """Yield the samples of one job. Metrics that the program has named are left out, because they are unbounded."""
    yield JobSample("state", 1, (status.state or "New",))
    yield from _list_problem_samples(status)
    yield JobSample("recoveries", status.recoveries)
    if status.state is not None:
        yield JobSample("ready_workers", status.workers.ready)
        yield JobSample("desired_workers", status.workers.desired)
    if (progress := status.progress) is not None:
        yield JobSample("step", progress.step)
        yield JobSample("total_steps", progress.total_steps)
        yield JobSample("loss", progress.loss)
        losses = (progress.metrics[name] for name in EVAL_LOSS_NAMES if name in progress.metrics)
        yield JobSample("eval_loss", next(losses, None))
        if _is_making_steps(status):  # The status keeps the last speed after training has stopped.
            yield JobSample("steps_per_second", progress.steps_per_second)
            yield JobSample("samples_per_second", progress.samples_per_second)
    if (checkpoint := status.checkpoint) is not None:
        yield JobSample("checkpoint_step", checkpoint.step)
        committed = parse_time(checkpoint.time)
        if committed is not None and not is_finished(status) and not _is_suspended(status):
            # The time comes from the worker's clock, which may be ahead.
            yield JobSample("checkpoint_age_seconds", round(max(0.0, (now - committed).total_seconds()), 3))
    ledger = switch_bucket(status.goodput, None, now)  # The status counts a bucket only once it is closed.
    yield JobSample("goodput_ratio", ledger.ratio)
    for bucket, seconds in ledger.seconds.items():
        yield JobSample("time_seconds", seconds, (str(bucket),))


def _list_problem_samples(status: Status) -> Iterator[JobSample]:
    if (failure := find_failure_reason(status)) is not None:
        yield JobSample("failure", 1, (failure,))
    tested = find(status.conditions, ConditionType.RECOVERABLE)
    may_fail = not (is_finished(status) or status.outputs or _is_suspended(status))
    if tested is not None and tested.status == "False" and may_fail:
        yield JobSample("unrecoverable", 1, (tested.reason,))
    for reason in list_result_problems(status):
        yield JobSample("result_problem", 1, (reason,))


def _count_omitted(jobs: Sequence[Job]) -> Metric:
    text = "Number of jobs without metrics because of the limit, by whether they have finished."
    family = GaugeMetricFamily(PREFIX + "job_metrics_omitted_jobs", text, labels=("finished",))
    finished = sum(is_finished(job.status) for job in jobs)
    family.add_metric(("false",), len(jobs) - finished)
    family.add_metric(("true",), finished)
    return family


def _is_reconciled(job: Job) -> bool:
    """Return whether this operator keeps the job's status current."""
    return not job.deleting and job.spec.managed_by in (None, CONTROLLER_NAME)


def _is_suspended(status: Status) -> bool:
    return status.goodput.current is TimeBucket.SUSPENDED


def _is_making_steps(status: Status) -> bool:
    is_running = is_true(status.conditions, ConditionType.RUNNING)
    return is_running and status.goodput.current in (TimeBucket.PRODUCTIVE, TimeBucket.RECOMPUTING)
