"""Measure the operator at scale, on a private control plane with KWOK's fake nodes and the chart's defaults.

Batches of pods are created in turn by the operator, by JobSet and by a raw client. On a second control plane, the same
jobs run with simulated agents, and one large job recovers from failures. No container runs and nothing trains.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import aiohttp

from benchmarks.scale import creation
from benchmarks.scale.agents import Connector
from benchmarks.scale.client import Client, wait_until
from benchmarks.scale.cluster import Cluster, run_cluster
from benchmarks.scale.creation import JOBS, JOBSETS, PODS, Batch
from benchmarks.targets import TARGETS, record_target
from dev.cluster import toolchain
from dev.cluster.local import locked
from dev.cluster.paths import current_paths
from dev.cluster.progress import print_line, step
from dev.cluster.versions import JOBSET, KWOK
from support.harness.apiserver import find_missing_binaries

WORKERS = 4
PODS_PER_NODE = 400
FULL_SIZE = {"jobs": 1000, "rounds": 5, "large_workers": 1024, "recoveries": 7, "idle_seconds": 60}
ARMS = ("ours", "raw", "jobset", "raw-same-pods")
"""`raw` creates the smallest possible pods, as JobSet does. `raw-same-pods` creates copies of a worker pod."""
Phase = Callable[[Cluster, Client, argparse.Namespace], Awaitable[dict[str, Any]]]


def main() -> None:
    """Run the benchmark. Only a run of the full size is recorded."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in FULL_SIZE.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=default, help=f"default: {default}")
    size = parser.parse_args()
    if (problem := find_missing_binaries()) is not None:
        raise SystemExit(problem)
    with locked(current_paths()):
        toolchain.ensure(current_paths(), (KWOK, JOBSET))
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    folder = Path(tempfile.mkdtemp(prefix="disttrain-scale-"))
    print_line(f"the logs are in {folder}, which is kept if the benchmark fails")
    # Heartbeats would slow down the other arms, and the operator replaces pods whose agents come minutes late.
    result = run_phase(folder / "creation", compare_creation, size) | run_phase(folder / "running", measure_jobs, size)
    shutil.rmtree(folder)
    targets = summarize(result)
    for name, target in targets.items():
        print_line(f"{name}: {target['value']:.2f} (target {target['target']}); {target['ours']}; {target['baseline']}")
    if vars(size) == FULL_SIZE:
        (TARGETS.parent / "scale.json").write_text(json.dumps(result, indent=1) + "\n")
        commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip()
        for name, target in targets.items():
            record_target(name, **target, commit=commit, command="make bench NAME=scale")


