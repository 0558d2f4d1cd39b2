"""Tests what one job or namespace can cost the operator, and the order of writes when many jobs start at once."""

from __future__ import annotations

import gc
import json
import tracemalloc
from collections import Counter
from datetime import timedelta
from typing import Any

import pytest

from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import JOBS, PODS, SERVICES, Raw
from disttrain_operator.resources.apply import MAX_REFUSED_PODS
from disttrain_operator.timing import start_burst
from disttrain_operator.workqueue import MAX_BACKOFF
from support.fakes.kube import Write
from support.harness import cluster_simulator
from support.harness.cluster_simulator import KEY, ClusterSimulator, delete_pod_fault
from support.raw_objects import make_raw_job

BUDGET = 2**20
LARGE_FIELDS: dict[str, Raw] = {
    "long values": {"spec": {"args": ["x" * 4000] * 40}},
    "many values": {"spec": {"template": {"metadata": {"annotations": {f"a{n}": "y" for n in range(2000)}}}}},
    "labels": {"metadata": {"labels": {f"label-{n}": "z" for n in range(2000)}}},
    "members": {"status": {"members": list(range(1024))}},
}


@pytest.mark.parametrize("field", LARGE_FIELDS)
def test_large_jobs_share_a_memory_budget(field: str) -> None:
    job = make_raw_job(suspend=True)
    text = json.dumps(job | {part: job.get(part, {}) | values for part, values in LARGE_FIELDS[field].items()})
    Cache().update_job(json.loads(text))  # Fills the caches of the libraries.
    cache, jobs = Cache(max_job_bytes=BUDGET // 4), 20
    tracemalloc.start()
    try:
        for number in range(jobs):
            cache.update_job(json.loads(text.replace("mnist", f"job-{number}").replace("job-uid", f"uid-{number}")))
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(list(cache.jobs())) == jobs
    assert used < BUDGET // 4 + jobs * 8000


def test_running_job_stays_complete() -> None:
    running = {"type": "Running", "status": "True", "reason": "Running", "lastTransitionTime": "2030-01-01T00:00:00Z"}
    cache = Cache(max_job_bytes=BUDGET)
    cache.update_job(make_raw_job(status={"conditions": [running]}))
    for number in range(20):
        cache.update_job(make_raw_job(f"job-{number}", uid=f"uid-{number}", args=["x" * 4000] * 40))
    complete = {cached.job.name for cached in cache.jobs() if cached.is_complete}
    assert {"mnist", "job-19"} <= complete and "job-0" not in complete


async def test_job_that_is_always_dropped_behaves_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    undisturbed = ClusterSimulator(faults={6: delete_pod_fault(2)}, args=["--lr=1"])
    await undisturbed.until(lambda sim: sim.finished)
    monkeypatch.setattr(cluster_simulator, "Cache", lambda: Cache(max_job_bytes=0))
    sim = ClusterSimulator(faults={6: delete_pod_fault(2)}, args=["--lr=1"])
    for _ in range(300):
        sim.kube.deliver(sim.cache)
        sim.cache.update_job(make_raw_job("other", uid="other-uid"))
        assert (cached := sim.cache.job(KEY)) is not None and not cached.is_complete
        await sim.round()
        if sim.finished:
            break
    assert sim.status == undisturbed.status
    assert sim.kube.named(PODS)["mnist-2"]["spec"] == undisturbed.kube.named(PODS)["mnist-2"]["spec"]


def limit_pods(sim: ClusterSimulator, quota: int) -> None:
    def fault(number: int, write: Write, do: Any) -> Raw | None:
        if (write.verb, write.kind) == ("create", "pods") and len(sim.kube.named(PODS)) >= quota:
            raise Rejected("exceeded quota", code=403)
        result: Raw | None = do()
        return result

    sim.kube.fault = fault


def count_writes(sim: ClusterSimulator) -> Counter[str]:
    return Counter(write.kind for write in sim.kube.writes)


async def test_refused_job_retries_one_pod_at_a_time() -> None:
    sim = ClusterSimulator(workers=100)
    limit_pods(sim, 0)
    await sim.round()
    assert count_writes(sim)["pods"] == MAX_REFUSED_PODS
    for _ in range(60):
        await sim.round()
    assert MAX_REFUSED_PODS + 3 < count_writes(sim)["pods"] < MAX_REFUSED_PODS + 15
    assert sim.status.state == "PodRefused"
    limit_pods(sim, 100)
    sim.now += timedelta(seconds=MAX_BACKOFF)
    await sim.round()
    assert len(sim.kube.named(PODS)) == 100


async def start_jobs(sim: ClusterSimulator, count: int) -> list[tuple[str, str]]:
    """Submit more jobs, and reconcile each until it has tried to create its pods."""
    keys = [("team", f"job-{number}") for number in range(count)]
    for key in keys:
        sim.kube.put(JOBS, make_raw_job(key[1], uid=f"uid-{key[1]}", workers=1))
        sim.kube.deliver(sim.cache)
        for _ in range(2):
            await sim.reconciler.reconcile(key)
    return keys


async def test_many_refused_jobs_back_off_further(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_operator.reconciler.REFUSED_JOBS_PER_SECOND", 0.01)
    sim = ClusterSimulator()
    limit_pods(sim, 0)
    key = (await start_jobs(sim, 10))[0]
    for _ in range(20):
        sim.now += timedelta(hours=1)
        await sim.reconciler.reconcile(key)
    before = count_writes(sim)["pods"]
    sim.now += timedelta(seconds=2 * MAX_BACKOFF)
    await sim.reconciler.reconcile(key)
    assert count_writes(sim)["pods"] == before


async def test_burst_postpones_everything_but_pods() -> None:
    sim, early = ClusterSimulator(), start_burst.BURST_JOBS - 1
    keys = await start_jobs(sim, 20)
    assert count_writes(sim) == {"pods": 20, "disttrainjobs": 20 + early, "services": early, "events": early}
    assert await sim.reconciler.reconcile(keys[-1]) <= start_burst.RECHECK_INTERVAL.total_seconds()
    sim.now += 2 * start_burst.BURST_WINDOW
    for key in keys:
        await sim.reconciler.reconcile(key)
    assert count_writes(sim) == {"pods": 20, "disttrainjobs": 40, "services": 20, "events": 20}


async def test_burst_lasts_while_admitted_jobs_create_pods() -> None:
    sim, keys = ClusterSimulator(), [("team", f"job-{number}") for number in range(20)]
    for key in keys:
        sim.kube.put(JOBS, make_raw_job(key[1], uid=f"uid-{key[1]}", workers=1))
        sim.kube.deliver(sim.cache)
        await sim.reconciler.reconcile(key)
    for key in keys:
        sim.now += start_burst.BURST_WINDOW / 10
        await sim.reconciler.reconcile(key)
    assert count_writes(sim) == {"pods": 20, "disttrainjobs": 20}


async def test_connected_agent_ends_postponement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start_burst, "BURST_WINDOW", timedelta(hours=1))
    sim = ClusterSimulator()
    await start_jobs(sim, start_burst.BURST_JOBS)
    for name in [name for name in sim.kube.named(PODS) if name.startswith("job-")]:
        sim.kube.remove(PODS, "team", name)  # The simulator runs only the pods of one job.
    await sim.round()
    assert "mnist-0" in sim.kube.named(PODS) and "mnist" not in sim.kube.named(SERVICES)
    await sim.until(lambda sim: sim.training.step > 0, rounds=10)
    assert "mnist" in sim.kube.named(SERVICES)


async def test_burst_does_not_hide_refusal() -> None:
    sim = ClusterSimulator()
    limit_pods(sim, start_burst.BURST_JOBS)
    key = (await start_jobs(sim, 10))[-1]
    await sim.reconciler.reconcile(key)
    assert sim.kube.named(JOBS)[key[1]]["status"]["state"] == "PodRefused"
