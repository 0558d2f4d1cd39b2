"""Tests jobs under the real Volcano scheduler, on two nodes of two cores that have no kubelet."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import Checkpoint, Progress
from disttrain_operator.kube.kinds import PODS, Raw
from support.harness.apiserver import ApiServer, render_rbac
from support.harness.control_plane import create_node, run_controllers
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent
from support.harness.scheduled_jobs import create_claim, make, run_job, wait_for_node
from support.harness.volcano import run_volcano

pytestmark = [pytest.mark.server, pytest.mark.release]

WHOLE_NODE = {"requests": {"cpu": "1500m"}}
OWN_NODE = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {labels.JOB: "large"}}}
ANTI_AFFINITY = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [OWN_NODE]}}
TRAINING = Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=9))


@pytest.fixture(scope="module", autouse=True)
def volcano(server: ApiServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("volcano")
    with run_volcano(server, folder), run_controllers(server, folder, "garbage-collector"):
        server.apply(make("scheduling.k8s.io/v1", "PriorityClass", "urgent", value=75))
        server.apply(*render_rbac("gang.scheduler=volcano"))
        for number in (1, 2):
            create_node(server, f"node-{number}", cpu="2")
        yield
    server.kubectl("delete", "nodes,pv", "--all", "--wait=false")
    server.kubectl("delete", "priorityclass", "urgent")
    server.apply(*render_rbac())


def start_operator(harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch, recovery_timeout: int = 3600) -> None:
    for name, value in {"SCHEDULER": "volcano", "TIMEOUT": 10, "RECOVERY_TIMEOUT": recovery_timeout}.items():
        monkeypatch.setenv(f"DISTTRAIN_GANG_{name}", str(value))
    harness.start_operator()


async def list_nodes(harness: OperatorHarness, job: str) -> list[str | None]:
    return [pod["spec"].get("nodeName") for pod in await harness.driver.pods(job)]


async def wait_until_unschedulable(harness: OperatorHarness, job: str) -> str:
    """Return the scheduler's reason, as the job quotes it."""

    async def poll() -> str | None:
        ready = await harness.condition(job, "WorkersReady", "False")
        return ready["message"] if ready["reason"] == "Unschedulable" else None

    return await harness.driver.until(poll)


async def wait_for_deletion(harness: OperatorHarness, job: str) -> Raw:
    """Return the first of the job's pods that is terminating on a node."""

    async def poll() -> Raw | None:
        pods = await harness.driver.pods(job)
        return next((pod for pod in pods if "nodeName" in pod["spec"] and "deletionTimestamp" in pod["metadata"]), None)

    return await harness.driver.until(poll)


async def remove_pod(harness: OperatorHarness, pod: Raw, agents: list[SimulatedAgent]) -> None:
    """End a pod's agent and remove the pod at once."""
    metadata = pod["metadata"]
    await agents[int(metadata["labels"][labels.WORKER_INDEX])].stop()
    await harness.driver.api.delete(PODS, "team", metadata["name"], metadata["uid"], grace=0)


async def check_release(harness: OperatorHarness, job: str, agents: list[SimulatedAgent], rival: str) -> None:
    """Check that the surviving pod gets time to save and frees its node, and that the job returns as a whole."""
    assert (await harness.condition(job, "Admitted", "False", 60))["reason"] == "PodsReleased"
    survivor = await wait_for_deletion(harness, job)
    assert survivor["metadata"]["deletionGracePeriodSeconds"] == survivor["spec"]["terminationGracePeriodSeconds"] > 0
    await remove_pod(harness, survivor, agents)

    await harness.condition(job, "Admitted", "True")
    await wait_until_unschedulable(harness, job)
    assert await list_nodes(harness, job) == [None, None], "one node is free, but the gang must not take it"
    harness.server.kubectl("delete", "-n=team", f"dtj/{rival}", f"pod/{rival}-0", "--grace-period=0", "--force")
    assert {await wait_for_node(harness, f"{job}-{index}") for index in (0, 1)} == {"node-1", "node-2"}
    assert not (await harness.driver.job(job))["status"]["recovery"].get("charged")


@pytest.mark.parametrize(
    "spec",
    [
        pytest.param({"resources": WHOLE_NODE}, id="requests"),
        pytest.param({"template": {"spec": {"affinity": ANTI_AFFINITY}}}, id="no requests"),
        pytest.param({"template": {"spec": {"resources": WHOLE_NODE}}}, id="pod-level requests"),
    ],
)
async def test_gang_is_placed_whole_or_not_at_all(
    harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch, spec: dict[str, Any]
) -> None:
    start_operator(harness, monkeypatch)
    await harness.submit("large", workers=3, **spec)
    assert "needs 3 pods at once" in await wait_until_unschedulable(harness, "large")
    await run_job(harness, "small", 2, resources=WHOLE_NODE)
    assert await list_nodes(harness, "large") == [None] * 3


async def test_younger_job_takes_place_of_lost_pod(harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_operator(harness, monkeypatch, recovery_timeout=20)
    agents = await run_job(harness, "older", 2, resources=WHOLE_NODE)
    await harness.submit("younger", workers=1, resources=WHOLE_NODE)
    await wait_until_unschedulable(harness, "younger")

    lost = await harness.driver.api.get(PODS, "team", "older-1")
    await remove_pod(harness, lost, agents)
    assert await wait_for_node(harness, "younger-0") == lost["spec"]["nodeName"]
    await check_release(harness, "older", agents, "younger")


async def test_preempted_job_saves_and_frees_rest(harness: OperatorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_operator(harness, monkeypatch)
    volume = create_claim(harness.server, "shared", "ReadWriteMany")
    agents = await run_job(harness, "victim", 2, resources=WHOLE_NODE, checkpoint=volume)
    await harness.submit("urgent", workers=1, resources=WHOLE_NODE, template={"spec": {"priorityClassName": "urgent"}})

    evicted = await wait_for_deletion(harness, "victim")
    index = int(evicted["metadata"]["labels"][labels.WORKER_INDEX])
    survivor = agents[1 - index]
    agents[index].send_report(replace(TRAINING, terminating=True))
    await harness.driver.until(lambda: survivor.assignment and survivor.assignment.stop_ranks)
    saved = Checkpoint(step=9, digest="d", path="p", incarnation=1, time="2030-01-01T00:00:00Z")
    survivor.send_report(replace(TRAINING, state=AgentState.STOPPED, checkpoint=saved))
    await harness.driver.terminate_pod(evicted["metadata"]["name"], 143)
    assert "PreemptionByScheduler" in (await harness.condition("victim", "Running", "False"))["message"]
    await agents[index].stop()

    assert await wait_for_node(harness, "urgent-0") == evicted["spec"]["nodeName"]
    await check_release(harness, "victim", agents, "urgent")
