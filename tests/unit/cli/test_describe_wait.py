"""Tests that `describe` says why a job waits, and for whom."""

from __future__ import annotations

import re
from typing import Any

from disttrain.sdk import holders
from disttrain.sdk.job import Job
from support.api_objects import condition, job, node, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi

QUOTA = "cannot create worker 1: exceeded quota: team, requested: pods=1, used: pods={0}, limited: pods={0}"
NO_GPU = "pod mnist-1: 0/1 nodes are available: 1 Insufficient cpu, 1 Insufficient nvidia.com/gpu."


def put_pod(api: FakeApi, owner: str, index: int, namespace: str = "ml", gpus: int = 0, **fields: Any) -> None:
    raw = pod(owner, index, **fields)
    raw["metadata"] |= {
        "namespace": namespace,
        "ownerReferences": [{"kind": "DistTrainJob", "name": owner, "uid": owner}],
    }
    raw["spec"]["containers"][0]["resources"] = {"requests": {"nvidia.com/gpu": str(gpus)}}
    api.put("pods", raw)


def put_waiting_job(api: FakeApi, kind: str, reason: str, message: str) -> None:
    api.put(JOBS, job() | {"metadata": {"name": "mnist", "uid": "mnist"}})
    api.status("mnist", state=reason, conditions=[condition(kind, "False", reason, message)])


def test_holders_of_quota_are_listed(api: FakeApi, cli: Cli) -> None:
    put_waiting_job(api, "Admitted", "PodsReleased", f"the job releases its pods: {QUOTA.format(3)}")
    for index in range(2):
        put_pod(api, "bert", index)
    put_pod(api, "old", 0, phase="Succeeded")
    put_pod(api, "mnist", 0)
    out = cli("describe", "mnist").out
    assert "Waiting: PodsReleased" in out and "pods of ResourceQuota team" in out
    assert re.findall(r"DistTrainJob/(\w+) +(\d) pod", out) == [("bert", "2")]
    assert "ResourceQuota team is exhausted" in out


def test_quota_smaller_than_job_is_reported(api: FakeApi, cli: Cli) -> None:
    put_waiting_job(api, "WorkersReady", "PodRefused", QUOTA.format(2))
    assert "enough for only 2 of the job's 3 workers" in cli("describe", "mnist").out


def test_holders_of_gpus_depend_on_permissions(api: FakeApi, cli: Cli) -> None:
    put_waiting_job(api, "WorkersReady", "Unschedulable", NO_GPU)
    api.put("nodes", node("node-1", gpus=8))
    put_pod(api, "bert", 0, gpus=2)
    put_pod(api, "llama", 0, namespace="other", gpus=6)
    put_pod(api, "web", 0)
    assert re.findall(r"DistTrainJob/(\w+)", cli("describe", "mnist").out) == ["llama", "bert"]
    api.fail("GET", "^/api/v1/pods$", 403)
    out = cli("describe", "mnist").out
    assert re.findall(r"DistTrainJob/(\w+)", out) == ["bert"] and "other namespaces" in out


def test_queue_lists_admitted_and_earlier_workloads() -> None:
    def workload(name: str, namespace: str, minute: int, priority: int = 0, queue: str = "") -> dict[str, Any]:
        owner = {"kind": "Job", "name": name, "uid": name}
        created = f"2030-01-01T00:0{minute}:00Z"
        return {
            "metadata": {
                "name": name,
                "namespace": namespace,
                "creationTimestamp": created,
                "ownerReferences": [owner],
            },
            "spec": {"queueName": "gpus", "priority": priority, "podSets": [{"count": 2}]},
            "status": {"admission": {"clusterQueue": queue}} if queue else {},
        }

    objects = {
        "workloads": [
            workload("mnist", "ml", 5),
            workload("later", "ml", 6),
            workload("earlier", "ml", 4),
            workload("urgent", "vision", 7, priority=10),
            workload("running", "vision", 1, queue="shared"),
            workload("unrelated", "speech", 1, queue="private"),
        ],
        "localqueues": [
            {"metadata": {"name": "gpus", "namespace": namespace}, "spec": {"clusterQueue": queue}}
            for namespace, queue in (("ml", "shared"), ("vision", "shared"), ("speech", "private"))
        ],
    }
    waiting = Job({"metadata": {"name": "mnist", "namespace": "ml", "uid": "mnist"}})
    wait = holders.find_wait(waiting, "", lambda api, plural, namespace: objects[plural], lambda: None)
    assert wait is not None and wait.subject == "quota in ClusterQueue shared"
    assert [holder.name for holder in wait.holders] == ["Job/running", "Job/urgent", "Job/earlier"]
