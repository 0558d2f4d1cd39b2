"""Checks the chart's dashboard and alerts on a real Prometheus that scrapes the endpoints of two operator replicas.

The replicas run in this process on an in-memory API server, and the real reconciler writes the status of the job that
trains. The simulated clock stands still between steps, so the expected values are exact.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import yaml

from disttrain_contract.agent_protocol import Report
from disttrain_contract.messages import EVAL_LOSS
from disttrain_operator.kube.errors import NoResponse
from disttrain_operator.kube.kinds import JOBS
from disttrain_operator.manifests.meta import rfc3339
from disttrain_operator.process import Operator
from disttrain_operator.settings import Settings
from disttrain_operator.telemetry import health
from disttrain_operator.telemetry.metrics import Metrics
from support.fakes.kube import FakeKube
from support.harness.cluster_simulator import AgentModel, ClusterSimulator, delete_pod_fault
from support.harness.prometheus import (
    ALERTS,
    DASHBOARD,
    NAMESPACE,
    Prometheus,
    Values,
    list_dashboard_queries,
    run_prometheus,
    wait_until_equal,
)
from support.raw_objects import NOW, make_raw_job

RULES = {rule["alert"]: rule for rule in yaml.safe_load(ALERTS)["groups"][0]["rules"]}
MAX_JOBS = 2


class MeasuringSimulator(ClusterSimulator):
    """A simulated job that also reports its loss, its speed and the time of each checkpoint."""

    def report(self, agent: AgentModel) -> Report:
        if self.training.saved is not None and not self.training.saved.time:
            self.training.saved = replace(self.training.saved, time=rfc3339(self.now))
        report = super().report(agent)
        if report.progress is None:
            return report
        measured = {"loss": 0.5, "steps_per_second": 2.0, "samples_per_second": 64.0, "metrics": {EVAL_LOSS: 0.75}}
        return replace(report, progress=replace(report.progress, **measured))


class Replicas:
    """Two operator replicas that serve the metrics of a simulated cluster. The first one is the leader."""

    def __init__(self) -> None:
        self.simulator, self._leases = MeasuringSimulator(steps=100), FakeKube()
        self.first = self._build_operator("operator-0", self.simulator.metrics)
        self.second = self._build_operator("operator-1", Metrics())
        self._leader: Operator | None = None
        self._renewing: asyncio.Task[None] | None = None

    def _build_operator(self, pod: str, metrics: Metrics) -> Operator:
        settings = Settings(
            operator_namespace=NAMESPACE,
            operator_pod=pod,
            gang_scheduler="none",
            stream_url="ws://operator:1",
            metrics_max_jobs=MAX_JOBS,
        )
        return Operator(settings, self.simulator.kube, self._leases, metrics, now=lambda: self.simulator.now)

    async def set_leader(self, operator: Operator | None) -> None:
        if self._leader is not None and self._renewing is not None:
            self._renewing.cancel()
            await self._leader.leader.release()
        self._leader = operator
        if operator is not None:
            await operator.leader.acquire()
            self._renewing = asyncio.create_task(operator.leader.keep_renewing())

    def sync_caches(self) -> None:
        """Give both replicas the current jobs, as their watches would."""
        jobs = [obj for (plural, _, _), obj in self.simulator.kube.objects.items() if plural == JOBS.plural]
        for operator in (self.first, self.second):
            for uid in operator.cache.job_versions().keys() - {job["metadata"]["uid"] for job in jobs}:
                operator.cache.delete_job(uid)
            for job in jobs:
                operator.cache.update_job(job)


@pytest.fixture
def replicas() -> Replicas:
    return Replicas()


@pytest.fixture
async def prometheus(replicas: Replicas, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Prometheus]:
    monkeypatch.setattr(health, "METRICS_CACHE_SECONDS", 0.0)
    operators = replicas.first, replicas.second
    ports = {operator.settings.operator_pod: await operator.health.start("127.0.0.1", 0) for operator in operators}
    await replicas.set_leader(replicas.first)
    async with run_prometheus(tmp_path, ports) as instance:
        yield instance
    await replicas.set_leader(None)
    for operator in operators:
        await operator.health.stop()


def put_finished_job(kube: FakeKube) -> None:
    """Add a job of the same name in another namespace. It has reported no loss."""
    finished = {"type": "Succeeded", "status": "True", "reason": "Completed", "lastTransitionTime": rfc3339(NOW)}
    job = make_raw_job(
        uid="finished",
        status={
            "state": "Succeeded",
            "conditions": [finished],
            "progress": {"step": 7, "stepsPerSecond": 9.0},
            "checkpoint": {"lastCommitted": {"step": 7, "digest": "d", "time": rfc3339(NOW)}},
            "recovery": {"count": 2},
            "goodput": {"productiveSeconds": 30, "recoveringSeconds": 10, "suspendedSeconds": 500},
        },
    )
    job["metadata"]["namespace"] = "other"
    kube.put(JOBS, job)


async def test_dashboard_queries_return_job_figures(replicas: Replicas, prometheus: Prometheus) -> None:
    simulator, ours, other = replicas.simulator, "mnist team", "mnist other"
    simulator.faults[6] = delete_pod_fault(1)
    await simulator.until(lambda s: s.training.step == 19)
    simulator.now += timedelta(seconds=20)
    put_finished_job(simulator.kube)
    replicas.sync_caches()

    status = simulator.kube.named(JOBS)["mnist"]["status"]
    step, saved, goodput = status["progress"]["step"], status["checkpoint"]["lastCommitted"], status["goodput"]
    assert 6 < saved["step"] <= step and goodput["current"] == "productive"

    def get_age(moment: str) -> float:
        return (simulator.now - datetime.fromisoformat(moment)).total_seconds()

    spent = {name.removesuffix("Seconds"): value for name, value in goodput.items() if name.endswith("Seconds")}
    spent["productive"] += get_age(goodput["since"])
    total = sum(spent.values())
    assert total == get_age(rfc3339(NOW))
    steps, recoveries = {ours: step, other: 7}, {ours: 1, other: 2}
    ratios = {ours: round(spent["productive"] / total, 4), other: 0.75}
    of_both = {"productive": spent["productive"] + 30, "recovering": spent["recovering"] + 10, "suspended": 500}
    expected = {
        ("Running jobs", "A"): {"": 1},
        ("Recoveries", "A"): {"": 3},
        ("Goodput", "A"): {"": round(of_both["productive"] / (total + 40), 4)},
        ("Oldest checkpoint", "A"): {"": get_age(saved["time"])},
        ("Jobs without metrics", "A"): {"": 0},
        ("Jobs", "A"): {f"{ours} Running": 1, f"{other} Succeeded": 1},
        ("Jobs", "B"): steps,
        ("Jobs", "C"): {ours: 100},
        ("Jobs", "D"): {ours: 0.5},
        ("Jobs", "E"): {ours: 2},
        ("Jobs", "F"): recoveries,
        ("Jobs", "G"): {ours: saved["step"], other: 7},
        ("Jobs", "H"): ratios,
        ("Loss", "A"): {ours: 0.5},
        ("Loss", "B"): {ours: 0.75},
        ("Step", "A"): steps,
        ("Steps per second", "A"): {ours: 2},
        ("Samples per second", "A"): {ours: 64},
        ("Checkpoint age", "A"): {ours: get_age(saved["time"])},
        ("Recoveries by job", "A"): recoveries,
        ("Ready workers", "A"): {ours: 3, other: 0},
        ("Goodput by job", "A"): ratios,
        ("Time by activity", "A"): spent | of_both,
        ("Leaders", "A"): {"": 1},
        ("Mean recovery time", "A"): {"": status["recovery"]["last"]["recoverSeconds"]},
        ("Failures by class", "A"): {"PodLost": 1},
        ("Longest wait for the operator", "A"): {"": 0},
    }

    async def query_all(**variables: str) -> dict[tuple[str, str], Values]:
        return {key: await prometheus.query(query) for key, query in list_dashboard_queries(**variables).items()}

    await wait_until_equal(query_all, expected)
    assert await prometheus.query("count by (pod) (disttrain_training_step)") == {"operator-0": 2}
    assert not [name for name in await prometheus.get("labels") if name.startswith("exported_")]
    assert await list_variable_values(prometheus) == {"job_namespace": ["other", "team"], "job_name": ["mnist"]}
    in_other, of_none = await query_all(job_namespace="other"), await query_all(job_name="unknown")
    for key, query in list_dashboard_queries().items():
        if "disttrain_training_" in query:
            assert not any("team" in labels for labels in in_other[key]), key
            assert of_none[key] == ({"": 0} if key[0] == "Running jobs" else {}), key
    assert in_other["Goodput", "A"] == {"": 0.75}

    await replicas.set_leader(replicas.second)
    await prometheus.wait_for("count by (pod) (disttrain_training_step)", {"operator-1": 2})
    await wait_until_equal(query_all, expected)

    simulator.kube.put(JOBS, make_raw_job("new", uid="new"))  # It takes the place of the finished job.
    replicas.sync_caches()
    await prometheus.wait_for("count by (job_namespace) (disttrain_training_state)", {"team": 2})
    await prometheus.wait_for("max by (finished) (disttrain_job_metrics_omitted_jobs)", {"false": 0, "true": 1})

    for namespace, name in (("team", "mnist"), ("team", "new"), ("other", "mnist")):
        simulator.kube.remove(JOBS, namespace, name)
    replicas.sync_caches()
    await prometheus.wait_for('count({job_name!=""})', {})


async def list_variable_values(prometheus: Prometheus) -> dict[str, list[str]]:
    """Answer the dashboard's `label_values` queries with the request that Grafana sends."""
    values = {}
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            ((selector, label),) = re.findall(r"label_values\((.+), (\w+)\)", variable["query"])
            match = {"match[]": selector.replace("$job_namespace", ".+")}
            values[variable["name"]] = await prometheus.get(f"label/{label}/values", match)
    return values


