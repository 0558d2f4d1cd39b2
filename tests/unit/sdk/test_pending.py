"""Tests that the advice for a pending pod fits its cause. The messages are those of Kubernetes."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk import Event, Job
from disttrain.sdk.nodes import Node
from disttrain.sdk.pending import explain_pending, is_routine_warning
from disttrain_contract.names import INIT_CONTAINER
from support.api_objects import event, job, node, pod

PREEMPTION = " no new claims to deallocate, preemption: 0/3 nodes are available: 3 Insufficient ephemeral-storage."
GPU = {"resources": {"limits": {"nvidia.com/gpu": 2}}}
CONTROL_PLANE = "1 node(s) had untolerated taint {node-role.kubernetes.io/control-plane: }"
NO_GPU = f"{CONTROL_PLANE}, 2 Insufficient nvidia.com/gpu"
SELECTOR = "3 node(s) didn't match Pod's node affinity/selector"
TAINTED = node("a", taints=["pool=research"], gpus=8)


def explain_scheduler(reasons: str, spec: dict[str, Any], nodes: list[dict[str, Any]] | None) -> list[str]:
    message = f"pod mnist-0: 0/3 nodes are available: {reasons}.{PREEMPTION}"
    return explain_pending("Unschedulable", message, spec, "mnist", nodes and [Node(raw) for raw in nodes])


@pytest.mark.parametrize(
    ("reasons", "spec", "nodes", "expected"),
    [
        (NO_GPU, GPU, None, "if no node offers nvidia.com/gpu at all, add nodes with GPUs and install the NVIDIA dev"),
        (NO_GPU, GPU, [node("a")], "no node offers nvidia.com/gpu; add nodes with GPUs and install the NVIDIA device"),
        (NO_GPU, GPU, [node("a", gpus=1)], "requests nvidia.com/gpu: 2, but the largest node has 1"),
        (NO_GPU, GPU, [node("a", gpus=8)], "other pods use it"),
        (NO_GPU, GPU, [TAINTED, node("b")], "all nodes with nvidia.com/gpu have a taint (pool=research)"),
        (NO_GPU, GPU | {"tolerations": [{"key": "pool", "value": "research"}]}, [TAINTED], "other pods use it"),
        ("3 Insufficient memory", {"resources": {"requests": {"memory": "1Ti"}}}, [node("a")], "node has 16.0Gi"),
        ("3 Insufficient cpu", {}, None, "lower spec.resources (--cpus)"),
        ("3 node(s) had untolerated taint {pool: research}", {}, None, "(pool=research); if it may run there, add"),
        ("3 node(s) had untolerated taint(s)", {}, [TAINTED], "(pool=research)"),
        ("3 node(s) had untolerated taint(s)", {}, None, "spec.tolerations (kubectl describe nodes lists them)"),
        ("3 node(s) had untolerated taint {node.kubernetes.io/disk-pressure: }", {}, None, "nodes are unhealthy"),
        (CONTROL_PLANE, {}, None, "add a worker node"),
        (SELECTOR, {"nodeSelector": {"disk": "ssd"}}, [node("a")], "no node has the labels disk=ssd"),
        (SELECTOR, {"nodeSelector": {"disk": "ssd"}}, None, "no available node matches spec.nodeSelector (disk=ssd)"),
        ("3 node(s) were unschedulable", {}, None, "kubectl uncordon"),
        ("3 node(s) didn't match pod affinity rules", {}, None, "ReadWriteOnce"),
        ("3 node(s) didn't match PersistentVolume's node affinity", {}, None, "tied to a node or zone"),
        ('persistentvolumeclaim "data" not found', {}, None, "claim data does not exist"),
    ],
)
def test_scheduler(reasons: str, spec: dict[str, Any], nodes: list[dict[str, Any]] | None, expected: str) -> None:
    (advice,) = explain_scheduler(reasons, spec, nodes)
    assert expected in advice


def test_nodes_that_almost_fit_come_first() -> None:
    reasons = f"{SELECTOR}, 1 node(s) had untolerated taint {{a: b}}, 1 Insufficient cpu, 1 Insufficient amd.com/gpu"
    advice = explain_scheduler(reasons, {"nodeSelector": {"x": "y"}}, None)
    expected = ("the AMD device plugin", "free cpu", "the other nodes do not match", "other nodes have taints")
    assert all(text in line for text, line in zip(expected, advice, strict=True))


def quota(resource: str, requested: str, used: str, limit: str) -> str:
    amounts = f"requested: {resource}={requested}, used: {resource}={used}, limited: {resource}={limit}"
    return f'cannot create pod 1: pods "mnist-1" is forbidden: exceeded quota: team, {amounts}'


@pytest.mark.parametrize(
    ("reason", "message", "expected"),
    [
        ("PodRefused", quota("pods", "1", "4", "4"), "team is exhausted (pods: 4 of 4 used); wait for other pods"),
        ("PodRefused", quota("requests.nvidia.com/gpu", "8", "0", "4"), "8 is needed; lower spec.resources (--gpus)"),
        ("ClaimRefused", quota("requests.storage", "10Gi", "95Gi", "100Gi"), "delete claims that you no longer need"),
        ("ClaimRefused", quota("requests.storage", "10Gi", "0", "500Mi"), "(--storage-size)"),
        (
            "PodRefused",
            "failed quota: team: must specify limits.memory for: runtime,trainer; requests.cpu for: runtime,trainer",
            "only pods that set limits.memory and requests.cpu;",
        ),
        ("PodRefused", "failed quota: team: must specify requests.cpu for: fetch", "them for fetch in spec.template,"),
        ("PodRefused", 'Pod in version "v1" cannot be handled as a Pod: unknown field "spec.x"', "suspend the job"),
        ("PodRefused", "maximum memory usage per Container is 1Gi, but limit is 2Gi", "LimitRange"),
        ("PodRefused", 'error looking up service account ml/x: serviceaccount "x" not found', "serviceAccountName"),
        ("CreateContainerConfigError", 'pod mnist-0: secret "hf" not found', "Secret hf does not exist"),
        ("CreateContainerConfigError", "couldn't find key TOKEN in Secret ml/hf", "Secret hf has no key TOKEN"),
        ("FailedMount", 'MountVolume.SetUp failed for volume "c" : configmap "c" not found', "ConfigMap c does not"),
    ],
)
def test_other_causes(reason: str, message: str, expected: str) -> None:
    (advice,) = explain_pending(reason, message, {})
    assert expected in advice


def test_runtime_image_is_not_blamed_on_the_job() -> None:
    message = f"pod mnist-0: init container {INIT_CONTAINER}: Back-off pulling image"
    (advice,) = explain_pending("ImagePullBackOff", message, {"image": "mine"})
    assert "runtimeImage.pullSecrets" in advice and "mine" not in advice


def test_unbound_claim_advice_fits_the_claim() -> None:
    def explain(**volume: Any) -> str:
        return explain_pending("WaitingForVolume", "", {"checkpoint": {"volume": volume}}, "mnist")[0]

    assert "ReadWriteMany" in explain(size="1Gi") and "default StorageClass" in explain(size="1Gi")
    once = explain(size="1Gi", accessModes=["ReadWriteOnce"], storageClassName="fast")
    assert "StorageClass fast exists" in once and "ReadWrite" not in once
    assert explain(claimName="shared").endswith("(kubectl describe pvc shared)")


@pytest.mark.parametrize("reason", ["WaitingForWorkers", "Preparing"])
def test_no_advice_for_normal_start(reason: str) -> None:
    assert explain_pending(reason, "0 of 3 workers are connected", GPU) == []


def test_repeated_mount_problem_is_reported() -> None:
    raw = event(pod("mnist", 0), "FailedMount", "failed to sync secret cache: timed out", kind="Warning")
    assert is_routine_warning(Event(raw), Job(job()))
    assert not is_routine_warning(Event(raw | {"count": 9}), Job(job()))
