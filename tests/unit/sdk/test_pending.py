"""Tests that the advice for a pending pod fits its cause. The messages are those of Kubernetes."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain.sdk import Event, Job
from disttrain.sdk.pending import explain_pending, is_routine_warning
from disttrain_contract.names import INIT_CONTAINER
from support.api_objects import event, job, pod

PREEMPTION = " no new claims to deallocate, preemption: 0/3 nodes are available: 3 Insufficient ephemeral-storage."
GPU = {"resources": {"limits": {"nvidia.com/gpu": 2}}}
CONTROL_PLANE = "1 node(s) had untolerated taint {node-role.kubernetes.io/control-plane: }"
NO_GPU = f"{CONTROL_PLANE}, 2 Insufficient nvidia.com/gpu"
SELECTOR = "3 node(s) didn't match Pod's node affinity/selector"


def explain_scheduler(reasons: str, spec: dict[str, Any]) -> list[str]:
    message = f"pod mnist-0: 0/3 nodes are available: {reasons}.{PREEMPTION}"
    return explain_pending("Unschedulable", message, spec, "mnist")


@pytest.mark.parametrize(
    ("reasons", "spec", "expected"),
    [
        (NO_GPU, GPU, "if no node offers nvidia.com/gpu at all, add nodes with GPUs and install the NVIDIA device"),
        ("3 Insufficient memory", {"resources": {"requests": {"memory": "1Ti"}}}, "memory (each worker requests 1Ti)"),
        ("3 Insufficient cpu", {}, "lower spec.resources (--cpus)"),
        ("3 node(s) had untolerated taint {pool: research}", {}, "if it may run there, add them to spec.tolerations"),
        ("3 node(s) had untolerated taint(s)", {}, "spec.tolerations (kubectl describe nodes lists them)"),
        (SELECTOR, {"nodeSelector": {"disk": "ssd"}}, "do not match spec.nodeSelector (disk=ssd)"),
    ],
)
def test_scheduler(reasons: str, spec: dict[str, Any], expected: str) -> None:
    (advice,) = explain_scheduler(reasons, spec)
    assert expected in advice


@pytest.mark.parametrize("reasons", [CONTROL_PLANE, "3 node(s) had untolerated taint {node.kubernetes.io/not-ready: }"])
def test_no_advice_to_tolerate_system_taints(reasons: str) -> None:
    assert explain_scheduler(reasons, {}) == []


def test_nodes_that_almost_fit_come_first() -> None:
    reasons = f"{SELECTOR}, 1 node(s) had untolerated taint {{a: b}}, 1 Insufficient cpu, 1 Insufficient amd.com/gpu"
    advice = explain_scheduler(reasons, {"nodeSelector": {"x": "y"}})
    expected = ("the AMD device plugin", "free cpu", "nodes do not match", "nodes have taints")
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
