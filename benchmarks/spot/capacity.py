"""Gives the nodes of the local cluster room for a fixed number of workers, and takes nodes away."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from dev import access
from support.harness.cluster import CODE_VOLUME, Cluster, Job, job

SCRIPT = access.REPOSITORY / "tests/support/scripts/resized_training.py"
WORKERS = 4
SLOTS = {"node-1": 1, "node-2": 1, "node-3": 2}
"""How many workers of one job fit on each node."""


@contextmanager
def limit_workers(cluster: Cluster, names: Sequence[str]) -> Iterator[None]:
    """Give each job its own extended resource with the amounts of `SLOTS`, and upload the script."""
    cluster.kubectl("create", "configmap", "code", f"--from-file={SCRIPT}")
    for name in names:
        advertise(cluster, name, SLOTS)
    try:
        yield
    finally:
        for name in names:
            advertise(cluster, name, dict.fromkeys(SLOTS))
        cluster.kubectl("uncordon", *SLOTS)


def advertise(cluster: Cluster, name: str, amounts: Mapping[str, int | None]) -> None:
    """Set how many workers of a job fit on some nodes. None removes the resource."""
    for node, amount in amounts.items():
        resources = {_name_resource(name): None if amount is None else str(amount)}
        patch = json.dumps({"status": {"capacity": resources, "allocatable": resources}})
        cluster.kubectl("patch", "node", node, "--subresource=status", "--type=merge", "-p", patch)


def _name_resource(name: str) -> str:
    return f"example.com/{name}"


def submit(cluster: Cluster, name: str, arguments: Sequence[str], step_seconds: float, *, is_elastic: bool) -> Job:
    """Create a job with default settings. Each forward pass sleeps for `step_seconds`."""
    spec: dict[str, Any] = {
        "image": access.image("stock", access.environment()),
        "command": ["python", f"/code/{SCRIPT.name}", "--output-dir=$(DISTTRAIN_JOB_DIR)/out", *arguments],
        "workers": WORKERS,
        "env": [{"name": "STEP_SECONDS", "value": str(step_seconds)}],
        "resources": {"limits": {_name_resource(name): "1"}},
        "checkpoint": {"volume": {"size": "1Gi"}},
        **CODE_VOLUME,
    }
    if is_elastic:
        spec["elastic"] = {"minWorkers": 1, "maxWorkers": WORKERS}
    cluster.apply(job(name, **spec))
    return cluster.job(name)


def reclaim_node(train: Job, node: str) -> None:
    """Take a node away from a job after a notice, as a cloud does. Its pods get SIGTERM and their grace period."""
    advertise(train.cluster, train.name, {node: 0})
    selectors = f"--selector={train.selector}", f"--field-selector=spec.nodeName={node}"
    train.cluster.kubectl("delete", "pods", *selectors, "--wait=false")
