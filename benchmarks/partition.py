"""A node is cut off, and its zombie comes back: `make bench-partition [ROUNDS=5]`. Two nodes of the local cluster, each in a
network namespace of its own; pulling a node's cable cuts it off from the API server, the operator and its peers alike.

An elastic job has pods on both nodes. Each round cuts the node that does not host the operator's leader, waits for the first
new step of the rest, heals the cable, and waits until all workers train together again. Then whoever led before the cut tries to
commit once more. In the end every commit is looked at, in the status and on the volume: no step may have been committed by two
incarnations, and none by an older one behind a newer one. Writes partition.json, .md and .png; exit code 0 when nothing was.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from typing import Any

from dev.access import environment, run
from dev.cluster import network
from dev.cluster.addresses import NodeNet, node_number
from dev.cluster.progress import print_line, step

from benchmarks import report
from benchmarks.commits import LATE, OWNER, READ, late, read
from disttrain.sdk import Client
from disttrain.sdk.job import Job
from disttrain_contract import labels

NAMESPACE, NAME = "bench-partition", "split"
OPERATORS = "disttrain-system"
PATIENCE = 240.0
EVERY_STEPS = 20
SETTLE = 15.0
"""Seconds of common training between two cuts."""


def main() -> int:
    """0 when no step was committed twice."""
    options = argparse.ArgumentParser(prog="python -m benchmarks.partition", description=__doc__)
    options.add_argument("--rounds", type=int, default=5)
    chosen = options.parse_args()
    env = environment()
    os.environ["KUBECONFIG"] = env["KUBECONFIG"]
    run(["kubectl", "delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=180s"], env, quiet=True)
    run(["kubectl", "create", "namespace", NAMESPACE], env, quiet=True)
    node = _operators_to_one_node(env)
    client = Client.connect(kubeconfig=env["KUBECONFIG"], namespace=NAMESPACE)
    client.submit(manifest())
    rounds: list[dict[str, Any]] = []
    commits: dict[int, set[tuple[int, str]]] = {}
    try:
        _until(client, lambda j: _trains(j, 4) and _step(j) > EVERY_STEPS, "four workers train")
        for number in range(chosen.rounds):
            with step(f"round {number + 1}: {node} is cut off") as current:
                rounds.append(one_round(client, node, commits, env))
                current.note = f"new step after {rounds[-1]['new_step_seconds']:.1f} s, whole again {rounds[-1]['whole_seconds']:.1f} s after healing"
    finally:
        network.heal(NodeNet(node_number(node)))
    found = read(_inside(env, READ))
    for commit in found:
        commits.setdefault(commit.step, set()).add((commit.incarnation, commit.digest))
    too_late = [*late(found), *(r["zombie"] for r in rounds if "COMMITTED" in r["zombie"])]
    doubled = {step: sorted(found) for step, found in commits.items() if len(found) > 1}
    result = {
        "rounds": rounds, "commits": len(commits), "on_volume": len(found), "doubled": doubled, "late": too_late,
    }  # fmt: skip
    report.write("partition", result, shown(result))
    new = [r["new_step_seconds"] for r in rounds]
    print_line(
        f"cut → first new step: median {statistics.median(new):.1f} s, longest {max(new):.1f} s (n = {len(new)})"
    )
    print_line(
        f"{len(commits)} commits seen, {len(found)} on the volume; {len(doubled)} twice, {len(too_late)} too late"
    )
    client.delete(NAME, wait=True, timeout=60.0)
    return 1 if doubled or too_late else 0


def shown(found: dict[str, Any]) -> report.Shown:
    """Both times of each round, and what was committed."""
    groups = {
        "pulled → first new step": [r["new_step_seconds"] for r in found["rounds"]],
        "back → whole group": [r["whole_seconds"] for r in found["rounds"]],
    }
    rows = [(name, len(v), f"{statistics.median(v):.1f} s", f"{max(v):.1f} s") for name, v in groups.items()]
    rows += [("steps committed", found["commits"], "", ""), ("of them twice", len(found["doubled"]), "", "")]
    return report.Shown(columns=("", "n", "median", "longest"), rows=rows, groups=groups, label="seconds")


def manifest() -> dict[str, Any]:
    """Two pods on each node; two are enough to go on."""
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {labels.JOB: NAME}}}
    return {
        "apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob",
        "metadata": {"name": NAME, "namespace": NAMESPACE},
        "spec": {
            "image": "docker.io/disttrain/trainer:dev", "entrypoint": "digits.task:build", "args": ["--epochs", "100000"],
            "workers": 4, "elastic": {"minWorkers": 2, "maxWorkers": 4},
            "podTemplate": {"affinity": {"podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": apart}],
            }}},
            "checkpoint": {"volume": {"size": "1Gi"}, "everySteps": EVERY_STEPS, "keep": 1000},
            "recovery": {"budget": {"failures": 100}},
        },
    }  # fmt: skip


def one_round(
    client: Client, node: str, commits: dict[int, set[tuple[int, str]]], env: dict[str, str]
) -> dict[str, Any]:
    """Cut, watch, heal, watch."""
    before, owner = client.get(NAME), _inside(env, OWNER)
    at = _step(before)
    cable = NodeNet(node_number(node))
    began = time.monotonic()
    network.partition(cable)
    cut = time.monotonic()
    old = _incarnation(before)
    _until(client, lambda j: _incarnation(j) > old and _step(j) > at and j.state == "Running", "a new step", commits)
    first = time.monotonic()
    network.heal(cable)
    healed = time.monotonic()
    _until(client, lambda j: _trains(j, 4), "all four train again", commits)
    whole = time.monotonic()
    _watch(client, SETTLE, commits)
    return {
        "zombie": _inside(env, LATE, owner), "step": at, "cut_took": cut - began, "new_step_seconds": first - began, "whole_seconds": whole - healed,
        "recovery": client.get(NAME).raw.get("status", {}).get("recovery"),
    }  # fmt: skip


def _inside(env: dict[str, str], script: str, *args: str) -> str:
    """What a script prints in a worker, where the volume is."""
    worker = ["kubectl", "--namespace", NAMESPACE, "exec", f"{NAME}-0", "--"]
    command = [*worker, "python", "-c", script, f"/checkpoints/{NAME}", *args]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False, timeout=60)
    if done.returncode:
        raise SystemExit(f"a worker could not be asked about its volume: {done.stderr.strip()}")
    return done.stdout.strip()


def _operators_to_one_node(env: dict[str, str]) -> str:
    """Cordon, restart, uncordon: the node without an operator is the one to cut. What a cut operator does is another story."""
    names = _nodes(env)
    if len(names) != 2:
        raise SystemExit(f"two nodes are needed, there are {len(names)}: make cluster-up NODES=2, make install")
    run(["kubectl", "cordon", names[1]], env, quiet=True)
    run(["kubectl", "--namespace", OPERATORS, "rollout", "restart", "deployment/disttrain"], env, quiet=True)
    run(
        ["kubectl", "--namespace", OPERATORS, "rollout", "status", "deployment/disttrain", "--timeout=120s"],
        env,
        quiet=True,
    )
    run(["kubectl", "uncordon", names[1]], env, quiet=True)
    return names[1]


def _nodes(env: dict[str, str]) -> list[str]:
    done = subprocess.run(
        ["kubectl", "get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"],
        env=env,
        check=True,
        capture_output=True,
        text=True,
    )
    return sorted(done.stdout.split())


def _until(
    client: Client, true: Callable[[Job], bool], what: str, commits: dict[int, set[tuple[int, str]]] | None = None
) -> None:
    end = time.monotonic() + PATIENCE
    while time.monotonic() < end:
        job = client.get(NAME)
        _note(job, commits)
        if true(job):
            return
        time.sleep(0.1)
    raise SystemExit(f"waited {PATIENCE:g} s for: {what}")


def _watch(client: Client, seconds: float, commits: dict[int, set[tuple[int, str]]]) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        _note(client.get(NAME), commits)
        time.sleep(0.2)


def _note(job: Job, commits: dict[int, set[tuple[int, str]]] | None) -> None:
    last = job.raw.get("status", {}).get("checkpoint", {}).get("lastCommitted")
    if commits is not None and last:
        commits.setdefault(last["step"], set()).add((last["incarnation"], last["digest"]))


def _step(job: Job) -> int:
    return job.status.progress.step if job.status.progress else 0


def _incarnation(job: Job) -> int:
    return int(job.raw.get("status", {}).get("incarnation", 0))


def _trains(job: Job, workers: int) -> bool:
    found = job.raw.get("status", {}).get("workers", {})
    return job.state == "Running" and int(found.get("active", 0)) == workers


if __name__ == "__main__":
    raise SystemExit(main())
