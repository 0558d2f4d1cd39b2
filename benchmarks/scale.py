"""Measure the operator with 1,000 jobs of 4 pods: `make bench-scale`.

The pods run on KWOK's fake nodes against the local cluster's API server. Rounds alternate between the operator and a
raw client that only creates pods, which shows the API server's limit. The operator is then observed while idle. KWOK
pods have no agents, so this measures watching, planning, pod creation and memory use, but no training. The results go
to scale.json and scale.png.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psutil

from dev.access import REPOSITORY, environment, run
from dev.cluster.progress import print_line, step

NAMESPACE = "bench-scale"
OUT = REPOSITORY / "benchmarks" / "results"
HEALTH_PORT, STREAM_PORT = 18080, 18443
TOLERATION = [{"key": "kwok.x-k8s.io/node", "operator": "Exists"}]
WRITES = ("POST", "PUT", "PATCH", "DELETE")


def main() -> None:
    """Run the benchmark and write the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=5, help="number of batches in which the jobs are created")
    parser.add_argument("--idle-seconds", type=int, default=60)
    config = parser.parse_args()
    env = environment()
    with cluster(env, nodes=2 * config.jobs * config.workers // 500 + 2):
        write_results(measure(env, config))


@contextmanager
def cluster(env: dict[str, str], nodes: int) -> Iterator[None]:
    """Create the fake nodes and a namespace, and scale down the installed operator so that it does not interfere."""
    run([sys.executable, "-m", "dev.cluster", "kwok-up", "--nodes", str(nodes)], env)
    run(["kubectl", "apply", "-f", "crds/"], env, quiet=True)
    kubectl(env, "create", "namespace", NAMESPACE)
    scaled = kubectl(env, "-n", "disttrain-system", "scale", "deployment/disttrain", "--replicas=0")
    try:
        yield
    finally:
        with step("clean-up"):
            kubectl(env, "delete", "namespace", NAMESPACE, "--timeout=300s")
            run([sys.executable, "-m", "dev.cluster", "kwok-down"], env, quiet=True)
            if scaled:
                kubectl(env, "-n", "disttrain-system", "scale", "deployment/disttrain", "--replicas=2")


def kubectl(env: dict[str, str], *args: str) -> bool:
    """Run kubectl and return whether it succeeded."""
    return subprocess.run(["kubectl", *args], env=env, capture_output=True, check=False).returncode == 0


@contextmanager
def operator(env: dict[str, str]) -> Iterator[psutil.Process]:
    """Run the operator as a local process and wait until it is the leader."""
    settings = {
        "DISTTRAIN_OPERATOR_NAMESPACE": NAMESPACE, "DISTTRAIN_OPERATOR_POD": "bench", "DISTTRAIN_LEASE_NAME": "bench",
        "DISTTRAIN_STREAM_URL": f"ws://127.0.0.1:{STREAM_PORT}", "DISTTRAIN_STREAM_PORT": str(STREAM_PORT),
        "DISTTRAIN_HEALTH_PORT": str(HEALTH_PORT), "DISTTRAIN_LOG_LEVEL": "warning",
    }  # fmt: skip
    OUT.mkdir(parents=True, exist_ok=True)
    with (OUT / "scale-operator.log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "disttrain_operator"], env={**env, **settings}, stderr=log, stdout=log
        )
        try:
            wait_until(lambda: read_metric("disttrain_leader") == 1, 60)
            yield psutil.Process(process.pid)
        finally:
            process.terminate()
            process.wait(timeout=30)


def measure(env: dict[str, str], config: argparse.Namespace) -> dict[str, Any]:
    """Alternate raw and operator batches, then measure the idle operator."""
    per_round = config.jobs // config.rounds
    raw_rates, operator_rates, memory = [], [], []
    with operator(env) as process, RawClient(env) as api:
        empty = process.memory_info().rss / 2**20
        cpu = sum(process.cpu_times()[:2])
        for number in range(config.rounds):
            with step(f"round {number + 1} of {config.rounds}") as current:
                raw_rates.append(raw_round(api, number, per_round * config.workers))
                operator_rates.append(operator_round(api, number, per_round, config.workers))
                memory.append(process.memory_info().rss / 2**20)
                current.note = (
                    f"raw {raw_rates[-1]:.0f} pods/s, operator {operator_rates[-1]:.0f} pods/s, {memory[-1]:.0f} MiB"
                )
        busy = sum(process.cpu_times()[:2]) - cpu
        time.sleep(15)  # Wait for the last status writes.
        before, cpu = count_writes(), sum(process.cpu_times()[:2])
        with step(f"idle for {config.idle_seconds} s"):
            time.sleep(config.idle_seconds)
        after = count_writes()
        return {
            "jobs": per_round * config.rounds, "workers": config.workers, "raw_pods_per_second": raw_rates,
            "operator_pods_per_second": operator_rates, "memory_mib_empty": empty, "memory_mib": memory,
            "memory_mib_at_rest": process.memory_info().rss / 2**20,
            "cpu_seconds_per_1000_jobs": busy / per_round / config.rounds * 1000,
            "idle_writes": {k: after[k] - before.get(k, 0) for k in after if after[k] != before.get(k, 0)},
            "idle_seconds": config.idle_seconds, "idle_cpu_seconds": sum(process.cpu_times()[:2]) - cpu,
            "writes_per_job": sum(v for k, v in before.items() if "lease" not in k) / per_round / config.rounds,
            "writes": before, "machine": {"cores": os.cpu_count(), "load": os.getloadavg()},
        }  # fmt: skip


METADATA_ONLY = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


class RawClient:
    """A minimal API client that sends plain HTTP through `kubectl proxy` from a thread pool."""

    def __init__(self, env: dict[str, str]) -> None:
        self._process = subprocess.Popen(["kubectl", "proxy", "--port=0"], env=env, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        result = re.search(r":(\d+)", self._process.stdout.readline())
        assert result is not None
        self._root = f"http://127.0.0.1:{result[1]}"
        self._pool = ThreadPoolExecutor(16)

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown()
        self._process.terminate()
        self._process.wait(timeout=10)

    def create_all(self, path: str, bodies: list[dict[str, Any]]) -> None:
        """Create the objects, 16 at a time."""
        list(self._pool.map(lambda b: self._send("POST", path, b), bodies))

    def count(self, path: str, selector: str) -> int:
        """Count the matching objects, fetching only metadata from the API server's cache."""
        return len(self._send("GET", f"{path}?labelSelector={selector}&resourceVersion=0", None)["items"])

    def _send(self, method: str, path: str, body: dict[str, Any] | None) -> dict[str, Any]:
        data = json.dumps(body).encode() if body is not None else None
        headers = {"Content-Type": "application/json", "Accept": METADATA_ONLY if body is None else "application/json"}
        request = urllib.request.Request(self._root + path, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=60) as reply:
            response: dict[str, Any] = json.load(reply)
            return response


PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
JOBS = f"/apis/disttrain.dev/v1alpha1/namespaces/{NAMESPACE}/disttrainjobs"


def raw_round(api: RawClient, number: int, pods: int) -> float:
    """Create pods directly and return the rate in pods per second."""
    spec = {"containers": [{"name": "c", "image": "none"}], "nodeSelector": {"type": "kwok"}, "tolerations": TOLERATION}
    bodies = [
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"raw-{number}-{i}", "labels": {"raw": str(number)}},
            "spec": spec,
        }
        for i in range(pods)
    ]
    started = time.monotonic()
    api.create_all(PODS, bodies)
    return pods / (time.monotonic() - started)


