"""Partition a node from the cluster and check that its processes cannot commit after it returns.

    make bench NAME=partition OPTIONS='--rounds 5'

The local cluster has two nodes, each in its own network namespace, and an elastic job has pods on both. Each round
disconnects the node without the operator from the API server and its peers, waits for the first new step, reconnects
the node and waits until all workers train again. The former fence holder then tries to commit.

The exit code is 0 if, in the status and on the volume, no step was committed by two incarnations and no incarnation
committed after a newer one. The results go to partition.json, .md and .png.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from typing import Any

from benchmarks import report
from dev.access import environment, run
from dev.cluster import network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.progress import print_line, step
from disttrain.sdk import Client
from disttrain.sdk.job import Job
from disttrain_contract import labels
from support.harness.commits import (
    LIST_COMMITS_SCRIPT,
    READ_FENCE_SCRIPT,
    STALE_COMMIT_SCRIPT,
    find_late_commits,
    parse_commits,
)

NAMESPACE = "bench-partition"
NAME = "split"
OPERATOR_NAMESPACE = "disttrain-system"
TIMEOUT_SECONDS = 240.0
EVERY_STEPS = 20
SETTLE_SECONDS = 15.0
"""Seconds of training with all workers between two partitions."""


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.partition", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    env = environment()
    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    run(["kubectl", "delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=180s"], env, quiet=True)
    run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)
    node = _move_operators_to_first_node(env)
    client = Client(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)
    client.submit(build_job())
    rounds: list[dict[str, Any]] = []
    commits: dict[int, set[tuple[int, str]]] = {}
    try:
        _wait_until(client, lambda j: _is_training(j, 4) and _step(j) > EVERY_STEPS, "four workers train")
        for number in range(args.rounds):
            with step(f"round {number + 1}: partition {node}") as current:
                rounds.append(run_round(client, node, commits, env))
                current.note = (
                    f"new step after {rounds[-1]['new_step_seconds']:.1f} s, "
                    f"all workers {rounds[-1]['whole_seconds']:.1f} s after healing"
                )
    finally:
        network.heal(NodeNet(node_number(node)))
    results = parse_commits(_run_in_worker(env, LIST_COMMITS_SCRIPT))
    for commit in results:
        commits.setdefault(commit.step, set()).add((commit.incarnation, commit.digest))
    too_late = [*find_late_commits(results), *(r["zombie"] for r in rounds if "COMMITTED" in r["zombie"])]
    duplicates = {step: sorted(results) for step, results in commits.items() if len(results) > 1}
    result = {
        "rounds": rounds, "commits": len(commits), "on_volume": len(results), "doubled": duplicates, "late": too_late,
    }  # fmt: skip
    report.write("partition", result, build_report(result))
    new = [r["new_step_seconds"] for r in rounds]
    print_line(
        f"partition → first new step: median {statistics.median(new):.1f} s, longest {max(new):.1f} s (n = {len(new)})"
    )
    print_line(
        f"{len(commits)} commits seen, {len(results)} on the volume; {len(duplicates)} twice, {len(too_late)} too late"
    )
    client.delete_job(NAME, wait=True, timeout=60.0)
    return 1 if duplicates or too_late else 0


def build_report(results: dict[str, Any]) -> report.Report:
    """Tabulate the recovery times and the commit counts."""
    groups = {
        "partition → first new step": [r["new_step_seconds"] for r in results["rounds"]],
        "heal → all workers": [r["whole_seconds"] for r in results["rounds"]],
    }
    rows = [(name, len(v), f"{statistics.median(v):.1f} s", f"{max(v):.1f} s") for name, v in groups.items()]
    rows += [("steps committed", results["commits"], "", ""), ("committed twice", len(results["doubled"]), "", "")]
    return report.Report(columns=("", "n", "median", "longest"), rows=rows, groups=groups, label="seconds")


def build_job() -> dict[str, Any]:
    """Return an elastic job with two pods on each node that can continue with two."""
    affinity_term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {labels.JOB: NAME}}}
    return {
        "apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob",
        "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {
            "image": "local.invalid/disttrain/trainer:dev", "entrypoint": "digits.task:build",
            "args": ["--epochs", "100000"],
            "workers": 4, "elastic": {"minWorkers": 2, "maxWorkers": 4},
            "template": {"spec": {"affinity": {"podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": affinity_term}],
            }}}},
            "checkpoint": {"volume": {"size": "1Gi"}, "everySteps": EVERY_STEPS, "keep": 1000},
            "recovery": {"budget": {"failures": 100}},
        },
    }  # fmt: skip


def run_round(
    client: Client, node: str, commits: dict[int, set[tuple[int, str]]], env: dict[str, str]
) -> dict[str, Any]:
    """Partition and heal the node once, and return the timings. Commits that appear are added to `commits`."""
    before = client.get_job(NAME)
    fence = _run_in_worker(env, READ_FENCE_SCRIPT)
    step_before = _step(before)
    node_network = NodeNet(node_number(node))
    start = time.monotonic()
    network.partition(node_network)
    partitioned = time.monotonic()
    old = _incarnation(before)
    _wait_until(
        client,
        lambda j: _incarnation(j) > old and _step(j) > step_before and j.state == "Running",
        "a new step",
        commits,
    )
    first = time.monotonic()
    network.heal(node_network)
    healed = time.monotonic()
    _wait_until(client, lambda j: _is_training(j, 4), "all four train again", commits)
    rejoined = time.monotonic()
    _watch(client, SETTLE_SECONDS, commits)
    return {
        "zombie": _run_in_worker(env, STALE_COMMIT_SCRIPT, fence), "step": step_before, "cut_took": partitioned - start,
        "new_step_seconds": first - start, "whole_seconds": rejoined - healed,
        "recovery": (client.get_job(NAME).raw.get("status") or {}).get("recovery"),
    }  # fmt: skip


def _run_in_worker(env: dict[str, str], script: str, *args: str) -> str:
    """Run a script in the first worker pod and return its output."""
    worker = ["kubectl", "--namespace", NAMESPACE, "exec", f"{NAME}-0", "--"]
    command = [*worker, "python", "-c", script, f"/checkpoints/{NAME}", *args]
    process = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=60)
    if process.returncode:
        raise SystemExit(f"cannot inspect the volume from worker 0: {process.stderr.strip()}")
    return process.stdout.strip()


def _move_operators_to_first_node(env: dict[str, str]) -> str:
    """Move the operator pods to the first node and return the other. Partitioning the operator is out of scope."""
    names = _nodes(env)
    if len(names) != 2:
        raise SystemExit(f"The cluster needs 2 nodes but has {len(names)}. Run `make cluster-down`, and then repeat.")
    run(["kubectl", "cordon", names[1]], env, quiet=True)
    run(["kubectl", "--namespace", OPERATOR_NAMESPACE, "rollout", "restart", "deployment/disttrain"], env, quiet=True)
    run(
        ["kubectl", "--namespace", OPERATOR_NAMESPACE, "rollout", "status", "deployment/disttrain", "--timeout=120s"],
        env,
        quiet=True,
    )
    run(["kubectl", "uncordon", names[1]], env, quiet=True)
    return names[1]


def _nodes(env: dict[str, str]) -> list[str]:
    process = subprocess.run(
        ["kubectl", "get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"],
        env=env,
        check=True,
        capture_output=True,
        text=True,
    )
    return sorted(process.stdout.split())


def _wait_until(
    client: Client,
    condition: Callable[[Job], bool],
    description: str,
    commits: dict[int, set[tuple[int, str]]] | None = None,
) -> None:
    end = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < end:
        job = client.get_job(NAME)
        _record_commit(job, commits)
        if condition(job):
            return
        time.sleep(0.1)
    raise SystemExit(f"timed out after {TIMEOUT_SECONDS:g} s waiting for: {description}")


def _watch(client: Client, seconds: float, commits: dict[int, set[tuple[int, str]]]) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        _record_commit(client.get_job(NAME), commits)
        time.sleep(0.2)


def _record_commit(job: Job, commits: dict[int, set[tuple[int, str]]] | None) -> None:
    last = (job.raw.get("status") or {}).get("checkpoint", {}).get("lastCommitted")
    if commits is not None and last:
        commits.setdefault(last["step"], set()).add((last["incarnation"], last["digest"]))


def _step(job: Job) -> int:
    return job.status.progress.step if job.status.progress else 0


def _incarnation(job: Job) -> int:
    return int((job.raw.get("status") or {}).get("incarnation", 0))


def _is_training(job: Job, workers: int) -> bool:
    results = (job.raw.get("status") or {}).get("workers", {})
    return job.state == "Running" and int(results.get("active", 0)) == workers


if __name__ == "__main__":
    raise SystemExit(main())
