"""The Prometheus metrics of the operator itself and its totals over all jobs, all defined in `METRIC_DEFINITIONS`.

The names follow controller-runtime where possible. No label contains a job or user name, which bounds the cardinality.
`job_metrics` has the metrics of individual jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.registry import Collector

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import Status

_LATENCY_BUCKETS = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
_RECOVERY_BUCKETS = (0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800)

METRIC_DEFINITIONS: tuple[tuple[str, type, str, tuple[str, ...]], ...] = (
    ("reconcile", Counter, "Total number of reconciles, by result.", ("result",)),
    ("reconcile_duration_seconds", Histogram, "Duration of a reconcile.", ()),
    ("workqueue_depth", Gauge, "Number of jobs in the work queue.", ()),
    ("workqueue_adds", Counter, "Total number of jobs added to the work queue.", ()),
    ("workqueue_retries", Counter, "Total number of failed reconciles that were retried.", ()),
    ("workqueue_queue_duration_seconds", Histogram, "Time that a job spends in the work queue.", ()),
    ("workqueue_oldest_seconds", Gauge, "Longest time for which a job has been queued or in progress.", ()),
    ("api_requests", Counter, "Total number of API requests. Code 0 means no response.", ("verb", "resource", "code")),
    ("watch_events", Counter, "Total number of watch events received.", ("resource",)),
    ("watch_last_event_timestamp_seconds", Gauge, "Unix time of the last watch event.", ("resource",)),
    ("watch_missed_objects", Gauge, "Number of objects whose cached version differs from the last list.", ()),
    ("leader", Gauge, "1 if this replica is the leader, and 0 otherwise.", ()),
    ("agents_connected", Gauge, "Number of connected worker agents.", ()),
    ("jobs", Gauge, "Number of jobs, by state.", ("state",)),
    ("node_failure_score", Gauge, "A node's highest score in a namespace, whose pods avoid it from 0.5.", ("node",)),
    ("job_recoveries", Counter, "Total number of group restarts, by failure class.", ("reason",)),
    ("job_recovery_seconds", Histogram, "Time from a failure to the first new step.", ()),
    ("job_lost_steps", Counter, "Total number of finished steps that were repeated after a failure.", ()),
    ("jobs_finished", Counter, "Total number of finished jobs, by result.", ("result",)),
)
"""The name, type, help text and labels of each metric. `PREFIX` is prepended, and counters get the suffix _total."""

PREFIX = "disttrain_"

disable_created_metrics()  # type: ignore[no-untyped-call]  # Drops the unused _created series of each counter.


class Metrics:
    """The registry of all metrics. Methods take a metric's name without the prefix, and its label values in order."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        ProcessCollector(registry=self._registry)
        self._metrics = {definition[0]: self._register(*definition) for definition in METRIC_DEFINITIONS}
        self._refresh: list[Callable[[], None]] = []
        for kind in FailureClass:  # Prometheus does not see an increase in a series whose first sample is already 1.
            self.count("job_recoveries", str(kind), by=0)

    def _register(self, name: str, kind: type, text: str, label_names: tuple[str, ...]) -> Counter | Gauge | Histogram:
        if kind is Histogram:
            buckets = _RECOVERY_BUCKETS if name.startswith("job_") else _LATENCY_BUCKETS
            return Histogram(PREFIX + name, text, label_names, registry=self._registry, buckets=buckets)
        metric: Counter | Gauge = kind(PREFIX + name, text, label_names, registry=self._registry)
        return metric

    def count(self, name: str, *values: str, by: float = 1) -> None:
        """Increment a counter."""
        metric = self._metrics[name]
        assert isinstance(metric, Counter)
        (metric.labels(*values) if values else metric).inc(by)

    def observe(self, name: str, value: float) -> None:
        """Add a sample to a histogram."""
        metric = self._metrics[name]
        assert isinstance(metric, Histogram)
        metric.observe(value)

    def set(self, name: str, value: float, *values: str) -> None:
        """Set a gauge."""
        metric = self._metrics[name]
        assert isinstance(metric, Gauge)
        (metric.labels(*values) if values else metric).set(value)

    def set_to_now(self, name: str, *values: str) -> None:
        """Set a gauge to the current Unix time."""
        metric = self._metrics[name]
        assert isinstance(metric, Gauge)
        (metric.labels(*values) if values else metric).set_to_current_time()

    def set_all(self, name: str, values: Mapping[str, float]) -> None:
        """Replace all series of a gauge that has one label."""
        metric = self._metrics[name]
        assert isinstance(metric, Gauge)
        metric.clear()
        for label, value in values.items():
            metric.labels(label).set(value)

    def on_scrape(self, refresh: Callable[[], None]) -> None:
        """Register a function that updates gauges before each scrape."""
        self._refresh.append(refresh)

    def add_collector(self, collector: Collector) -> None:
        """Register a source of metrics that computes its series at each scrape."""
        self._registry.register(collector)

    def record_transition(self, old: Status, new: Status) -> None:
        """Count the recoveries and completions that a status write records."""
        last = new.last_recovery
        if new.recoveries > old.recoveries and last is not None:
            self.count("job_recoveries", str(last.failure_class), by=new.recoveries - old.recoveries)
        before = old.last_recovery
        if last is not None and last.recover_seconds is not None and (before is None or before.recover_seconds is None):
            self.observe("job_recovery_seconds", last.recover_seconds)
            self.count("job_lost_steps", by=last.lost_steps or 0)
        if new.completion_time is not None and old.completion_time is None:
            self.count("jobs_finished", new.state or "Unknown")

    def text(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        for refresh in self._refresh:
            refresh()
        return generate_latest(self._registry)
