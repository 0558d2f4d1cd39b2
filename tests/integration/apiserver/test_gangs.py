"""Tests partial jobs, disruption budgets and other schedulers' PodGroups with the real controllers and scheduler."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_operator.core.model import GangScheduler
from disttrain_operator.kube.errors import ClusterError
from disttrain_operator.kube.kinds import DISRUPTION_BUDGETS, POD_GROUPS, PODS, Kind, Raw
from support.harness.apiserver import render_rbac
from support.harness.control_plane import create_node, run_controllers, run_scheduler
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

JOB_NAMES = ("first", "second")


async def count_pods(harness: OperatorHarness, job: str, *, scheduled: bool = False) -> int:
    pods = (pod for pod in await harness.driver.pods(job) if "deletionTimestamp" not in pod["metadata"])
    return sum(not scheduled or "nodeName" in pod["spec"] for pod in pods)


async def wait_for_pods(harness: OperatorHarness, job: str, count: int, *, scheduled: bool = False) -> None:
    async def poll() -> bool:
        return await count_pods(harness, job, scheduled=scheduled) == count

    await harness.driver.until(poll, 240)


@asynccontextmanager
async def confirm_deletions(harness: OperatorHarness) -> AsyncIterator[None]:
    """Remove terminating pods, as their kubelets would."""

    async def run() -> None:
        while True:
            with suppress(ClusterError):
                for meta in [pod["metadata"] for job in JOB_NAMES for pod in await harness.driver.pods(job)]:
                    if "deletionTimestamp" in meta:
                        await harness.driver.api.delete(PODS, "team", meta["name"], meta["uid"], grace=0)
            await asyncio.sleep(0.5)

    task = asyncio.create_task(run())
    try:
        yield
    finally:
        task.cancel()


async def run_one_after_the_other(harness: OperatorHarness, *, scheduled: bool) -> None:
    """Wait until one job has all its pods, finish it, and do the same with the other."""

    async def find_complete_job() -> str | None:
        counts = {job: await count_pods(harness, job, scheduled=scheduled) for job in JOB_NAMES}
        return next((job for job, count in counts.items() if count == 3), None)

    winner = await harness.driver.until(find_complete_job, 240)
    (loser,) = set(JOB_NAMES) - {winner}
    for job in (winner, loser):
        await wait_for_pods(harness, job, 3, scheduled=scheduled)
        for index in range(3):
            await harness.driver.start_pod(f"{job}-{index}", bind=not scheduled)
            await harness.driver.terminate_pod(f"{job}-{index}", 0)
        await harness.condition(job, "Succeeded", "True")
        assert (await harness.driver.job(job))["status"]["attempts"] == 0
    assert "PodsReleased" in harness.server.kubectl("get", "events", "-n", "team")


async def test_jobs_that_split_a_quota_both_finish(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pod with the name of a worker makes the race certain: `first` gets two pods, and `second` one."""
    monkeypatch.setenv("DISTTRAIN_GANG_TIMEOUT", "10")
    harness.start_operator()
    kubectl = harness.server.kubectl
    try:
        with run_controllers(harness.server, tmp_path, "resourcequota"):
            await harness.submit("other", workers=1)
            await wait_for_pods(harness, "other", 1)
            (template,) = await harness.driver.pods("other")
            metadata = {"name": "first-2", "namespace": "team"}
            await harness.driver.api.create(PODS, {"metadata": metadata, "spec": template["spec"]})
            kubectl("delete", "-n", "team", "dtj/other", "pod/other-0")
            await harness.submit("first", workers=3)
            await wait_for_pods(harness, "first", 2)
            kubectl("create", "quota", "room", "-n", "team", "--hard=pods=4")
            kubectl("wait", "quota/room", "-n", "team", "--for=jsonpath={.status.used.pods}=3", "--timeout=50s")
            await harness.submit("second", workers=3)
            await wait_for_pods(harness, "second", 1)
            kubectl("patch", "quota/room", "-n", "team", "-p", '{"spec": {"hard": {"pods": "3"}}}')
            kubectl("wait", "quota/room", "-n", "team", "--for=jsonpath={.status.hard.pods}=3", "--timeout=50s")
            kubectl("delete", "-n", "team", "pod/first-2")
            await run_one_after_the_other(harness, scheduled=False)
    finally:
        kubectl("delete", "quota", "--all", "-n", "team")