def run_phase(folder: Path, phase: Phase, size: argparse.Namespace) -> dict[str, Any]:
    """Run one phase of the benchmark on a new control plane, and return its measurements."""

    async def measure(cluster: Cluster) -> dict[str, Any]:
        async with aiohttp.ClientSession() as session:
            client = Client(cluster, session)
            await wait_until_ready(client)
            return await phase(cluster, client, size)

    folder.mkdir()
    with run_cluster(folder) as cluster:
        with step("starting the control plane, the operator and JobSet"):
            cluster.start_nodes((len(ARMS) * size.jobs * WORKERS + size.large_workers) // PODS_PER_NODE + 1)
            cluster.start_operator()
            cluster.start_jobset()
        return asyncio.run(measure(cluster))


async def compare_creation(cluster: Cluster, client: Client, size: argparse.Namespace) -> dict[str, Any]:
    """Return how fast each arm creates pods."""
    batches = await measure_creation(cluster, client, size)
    return {
        "size": vars(size),
        "machine": {"cores": os.cpu_count(), "kubernetes": cluster.read_version(), "jobset": JOBSET.version},
        "batches": {arm: [asdict(batch) for batch in batches[arm]] for arm in ARMS},
    }


async def measure_jobs(cluster: Cluster, client: Client, size: argparse.Namespace) -> dict[str, Any]:
    """Start all jobs with their agents, and return the operator's memory, its writes and its recovery times."""
    connector = Connector(cluster, client)
    empty = read_memory(cluster)
    jobs = size.jobs // size.rounds
    for number in range(size.rounds):
        with step(f"starting {jobs} jobs and connecting their agents"):
            namespace = f"ours-{number}"
            collection, objects = await build_batch(client, "ours", jobs)
            await creation.measure_batch(cluster, client, namespace, collection, objects, jobs * WORKERS)
            await connector.start_jobs(namespace)
    return {
        "memory_mib_empty": empty,
        **await measure_idle(cluster, client, size),
        "recovery_seconds": await measure_recoveries(client, connector, size),
    }


async def wait_until_ready(client: Client) -> None:
    """Wait until the operator leads and JobSet's webhooks answer."""

    async def is_leader() -> bool:
        return (await client.read_metrics()).get("leader") == 1

    probe = creation.build_jobset("probe", 1)
    await wait_until(is_leader, "the operator")
    await wait_until(lambda: client.send("POST", f"{JOBSETS.format('default')}?dryRun=All", probe), "JobSet")
    await client.wait_until_quiet()


async def measure_creation(cluster: Cluster, client: Client, size: argparse.Namespace) -> dict[str, list[Batch]]:
    """Create one batch for each arm in each round. The order rotates, because the cluster slows down as it fills."""
    jobs = size.jobs // size.rounds
    batches: dict[str, list[Batch]] = {arm: [] for arm in ARMS}
    for number in range(size.rounds):
        for arm in (ARMS[(number + position) % len(ARMS)] for position in range(len(ARMS))):
            with step(f"round {number + 1} of {size.rounds}: {arm}") as current:
                namespace = f"{arm}-{number}"
                collection, objects = await build_batch(client, arm, jobs)
                batch = await creation.measure_batch(cluster, client, namespace, collection, objects, jobs * WORKERS)
                batches[arm].append(batch)
                current.note = f"{batch.pods_per_second:.0f} pods/s"
                if arm == "ours":
                    await wait_for_missing_agent_warnings(client, namespace)
    return batches


async def build_batch(client: Client, arm: str, jobs: int) -> tuple[str, list[dict[str, Any]]]:
    """Return the collection and the objects that an arm creates."""
    if arm == "ours":
        return JOBS, [creation.build_job(f"job-{number}", WORKERS) for number in range(jobs)]
    if arm == "jobset":
        return JOBSETS, [creation.build_jobset(f"job-{number}", WORKERS) for number in range(jobs)]
    spec = creation.MINIMAL_POD_SPEC if arm == "raw" else await creation.read_worker_spec(client, "ours-0", "job-0-0")
    return PODS, [creation.build_pod(f"pod-{number}", spec) for number in range(jobs * WORKERS)]


async def wait_for_missing_agent_warnings(client: Client, namespace: str) -> None:
    """Wait until the jobs have reported that no agent connects, so that these writes do not slow down another arm."""

    async def has_warned() -> bool:
        jobs = (await client.send("GET", JOBS.format(namespace)))["items"]
        return all(job["status"]["state"] != "Starting" for job in jobs)

    await wait_until(has_warned, f"the warnings in {namespace}", interval=2)
    await client.wait_until_quiet()


async def measure_idle(cluster: Cluster, client: Client, size: argparse.Namespace) -> dict[str, Any]:
    """Observe the operator while all jobs run and their agents send only heartbeats."""
    await client.wait_until_quiet()
    before = await client.count_operator_writes()
    cpu = cluster.read_cpu_seconds()["operator"]
    samples = []
    with step(f"idle for {size.idle_seconds} s"):
        for _ in range(size.idle_seconds):
            await asyncio.sleep(1)
            samples.append(read_memory(cluster))
    connected = (await client.read_metrics())["agents_connected"]
    if connected != size.jobs // size.rounds * size.rounds * WORKERS:
        raise RuntimeError(f"only {connected:.0f} agents are connected")
    return {
        "memory_mib": max(samples),
        "writes_per_job": {name: round(count / size.jobs, 2) for name, count in before.items()},
        "idle_writes": sum((await client.count_operator_writes()).values()) - sum(before.values()),
        "idle_cores": round((cluster.read_cpu_seconds()["operator"] - cpu) / size.idle_seconds, 2),
    }


async def measure_recoveries(client: Client, connector: Connector, size: argparse.Namespace) -> list[float]:
    """Start one large job beside the others, and return the seconds that each of its recoveries takes."""
    job = creation.build_job("large", size.large_workers, recovery={"budget": {"failures": size.recoveries}})

    async def has_all_pods() -> bool:
        return bool(await client.count(PODS.format("large")) == size.large_workers)

    with step(f"one job of {size.large_workers} workers") as current:
        await client.create_namespace("large")
        await client.send("POST", JOBS.format("large"), job)
        await wait_until(has_all_pods, "the pods of the large job")
        (group,) = await connector.start_jobs("large")
        await client.wait_until_quiet()
        seconds = []
        for number in range(size.recoveries):
            seconds.append(round(await group.measure_recovery((number + 1) % size.large_workers), 3))
            current.note = f"recoveries in {seconds} s"
            await group.run()
            await asyncio.sleep(1)
    return seconds


def read_memory(cluster: Cluster) -> float:
    """Return the operator's resident memory in MiB."""
    return round(float(cluster.processes["operator"].memory_info().rss) / 2**20, 1)


def summarize(result: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the arguments of `record_target` for each target. A ratio is the median over the rounds."""
    size = result["size"]
    recoveries = result["recovery_seconds"]
    rates = {arm: [batch["pods_per_second"] for batch in result["batches"][arm]] for arm in ARMS}

    def compare(arm: str, target: str, baseline: str) -> dict[str, Any]:
        return {
            "value": statistics.median(ours / other for ours, other in zip(rates["ours"], rates[arm], strict=True)),
            "target": target,
            "ours": f"{statistics.median(rates['ours']):.0f} pods/s",
            "baseline": f"{statistics.median(rates[arm]):.0f} pods/s ({baseline})",
            "n": size["rounds"],
        }

    same_pods = compare("raw-same-pods", "", "")["value"]
    return {
        "pods_vs_raw": compare("raw", ">= 0.45", "a raw client with minimal pods")
        | {"note": f"{same_pods:.2f} against a raw client that creates the same pods"},
        "pods_vs_jobset": compare("jobset", ">= 2", f"JobSet {JOBSET.version}"),
        "large_job_recovery": {
            "value": statistics.median(recoveries),
            "target": "<= 1",
            "ours": f"{min(recoveries):.2f} to {max(recoveries):.2f} s for {size['large_workers']} workers",
            "baseline": "none",
            "n": len(recoveries),
        },
        "operator_memory_mib": {
            "value": result["memory_mib"],
            "target": "<= 1536",
            "ours": f"{result['memory_mib']:,.0f} MiB for {size['jobs']} jobs and {size['jobs'] * WORKERS} agents",
            "baseline": f"{result['memory_mib_empty']:.0f} MiB without jobs",
            "n": 1,
        },
    }


if __name__ == "__main__":
    main()
