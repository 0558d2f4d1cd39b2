"""Tests the operator when its permissions, the CRD, the namespace or a node is removed under a running job."""

from __future__ import annotations

import asyncio
import copy
from typing import Any

import pytest
import yaml

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Progress
from disttrain_operator.kube.errors import NotFound
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from support.harness import apiserver
from support.harness.apiserver import REPOSITORY
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

CRD = REPOSITORY / "crds"


def remove_permission(rights: list[dict[str, Any]], resource: str, verb: str) -> list[dict[str, Any]]:
    """Return copies of the roles without one verb on one resource."""
    found = copy.deepcopy([r for r in rights if "rules" in r])
    for rule in (rule for role in found for rule in role["rules"] if resource in rule["resources"]):
        rule["verbs"] = [v for v in rule["verbs"] if v != verb]
    return found


async def test_missing_pod_permission_is_reported_until_restored(harness: OperatorHarness) -> None:
    operator, rights = harness.start_operator(), apiserver.render_rbac()
    agents = await harness.run_job("mnist")
    harness.server.apply(*remove_permission(rights, "pods", "create"))
    try:
        old, message = await delete_pod_and_await_rejection(harness)
        assert 'cannot create resource "pods"' in message
    finally:
        harness.server.apply(*rights)
    pod = await harness.driver.until(lambda: harness.driver.api.get(PODS, "team", "mnist-1"))
    assert pod["metadata"]["uid"] != old and operator.is_leader
    assert agents[0].assignment is not None and agents[0].assignment.incarnation == 2


async def delete_pod_and_await_rejection(harness: OperatorHarness) -> tuple[str, str]:
    """Delete a pod that the operator may not recreate. Return its UID and the condition's message."""
    old = str((await harness.driver.api.get(PODS, "team", "mnist-1"))["metadata"]["uid"])
    await harness.driver.api.delete(PODS, "team", "mnist-1", old, grace=0)
    return old, str((await harness.driver.until(lambda: get_rejection(harness)))["message"])


async def get_rejection(harness: OperatorHarness) -> dict[str, Any] | None:
    ready = await harness.condition("mnist", "WorkersReady", "False")
    return ready if ready["reason"] == "PodRefused" else None


async def test_missing_lease_permission_stops_operator_but_not_training(harness: OperatorHarness) -> None:
    first = harness.start_operator()
    agents = await harness.run_job("mnist")
    rights = apiserver.render_rbac()
    harness.server.apply(*remove_permission(rights, "leases", "update"))
    try:
        assert await asyncio.to_thread(first.process.wait, 60) == 1
        assert "forbidden" in first.log.read_text() and "could not be renewed" in first.log.read_text()
    finally:
        harness.server.apply(*rights)
    second = await harness.wait_for_leader()
    await harness.driver.until(lambda: second.count("agents_connected") == 2)
    assert (await harness.driver.job("mnist"))["status"]["incarnation"] == 1
    assert all(a.assignment is not None and a.assignment.stop is None for a in agents)