async def test_each_alert_responds_to_its_fault(  # noqa: PLR0915 - one block per alert
    replicas: Replicas, prometheus: Prometheus, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulator, leader, active = replicas.simulator, replicas.first, set()

    async def list_active() -> set[str]:
        return set(await prometheus.list_alerts())

    async def expect_alert(name: str) -> str:
        """Wait until this alert has become active and no other one, and return its description."""
        active.add(name)
        await wait_until_equal(list_active, active)
        return (await prometheus.list_alerts())[name]

    async def wait_for_scrapes() -> None:
        started = time.time()  # noqa: TID251 - compared with Prometheus's clock
        await prometheus.wait_for(f"min(timestamp(up)) > bool {started + 0.5}", {"": 1})

    # Rejections by a quota are not errors of the operator.
    quota, unreachable = ("create", "pods", "403"), ("update", "leases", "0")
    for labels in (quota, unreachable):
        leader.metrics.count("api_requests", *labels)
    await wait_for_scrapes()
    leader.metrics.count("api_requests", *quota, by=100)
    await wait_for_scrapes()
    assert not any([await prometheus.query(rule["expr"]) for rule in RULES.values()])
    leader.metrics.count("api_requests", *unreachable, by=100)
    assert await expect_alert("DisttrainApiErrors") == "update leases returns 0."

    simulator.faults = {step: delete_pod_fault(1) for step in range(5, 93, 8)}
    await simulator.until(lambda s: s.status.recoveries == 11, rounds=1000)

    async def counts_all_pods() -> bool:
        return float((await expect_alert("DisttrainManyLostPods")).split()[0]) >= 11

    await wait_until_equal(counts_all_pods, True)  # `increase` extrapolates, so the tenth pod may start the alert.

    inexact = {"type": "RecoveryExact", "status": "False", "reason": "StepsDiffer", "lastTransitionTime": rfc3339(NOW)}
    conditions = [inexact, inexact | {"type": "Succeeded", "status": "True"}]
    simulator.kube.put(JOBS, make_raw_job("done", uid="done", status={"state": "Succeeded", "conditions": conditions}))
    replicas.sync_caches()
    assert await expect_alert("DisttrainResultProblem") == "Job team/done has the problem InexactRecovery."
    simulator.kube.remove(JOBS, "team", "done")
    active.remove("DisttrainResultProblem")

    # Each of these jobs causes only its own alert.
    unprotected = inexact | {"type": "Recoverable", "reason": "NotProtected"}
    hold = {"since": rfc3339(NOW), "reason": "UnusableImage"}
    failed = inexact | {"type": "Failed", "status": "True", "reason": "UnusableImage"}
    stages = [
        ("DisttrainJobWaitingForFix", "waits for a fix after UploadBlocked", "UploadBlocked", [], None),
        ("DisttrainJobNotRecoverable", "is not recoverable: NotProtected", "Running", [unprotected], None),
        ("DisttrainJobWaitingForFix", "waits for a fix after UnusableImage", "WaitingForFix", [], hold),
        ("DisttrainJobFailed", "has failed with UnusableImage", "Failed", [unprotected, failed], hold),
    ]
    for name, description, state, conditions, held in stages:
        status = {"state": state, "conditions": conditions, "hold": held}
        simulator.kube.put(JOBS, make_raw_job("late", uid="late", status=status))
        replicas.sync_caches()
        assert await expect_alert(name) == f"Job team/late {description}."
        simulator.kube.remove(JOBS, "team", "late")
        active.remove(name)

    for number in range(30):
        simulator.kube.put(JOBS, make_raw_job(f"job-{number}", uid=f"uid-{number}"))
    replicas.sync_caches()
    assert (await expect_alert("DisttrainJobMetricsOmitted")).startswith(f"{31 - MAX_JOBS} jobs")
    assert await prometheus.query(list_dashboard_queries()["Jobs without metrics", "A"]) == {"": 31 - MAX_JOBS}

    async def fail_to_reach(*_: object) -> None:
        raise NoResponse("no connection")

    with monkeypatch.context() as patch:
        patch.setattr(replicas.simulator.kube, "get", fail_to_reach)
        for number in range(30):
            leader.queue.add(("team", f"job-{number}"))
        processing = asyncio.create_task(leader.queue.run())
        await expect_alert("DisttrainReconcileErrors")
        processing.cancel()

    with monkeypatch.context() as patch:
        leader.queue.add(("team", "mnist"))
        patch.setattr(leader.queue, "_clock", lambda: time.monotonic() + 200)
        await expect_alert("DisttrainQueueStuck")
        assert (await prometheus.query(list_dashboard_queries()["Longest wait for the operator", "A"]))[""] >= 200
        await replicas.set_leader(None)
        active -= {"DisttrainQueueStuck", "DisttrainJobMetricsOmitted"}  # Only a leader reports these.
        await expect_alert("DisttrainNoLeader")

    # This rule needs three samples that are 30 s apart, so it is evaluated ahead of time.
    missed, later = RULES["DisttrainWatchMissedEvents"]["expr"], str(time.time() + 240)  # noqa: TID251
    assert await prometheus.query(missed, time=later) == {}
    simulator.kube.put(JOBS, make_raw_job("unseen", uid="unseen"))
    await leader.resync.compare()
    await wait_for_scrapes()
    assert await prometheus.query(missed) == {}
    assert (await prometheus.query(missed, time=later))[""] >= 3
    resolved = {"DisttrainQueueStuck", "DisttrainJobMetricsOmitted", "DisttrainResultProblem"}
    resolved |= {name for name, *_ in stages}
    assert active | resolved | {"DisttrainWatchMissedEvents"} == set(RULES)
