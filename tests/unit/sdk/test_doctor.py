"""Tests of the checks of `disttrain doctor`. Each case changes one thing about a healthy cluster."""

from __future__ import annotations

import copy
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from disttrain.sdk.doctor.checks import Finding, Severity, run_checks
from disttrain.sdk.doctor.state import ClusterState, Unknown
from disttrain.sdk.installation import Installation
from disttrain.sdk.permissions import REQUIRED
from disttrain_api.crd import crd
from support.api_objects import job, node

Raw = dict[str, Any]
NOW = datetime(2030, 1, 1, 1, tzinfo=UTC)
EARLIER = "2030-01-01T00:00:00Z"
CRD = crd()
SCHEMA = copy.deepcopy(CRD)["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
FORBIDDEN = Unknown("you may not list them")
OK, WARNING, ERROR = Severity.OK, Severity.WARNING, Severity.ERROR


@pytest.fixture(autouse=True)
def reuse_crd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Generating the client's CRD takes longer than all of the checks."""
    monkeypatch.setattr("disttrain.sdk.doctor.checks.crd", lambda: CRD)


def operator(ready: int = 2, replicas: int = 2, watched: str = "") -> Raw:
    variables = [{"name": "DISTTRAIN_WATCH_NAMESPACES", "value": watched}]
    return {
        "metadata": {"name": "disttrain", "namespace": "system"},
        "spec": {"replicas": replicas, "template": {"spec": {"containers": [{"env": variables}]}}},
        "status": {"readyReplicas": ready} if ready else {},
    }


def storage_class(provisioner: str, *, is_default: bool = True) -> Raw:
    annotations = {"storageclass.kubernetes.io/is-default-class": str(is_default).lower()}
    return {"metadata": {"name": "standard", "annotations": annotations}, "provisioner": provisioner}


def quota(resource: str, used: str, hard: str, **spec: Any) -> Raw:
    status = {"hard": {resource: hard}, "used": {resource: used}}
    return {"metadata": {"name": "team"}, "spec": {"hard": {resource: hard}, **spec}, "status": status}


def old_job(created: str = EARLIER, **fields: Any) -> Raw:
    return job() | {"metadata": {"name": "mnist", "creationTimestamp": created}} | fields


def schema_without(field: str) -> Raw:
    schema = copy.deepcopy(SCHEMA)
    del schema["properties"]["spec"]["properties"][field]
    return schema


HEALTHY = ClusterState(
    namespace="ml",
    version="v1.34.3-eks-1",
    has_namespace=True,
    api_versions=["v1alpha1"],
    schema=SCHEMA,
    installation=Installation(
        image="operator", pull_policy="", pull_secrets=(), version="0.2.0", operator_namespace="system",
        operator_name="disttrain", lease_name="disttrain", default_image="trainer",
    ),
    operators=[operator()],
    jobs=[],
    nodes=[node("a"), node("b")],
    storage_classes=[storage_class("nfs.csi.k8s.io")],
    claims=[],
    quotas=[],
    limit_ranges=[],
    dns_slices=[{"endpoints": [{"conditions": {"ready": True}}]}],
    denied=frozenset(),
)  # fmt: skip
PENDING_CLAIM = {
    "metadata": {"name": "mnist-checkpoints", "labels": {"disttrain.dev/job": "mnist"}, "creationTimestamp": EARLIER},
    "spec": {},
    "status": {"phase": "Pending"},
}
MEMORY_DEFAULTS = {"spec": {"limits": [{"type": "Container", "default": {"memory": "1Gi"}}]}}


def find_problems(gpus: int = 0, **changes: Any) -> list[Finding]:
    return [f for f in run_checks(replace(HEALTHY, **changes), NOW, gpus=gpus) if f.status in (WARNING, ERROR)]


def test_healthy_cluster() -> None:
    findings = run_checks(HEALTHY, NOW)
    assert {finding.status for finding in findings} == {OK}
    assert " ".join(f.check for f in findings) == "cluster crd operator storage nodes gpus quotas pods dns permissions"


@pytest.mark.parametrize(
    ("changes", "status", "expected"),
    [
        ({"version": "v1.28.9"}, ERROR, "upgrade to 1.29"),
        ({"has_namespace": False}, ERROR, "kubectl create namespace ml"),
        ({"api_versions": []}, ERROR, "helm install"),
        ({"api_versions": ["v1"]}, ERROR, "this client needs v1alpha1"),
        ({"schema": schema_without("source")}, ERROR, "it lacks spec.source"),
        ({"schema": schema_without("standby")}, WARNING, "it lacks spec.standby"),
        ({"operators": [], "installation": None}, ERROR, "not installed"),
        ({"operators": [operator(ready=0)]}, ERROR, "0 of 2 replicas ready"),
        ({"operators": [operator(ready=1)]}, WARNING, "kubectl describe pods -n system"),
        ({"operators": [operator(ready=0, replicas=0)]}, ERROR, "kubectl scale"),
        ({"operators": [operator(watched="ml-2,other")]}, ERROR, "watchNamespaces"),
        ({"operators": [operator(), operator(watched="ml")]}, ERROR, "several operators"),
        ({"operators": FORBIDDEN, "jobs": [old_job()]}, ERROR, "no operator has responded to job mnist"),
        ({"operators": FORBIDDEN, "installation": None}, ERROR, "watchNamespaces"),
        ({"storage_classes": []}, ERROR, "no StorageClass"),
        ({"storage_classes": [storage_class("ebs.csi.aws.com", is_default=False)]}, ERROR, "with one of standard"),
        ({"storage_classes": [storage_class("ebs.csi.aws.com")]}, WARNING, "each job stays on one node"),
        ({"claims": [PENDING_CLAIM], "jobs": [old_job(status={"state": "WaitingForVolume"})]}, WARNING, "describe pvc"),
        ({"nodes": [node("a", ready=False)]}, ERROR, "no node is available"),
        ({"nodes": [node("a", taints=["pool=a"])]}, WARNING, "spec.tolerations"),
        ({"gpus": 1}, ERROR, "install the NVIDIA device plugin"),
        ({"gpus": 8, "nodes": [node("a", gpus=4)]}, ERROR, "the largest node has 4"),
        ({"nodes": [node("a", labels={"nvidia.com/gpu.present": "true"})]}, WARNING, "node a has GPUs, but"),
        ({"nodes": [node("a"), node("b", gpus=1, taints=["sku=gpu"])]}, WARNING, "only with a taint (sku=gpu)"),
        ({"quotas": [quota("pods", "4", "4")]}, ERROR, "4 of 4 used"),
        ({"quotas": [quota("pods", "4", "4", scopes=["Terminating"])]}, WARNING, "4 of 4 used"),
        ({"quotas": [quota("requests.storage", "95Gi", "100Gi")]}, ERROR, "--storage-size"),
        ({"quotas": [quota("requests.nvidia.com/gpu", "8", "8")]}, WARNING, "8 of 8 used"),
        ({"quotas": [quota("limits.memory", "0", "8Gi")]}, WARNING, "do not set limits.memory"),
        ({"denied": frozenset(REQUIRED["run"])}, ERROR, "--clusterrole disttrain-editor"),
    ],
)
def test_problem(changes: dict[str, Any], status: Severity, expected: str) -> None:
    (finding,) = find_problems(**changes)
    assert finding.status is status and finding.fix
    assert expected in f"{finding.message} {finding.fix}"


@pytest.mark.parametrize(
    "changes",
    [
        {"jobs": [old_job("2030-01-01T00:59:59Z")]},
        {"jobs": [old_job(spec={"managedBy": "kueue.x-k8s.io/multikueue"})]},
        {"operators": [operator(watched="ml"), operator(ready=0, watched="other")]},
        {"storage_classes": [storage_class("rancher.io/local-path")], "nodes": [node("a")]},
        {"claims": [PENDING_CLAIM], "jobs": [old_job(status={"state": "Suspended"})]},
        {"gpus": 1, "nodes": [node("a"), node("b", gpus=1, taints=["nvidia.com/gpu=present"])]},
        {
            "gpus": 8,
            "nodes": [node("a", labels={"nvidia.com/gpu.present": "true"})],
            "device_classes": [{"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "nvidia.com/gpu"}}],
        },
        {"quotas": [quota("services.loadbalancers", "0", "0"), quota("pods", "1", "4")]},
        {"quotas": [quota("limits.memory", "0", "8Gi")], "limit_ranges": [MEMORY_DEFAULTS]},
    ],
)
def test_no_problem(changes: dict[str, Any]) -> None:
    assert find_problems(**changes) == []


def test_unreadable_objects_are_unknown() -> None:
    hidden = ("has_namespace", "operators", "nodes", "storage_classes", "quotas", "limit_ranges")
    findings = run_checks(replace(HEALTHY, **dict.fromkeys(hidden, FORBIDDEN)), NOW, gpus=1)
    unknown = {finding.check for finding in findings if finding.status is not OK}
    assert unknown == {"operator", "storage", "nodes", "gpus", "quotas"}
    assert {finding.status for finding in findings} == {OK, Severity.UNKNOWN}