async def test_second_crd_version_does_not_affect_running_job(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    agents = await harness.run_job("mnist")
    crd = yaml.safe_load((CRD / "disttrain.dev_disttrainjobs.yaml").read_text())
    newer = copy.deepcopy(crd)
    version = copy.deepcopy(newer["spec"]["versions"][0]) | {"name": "v1beta1", "storage": False}
    newer["spec"]["versions"].append(version)
    harness.server.apply(newer)
    try:
        await harness.driver.until(lambda: "v1beta1" in harness.server.kubectl("get", "--raw", "/apis/disttrain.dev"))
        harness.fail_rank(agents[1], incarnation=1)
        await harness.form_group("mnist", agents, incarnation=2)
        job = harness.server.kubectl("get", "--raw", "/apis/disttrain.dev/v1beta1/namespaces/team/disttrainjobs/mnist")
        assert '"incarnation":2' in job and operator.is_leader
    finally:
        harness.server.apply(crd)


async def test_operator_works_after_crd_is_recreated(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.run_job("mnist")
    harness.server.kubectl("delete", "-f", str(CRD), "--wait=true")
    try:
        with pytest.raises(NotFound):
            await harness.driver.api.get(JOBS, "team", "mnist")
        harness.server.kubectl(
            "delete", "pods", "--all", "-n", "team", "--grace-period=0", "--force"
        )  # This stands in for the garbage collector.
        await asyncio.sleep(1)
    finally:
        apiserver.install_crds(harness.server)
    await harness.wait_for_leader()
    again = asyncio.create_task(harness.run_job("again"))
    while not again.done():  # The operator may exit when it loses its watch.
        await harness.wait_for_leader()
        await asyncio.sleep(0.5)
    await again


async def test_namespace_deletion_removes_only_its_jobs(harness: OperatorHarness) -> None:
    operator = harness.start_operator()
    await harness.run_job("mnist")
    harness.server.kubectl("delete", "namespace", "team", "--wait=false")
    try:
        _, message = await delete_pod_and_await_rejection(harness)
        assert "because it is being terminated" in message
    finally:
        recreate_namespace(harness)
    await harness.driver.until(lambda: 'disttrain_jobs{state="' not in operator.get("/metrics"))
    assert operator.is_leader and operator.process.poll() is None
    await harness.run_job("mnist")


def recreate_namespace(harness: OperatorHarness) -> None:
    """Finalize the namespace as its controller would, and recreate it."""
    harness.server.kubectl("delete", "dtj,pods,svc,pvc,sa", "--all", "-n", "team", "--grace-period=0", "--force")
    done = '{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "team"}, "spec": {"finalizers": []}}'
    harness.server.kubectl("replace", "--raw", "/api/v1/namespaces/team/finalize", "-f", "-", text=done)
    harness.server.kubectl("wait", "--for=delete", "namespace/team", "--timeout=30s")
    apiserver.create_job_namespace(harness.server)


async def test_drain_allows_saving_and_is_not_charged(
    harness: OperatorHarness,
) -> None:
    """Evict with a real `kubectl drain`. The kubelet is simulated."""
    harness.start_operator()
    agents = await harness.run_job("mnist")
    harness.server.kubectl(
        "create", "-f", "-", text='{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-1"}}'
    )
    old = await harness.driver.api.get(PODS, "team", "mnist-1")
    try:
        drain = [
            "drain",
            "node-1",
            "--force",
            "--delete-emptydir-data",
            "--pod-selector",
            "disttrain.dev/worker-index=1",
        ]
        drained = asyncio.create_task(asyncio.to_thread(harness.server.kubectl, *drain))
        terminating = await harness.driver.until(lambda: get_terminating_pod(harness, "mnist-1"))
        assert terminating["metadata"]["deletionGracePeriodSeconds"] > 0
        assert agents[0].assignment is not None and agents[0].assignment.incarnation == 1, (
            "the pod may finish its checkpoint first"
        )
        agents[1].send_report(Report(incarnation=1, state=AgentState.STOPPED, progress=Progress(step=7)))
        await agents[1].stop()
        await harness.driver.api.delete(PODS, "team", "mnist-1", old["metadata"]["uid"], grace=0)
        assert "drained" in await drained
    finally:
        harness.server.kubectl("delete", "nodes", "--all")
    status = (await harness.driver.until(lambda: get_job_in_incarnation(harness, 2)))["status"]
    assert (status.get("attempts", 0), status["recovery"]["last"]["class"]) == (0, "PodLost")
    pod = await harness.driver.until(lambda: harness.driver.api.get(PODS, "team", "mnist-1"))
    assert pod["metadata"]["uid"] != old["metadata"]["uid"]


async def get_terminating_pod(harness: OperatorHarness, name: str) -> Raw | None:
    found = await harness.driver.api.get(PODS, "team", name)
    return found if "deletionTimestamp" in found["metadata"] else None


async def get_job_in_incarnation(harness: OperatorHarness, number: int) -> Raw | None:
    job = await harness.driver.job("mnist")
    return job if job["status"]["incarnation"] == number else None
