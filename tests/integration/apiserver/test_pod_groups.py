"""Tests Kubernetes' own PodGroups with the API server and the scheduler of Kubernetes 1.37."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from dev.cluster.paths import current_paths
from dev.cluster.versions import KUBE
from disttrain_operator.core.model import GangScheduler
from disttrain_operator.kube.kinds import POD_GROUPS, PODS
from support.harness import apiserver
from support.harness.apiserver import BETA_MUTATING_POLICIES, ApiServer
from support.harness.control_plane import create_node, run_scheduler
from support.harness.operator_harness import OperatorHarness

pytestmark = [pytest.mark.server, pytest.mark.release]

GATE = "--feature-gates=GenericWorkload=true"
ONE_CPU = {"limits": {"cpu": "1", "memory": "1Gi"}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    """Run Kubernetes 1.37 with PodGroups, whichever version the local cluster uses."""
    apiserver.require_binaries()
    binary, folder = current_paths().tool(KUBE.name, KUBE.version), tmp_path_factory.mktemp("pod-groups")
    if not binary.exists():
        pytest.skip("Kubernetes 1.37 is not compiled: `make test-release` runs this test")
    for name in KUBE.links:
        (folder / name).symlink_to(binary)

    def edit_command(command: list[str]) -> list[str]:
        flags = [flag for flag in command[1:] if flag not in BETA_MUTATING_POLICIES]
        return [str(folder / "kube-apiserver"), *flags, GATE, "--runtime-config=scheduling.k8s.io/v1beta1=true"]

    with apiserver.run_server(folder, edit_command=edit_command) as instance, run_scheduler(instance, folder, GATE):
        yield instance


async def list_placed(harness: OperatorHarness, job: str) -> list[str]:
    return [pod["metadata"]["name"] for pod in await harness.driver.pods(job) if "nodeName" in pod["spec"]]


async def wait_until_placed(harness: OperatorHarness, job: str, count: int) -> None:
    async def poll() -> bool:
        return len(await list_placed(harness, job)) == count

    await harness.driver.until(poll)


async def wait_until_unschedulable(harness: OperatorHarness, job: str) -> str:
    """Return the message once it has the cause, which the scheduler gives for only one pod of the group."""

    async def poll() -> str | None:
        ready = await harness.condition(job, "WorkersReady", "False")
        return (
            ready["message"] if ready["reason"] == "Unschedulable" and "Insufficient cpu" in ready["message"] else None
        )

    return str(await harness.driver.until(poll))


async def get_group(harness: OperatorHarness, job: str) -> dict[str, Any]:
    return await harness.driver.api.get(POD_GROUPS[GangScheduler.KUBERNETES], "team", job)


async def test_scheduler_places_all_pods_or_none(harness: OperatorHarness) -> None:
    harness.start_operator()
    kubectl = harness.server.kubectl
    kubectl("create", "priorityclass", "high", "--value=10", "--preemption-policy=Never")
    kubectl("create", "priorityclass", "usual", "--value=5", "--global-default")
    create_node(harness.server, "node-1", cpu="2")
    await harness.submit("first", workers=3, resources=ONE_CPU, priorityClassName="high")
    assert "PodGroup first needs 3 pods at once" in await wait_until_unschedulable(harness, "first")
    assert not await list_placed(harness, "first")
    create_node(harness.server, "node-2", cpu="2")
    await wait_until_placed(harness, "first", 3)

    await harness.submit("second", workers=3, resources=ONE_CPU)
    await wait_until_unschedulable(harness, "second")
    assert not await list_placed(harness, "second"), "one pod would fit"
    assert "gang" not in (await harness.driver.job("second"))["status"], "it holds nothing that it should release"

    # A replacement is placed by itself.
    old = (await harness.driver.api.get(PODS, "team", "first-1"))["metadata"]["uid"]
    await harness.driver.api.delete(PODS, "team", "first-1", old, grace=0)
    await wait_until_placed(harness, "first", 3)
    replacement = await harness.driver.api.get(PODS, "team", "first-1")
    assert replacement["metadata"]["uid"] != old and replacement["spec"]["schedulingGroup"]["podGroupName"] == "first"

    # An elastic job starts with its minimum.
    spec = {"elastic": {"minWorkers": 1, "maxWorkers": 3}, "recovery": {"allowBatchChange": True}}
    await harness.submit("elastic", workers=3, resources=ONE_CPU, **spec)
    await wait_until_placed(harness, "elastic", 1)

    # The group's priority is immutable, so an edit needs a new group. The controller would remove the finalizer.
    kubectl("patch", "dtj/second", "-n", "team", "--type=merge", "-p", '{"spec": {"suspend": true}}')
    await harness.condition("second", "Suspended", "True")
    no_finalizers = '{"metadata": {"finalizers": null}}'

    def remove_finalizer() -> bool:
        return "NotFound" in kubectl(
            "patch", "podgroup/second", "-n", "team", "--type=merge", "-p", no_finalizers, check=False
        )

    await harness.driver.until(remove_finalizer)
    edit = '{"spec": {"suspend": false, "workers": 2, "priorityClassName": "high"}}'
    kubectl("patch", "dtj/second", "-n", "team", "--type=merge", "-p", edit)
    create_node(harness.server, "node-3", cpu="4")
    await wait_until_placed(harness, "second", 2)
    assert (await get_group(harness, "second"))["spec"]["priorityClassName"] == "high"


async def test_pod_outside_group_gets_replacement_outside_group(
    harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Gang scheduling is enabled under a job. In the new group, its replacement would wait for two more pods."""
    create_node(harness.server, "node-4", cpu="8")
    with monkeypatch.context() as patch:
        patch.setenv("DISTTRAIN_GANG_SCHEDULER", "none")
        earlier = harness.start_operator()
    await harness.submit("mnist", workers=3)
    await wait_until_placed(harness, "mnist", 3)
    earlier.end(hard=False)
    old = (await harness.driver.api.get(PODS, "team", "mnist-1"))["metadata"]["uid"]
    await harness.driver.api.delete(PODS, "team", "mnist-1", old, grace=0)
    harness.start_operator("operator-1")
    await wait_until_placed(harness, "mnist", 3)
    assert "schedulingGroup" not in (await harness.driver.api.get(PODS, "team", "mnist-1"))["spec"]