def operator_round(api: RawClient, number: int, jobs: int, workers: int) -> float:
    """Create jobs and return the pods per second, from the first job's creation to the last pod's."""
    bodies = [build_job(f"j{number}-{i}".replace("_", "-"), workers) for i in range(jobs)]
    started, wanted = time.monotonic(), (number + 1) * jobs * workers
    api.create_all(JOBS, bodies)
    wait_until(lambda: api.count(PODS, "disttrain.dev/job") >= wanted, 600)
    return jobs * workers / (time.monotonic() - started)


def build_job(name: str, workers: int) -> dict[str, Any]:
    """Return a job that runs on the fake nodes."""
    spec = {
        "image": "none", "command": ["python", "train.py"], "workers": workers,
        "nodeSelector": {"type": "kwok"}, "tolerations": TOLERATION,
    }  # fmt: skip
    return {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": name}, "spec": spec}


def fetch_metrics() -> str:
    """Return the operator's metrics page, or an empty string while it starts."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{HEALTH_PORT}/metrics", timeout=10) as reply:
            text: str = reply.read().decode()
            return text
    except OSError:
        return ""


def read_metric(name: str) -> float:
    """Return the value of an unlabeled metric, or -1 if it is missing."""
    result = re.search(rf"^{name} (\S+)$", fetch_metrics(), re.MULTILINE)
    return float(result[1]) if result else -1.0


def count_writes() -> dict[str, float]:
    """Return the operator's count of write requests by verb, resource and status code."""
    result: dict[str, float] = {}
    for labels, value in re.findall(r"^disttrain_api_requests_total\{(.*)\} (\S+)$", fetch_metrics(), re.MULTILINE):
        named = dict(re.findall(r'(\w+)="([^"]*)"', labels))
        if named["verb"].upper() in (*WRITES, "CREATE", "UPDATE"):
            key = f"{named['verb']} {named['resource']} {named['code']}"
            result[key] = result.get(key, 0) + float(value)
    return result


def wait_until(condition: Any, timeout: float) -> None:
    """Poll until `condition` is true, and exit after `timeout` seconds."""
    end = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > end:
            raise SystemExit(f"timed out after {timeout:.0f} s; see {OUT / 'scale-operator.log'}")
        time.sleep(0.2)


def write_results(result: dict[str, Any]) -> None:
    """Write the JSON and the plot, and print a summary."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    (OUT / "scale.json").write_text(json.dumps(result, indent=1) + "\n")
    rounds = range(1, len(result["memory_mib"]) + 1)
    per = result["jobs"] / len(result["memory_mib"])
    figure, (left, right) = pyplot.subplots(1, 2, figsize=(10, 3.6))
    left.plot([r * per for r in rounds], result["raw_pods_per_second"], "o-", label="raw client (the machine's limit)")
    left.plot([r * per for r in rounds], result["operator_pods_per_second"], "o-", label="operator")
    left.set(xlabel="jobs so far", ylabel="pods per second", ylim=(0, None))
    left.legend()
    right.plot([0, *(r * per for r in rounds)], [result["memory_mib_empty"], *result["memory_mib"]], "o-")
    right.set(xlabel="jobs", ylabel="operator memory, MiB", ylim=(0, None))
    figure.tight_layout()
    figure.savefig(OUT / "scale.png", dpi=110)
    raw, operator_rate = (
        statistics.median(result["raw_pods_per_second"]),
        statistics.median(result["operator_pods_per_second"]),
    )
    share = operator_rate / raw * result["writes_per_job"] / result["workers"]
    print_line(f"raw client {raw:.0f} pods/s, operator {operator_rate:.0f} pods/s including each job's other objects")
    print_line(f"the operator reaches {share:.2f} of the raw client's writes per second (medians)")
    print_line(
        f"memory {result['memory_mib_at_rest']:.0f} MiB with {result['jobs']} jobs of {result['workers']} pods "
        f"({result['memory_mib_empty']:.0f} MiB without jobs)"
    )
    print_line(
        f"{result['writes_per_job']:.1f} writes per job; "
        f"writes in {result['idle_seconds']} idle seconds: {result['idle_writes'] or 'none'}"
    )


if __name__ == "__main__":
    main()
