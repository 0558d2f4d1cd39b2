"""The common steps of tests in which a real scheduler places jobs on nodes that have no kubelet."""

from __future__ import annotations

from typing import Any

from disttrain_operator.kube.kinds import PODS, Raw
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent


def make(api_version: str, kind: str, name: str, **fields: Any) -> Raw:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "team"}, **fields}


def occupy_node(server: ApiServer, node: str) -> None:
    """Create a pod that takes one of the node's cores."""
    context = {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "runAsNonRoot": True,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {"name": "idle", "image": "idle", "resources": {"requests": {"cpu": "1"}}, "securityContext": context}
    server.apply(make("v1", "Pod", f"neighbor-{node}", spec={"nodeName": node, "containers": [container]}))


def create_claim(server: ApiServer, name: str, mode: str) -> Raw:
    """Create a bound claim, and return the `spec.checkpoint` that uses it."""
    size = {"storage": "1Gi"}
    volume = {"accessModes": [mode], "capacity": size, "hostPath": {"path": "/unused"}}
    spec = {"accessModes": [mode], "resources": {"requests": size}, "volumeName": name}
    claim = make("v1", "PersistentVolumeClaim", name, spec=spec)
    claim["metadata"]["annotations"] = {"pv.kubernetes.io/bind-completed": "yes"}
    server.apply(make("v1", "PersistentVolume", name, spec=volume), claim)
    server.kubectl("patch", "pvc", name, "-n=team", "--subresource=status", "-p", '{"status": {"phase": "Bound"}}')
    return {"volume": {"claimName": name}}


async def wait_for_node(harness: OperatorHarness, pod: str) -> str:
    async def poll() -> str | None:
        return (await harness.driver.api.get(PODS, "team", pod))["spec"].get("nodeName")

    return await harness.driver.until(poll)


async def run_job(harness: OperatorHarness, name: str, workers: int, **spec: Any) -> list[SimulatedAgent]:
    await harness.submit(name, workers=workers, **spec)
    for index in range(workers):
        await wait_for_node(harness, f"{name}-{index}")
    agents = await harness.start_agents(name, workers, bind=False)
    await harness.form_group(name, agents, 1)
    return agents