async def test_jobs_that_split_a_node_both_finish(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTTRAIN_GANG_TIMEOUT", "5")
    harness.start_operator()
    create_node(harness.server, "node-1", cpu="3")
    try:
        for job, placed in zip(JOB_NAMES, (2, 1), strict=True):
            await harness.submit(job, workers=3, resources={"limits": {"cpu": "1", "memory": "1Gi"}})
            await wait_for_pods(harness, job, 3)
            for name in (f"{job}-{index}" for index in range(placed)):
                await harness.driver.start_pod(name)
        with run_scheduler(harness.server, tmp_path):
            async with confirm_deletions(harness):
                await run_one_after_the_other(harness, scheduled=True)
    finally:
        harness.server.kubectl("delete", "nodes", "--all")


async def test_drain_takes_one_worker_at_a_time(harness: OperatorHarness, tmp_path: Path) -> None:
    def evict(name: str) -> str:
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": "team"}}
        path = PODS.path("team", name, "eviction")
        return harness.server.kubectl("create", "--raw", path, "-f", "-", text=json.dumps(body), check=False)

    async def mark_ready(name: str) -> Raw:
        pod = await harness.driver.api.get(PODS, "team", name)
        pod["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
        return await harness.driver.api.replace(PODS, pod, "status")

    async def wait_for_budget(healthy: int, allowed: int) -> None:
        async def poll() -> bool:
            budget = await harness.driver.api.get(DISRUPTION_BUDGETS, "team", "mnist")
            is_current = budget["status"].get("observedGeneration") == budget["metadata"]["generation"]
            counts = budget["status"]["currentHealthy"], budget["status"]["disruptionsAllowed"]
            return is_current and counts == (healthy, allowed)

        await harness.driver.until(poll)

    harness.start_operator()
    with run_controllers(harness.server, tmp_path, "disruption"):
        await harness.submit("mnist", standby=1)
        agents = await harness.start_agents("mnist", 3)
        await harness.form_group("mnist", agents[:2], incarnation=1)
        pods = [await mark_ready(f"mnist-{index}") for index in range(3)]
        await wait_for_budget(healthy=2, allowed=1)
        assert "Success" in evict("mnist-1")
        assert "disruption budget" in evict("mnist-0")

        agents[1].send_report(Report(incarnation=1, state=AgentState.STOPPED))
        await agents[1].stop()
        await harness.driver.api.delete(PODS, "team", "mnist-1", pods[1]["metadata"]["uid"], grace=0)
        await wait_for_budget(healthy=2, allowed=0)  # The standby has been promoted, but it is not training yet.
        assert "disruption budget" in evict("mnist-0")
        agents[0].send_report(Report(incarnation=1, state=AgentState.IDLE))
        await harness.form_group("mnist", [agents[0], agents[2]], incarnation=2)
        await wait_for_budget(healthy=2, allowed=1)

        harness.server.kubectl("patch", "dtj/mnist", "-n", "team", "--type=merge", "-p", '{"spec": {"suspend": true}}')
        await harness.driver.until(lambda: not harness.server.kubectl("get", "pdb", "-n", "team", "-o", "name"))


async def test_stuck_replacement_ends_the_budget(harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTTRAIN_GANG_RECOVERY_TIMEOUT", "5")
    harness.start_operator()
    kubectl = harness.server.kubectl
    await harness.run_job("mnist")
    await harness.driver.until(lambda: kubectl("get", "pdb", "-n", "team", "-o", "name"))
    kubectl("delete", "pod/mnist-1", "-n", "team", "--force")
    await harness.driver.until(lambda: not kubectl("get", "pdb", "-n", "team", "-o", "name"))
    assert await count_pods(harness, "mnist") == 2


async def test_job_keeps_its_node_during_a_scale_up(harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTTRAIN_GANG_TIMEOUT", "3")
    harness.start_operator()
    await harness.submit("mnist")
    await wait_for_pods(harness, "mnist", 2)
    await harness.driver.start_pod("mnist-0")
    pod = await harness.driver.api.get(PODS, "team", "mnist-1")
    subject = {"kind": "Pod", "namespace": "team", "name": "mnist-1", "uid": pod["metadata"]["uid"]}
    event = {"metadata": {"name": "up", "namespace": "team"}, "reason": "TriggeredScaleUp", "involvedObject": subject}
    await harness.driver.api.create(Kind("api/v1", "events"), event)
    pod["status"]["conditions"] = [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]
    await harness.driver.api.replace(PODS, pod, "status")
    deadlines = set()

    async def is_postponed() -> bool:
        status = (await harness.driver.job("mnist"))["status"]
        assert status["state"] != "PodsReleased"
        deadlines.add(json.dumps(status["gang"]) if status.get("gang") else None)
        return len(deadlines - {None}) > 1

    await harness.driver.until(is_postponed)
    harness.server.kubectl("delete", "event/up", "-n", "team")
    assert (await harness.condition("mnist", "Admitted", "False"))["reason"] == "PodsReleased"


def build_pod_group_crd(group: str, version: str, fields: dict[str, str]) -> Raw:
    """Return a CRD with those fields of another scheduler's PodGroup that the operator writes."""
    spec = {"type": "object", "properties": {name: {"type": kind} for name, kind in fields.items()}}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"podgroups.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved, test"}},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": "PodGroup", "plural": "podgroups"},
            "versions": [{"name": version, "served": True, "storage": True, "schema": schema}],
        },
    }


