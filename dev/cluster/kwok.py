"""Manages KWOK's fake nodes, on which scale tests run thousands of pods without containers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dev.cluster import components
from dev.cluster.api import Api, ApiError, connect, get_url_path
from dev.cluster.command import ClusterError
from dev.cluster.paths import Paths
from dev.cluster.processes import Processes
from dev.cluster.progress import step
from dev.cluster.toolchain import ensure
from dev.cluster.versions import KWOK

STAGES = Path(__file__).resolve().parent / "kwok-stages.yaml"
LABEL = {"type": "kwok"}
# The taint keeps real pods off the fake nodes.
TAINT = {"key": "kwok.x-k8s.io/node", "value": "fake", "effect": "NoSchedule"}
FLAGS = (
    "--manage-nodes-with-annotation-selector=kwok.x-k8s.io/node=fake",
    f"--config={STAGES}",
    "--cidr=198.18.128.0/17",
    "--node-ip=198.18.0.2",
    "--node-lease-duration-seconds=40",
    "--v=WARN",
)


def fake_node(number: int) -> dict[str, Any]:
    """Return a Node managed by KWOK. Pods need the nodeSelector `type: kwok` and a toleration to run on it."""
    name = f"kwok-{number}"
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": name,
            "labels": {**LABEL, "kubernetes.io/hostname": name, "kubernetes.io/os": "linux"},
            "annotations": {"kwok.x-k8s.io/node": "fake"},
        },
        "spec": {"taints": [TAINT]},
    }


def up(paths: Paths, nodes: int) -> None:
    """Start KWOK and create the nodes."""
    api = connect(paths.pki)
    ensure(paths, (KWOK,))
    with step(f"{nodes} fake nodes") as current:
        processes = Processes(paths.processes)
        processes.ensure(components.kwok(paths, FLAGS))
        for number in range(1, nodes + 1):
            api.apply(fake_node(number))
        current.note = "nodeSelector: {type: kwok}, toleration: {key: kwok.x-k8s.io/node, operator: Exists}"
        if not processes.is_alive("kwok"):
            raise ClusterError(f"kwok exited immediately: see {paths.logs / 'kwok.log'}")


def down(paths: Paths) -> None:
    """Remove the fake nodes with their pods, and stop KWOK."""
    api = connect(paths.pki)
    with step("removing the fake nodes"):
        fake = [
            item["metadata"]["name"] for item in api.get(f"{get_url_path('Node')}?labelSelector=type=kwok")["items"]
        ]
        for name in fake:
            _delete(api, get_url_path("Node", name))
        pods = api.get("/api/v1/pods")["items"]
        placements = {(item["metadata"]["namespace"], item["spec"].get("nodeName")) for item in pods}
        for namespace, name in placements:
            if name in fake:
                selector = f"fieldSelector=spec.nodeName={name}&gracePeriodSeconds=0"
                _delete(api, f"/api/v1/namespaces/{namespace}/pods?{selector}")
        Processes(paths.processes).stop(["kwok"])


def _delete(api: Api, path: str) -> None:
    try:
        api.request("DELETE", path)
    except ApiError as error:
        if error.status != 404:
            raise