@pytest.mark.parametrize(
    ("scheduler", "scheduler_name", "expected", "section", "key"),
    [
        ("volcano", "volcano", {"minMember": 2, "queue": "research"}, "annotations", "scheduling.k8s.io/group-name"),
        (
            "kai",
            "kai-scheduler",
            {"minMember": 2, "queue": "vision", "stalenessGracePeriod": "-1s"},
            "annotations",
            "pod-group-name",
        ),
        ("coscheduling", "scheduler-plugins-scheduler", {"minMember": 2}, "labels", "scheduling.x-k8s.io/pod-group"),
    ],
)
async def test_pods_wait_for_pod_group_of_other_scheduler(
    harness: OperatorHarness,
    monkeypatch: pytest.MonkeyPatch,
    scheduler: str,
    scheduler_name: str,
    expected: dict[str, Any],
    section: str,
    key: str,
) -> None:
    kind = POD_GROUPS[GangScheduler(scheduler)]
    _, group, version = kind.root.split("/")
    strings = dict.fromkeys(("queue", "priorityClassName", "stalenessGracePeriod"), "string")
    crd = build_pod_group_crd(group, version, {"minMember": "integer"} | strings)
    monkeypatch.setenv("DISTTRAIN_GANG_SCHEDULER", scheduler)
    harness.server.apply(*render_rbac(f"gang.scheduler={scheduler}"))
    harness.start_operator()
    try:
        queues = {
            "annotations": {"scheduling.volcano.sh/queue-name": "research"},
            "labels": {"kai.scheduler/queue": "vision"},
        }
        await harness.submit("mnist", template={"metadata": queues})

        async def is_refused() -> bool:
            ready = await harness.condition("mnist", "WorkersReady", "False")
            return f"Check that the cluster serves {group}/{version}" in ready["message"]

        await harness.driver.until(is_refused)
        assert not await harness.driver.pods("mnist")
        harness.server.apply(crd)
        await wait_for_pods(harness, "mnist", 2)
        assert (await harness.driver.api.get(kind, "team", "mnist"))["spec"] == expected
        for pod in await harness.driver.pods("mnist"):
            assert (pod["spec"]["schedulerName"], pod["metadata"][section][key]) == (scheduler_name, "mnist")
    finally:
        harness.server.kubectl("delete", "crd", crd["metadata"]["name"], check=False)
        harness.server.apply(*render_rbac())


async def test_queue_in_annotation_is_a_warning_until_removed(harness: OperatorHarness) -> None:
    harness.start_operator()
    await harness.run_job("mnist")
    harness.server.kubectl("annotate", "-n=team", "dtj/mnist", "kueue.x-k8s.io/queue-name=research")
    assert (await harness.condition("mnist", "Degraded", "True"))["reason"] == "QueueIgnored"
    harness.server.kubectl("annotate", "-n=team", "dtj/mnist", "kueue.x-k8s.io/queue-name-")

    async def is_resolved() -> bool:
        return not (await harness.driver.job("mnist"))["status"].get("warnings")

    await harness.driver.until(is_resolved)
