"""Tests jobs under the real KAI scheduler, on three nodes of two cores that have no kubelet."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, Failure, Progress
from disttrain_operator.core.model import GangScheduler
from disttrain_operator.kube.kinds import POD_GROUPS
from support.harness.apiserver import ApiServer, render_rbac, render_template
from support.harness.control_plane import create_node, run_controllers
from support.harness.kai import run_kai
from support.harness.operator_harness import OperatorHarness
from support.harness.scheduled_jobs import create_claim, make, occupy_node, run_job, wait_for_node

pytestmark = [pytest.mark.server, pytest.mark.release]

WHOLE_NODE = {"requests": {"cpu": "1500m"}}
"""Fits once on node-1 and on node-2, and not beside the neighbor on node-3."""


@pytest.fixture(scope="module")
def topology(server: ApiServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run KAI, and return the name of the chart's Topology."""
    folder = tmp_path_factory.mktemp("kai")
    with run_kai(server.kubeconfig("admin"), folder), run_controllers(server, folder, "garbage-collector"):
        api = "--api-versions=kai.scheduler/v1alpha1/Topology"
        (rendered,) = render_template("kai-topology", "--set=gang.scheduler=kai", api)
        server.apply(rendered, make("scheduling.k8s.io/v1", "PriorityClass", "urgent", value=75))
        server.apply(*render_rbac("gang.scheduler=kai"))
        for number in (1, 2, 3):
            create_node(server, f"node-{number}", cpu="2")
        yield rendered["metadata"]["name"]
    server.kubectl("delete", "nodes,pv", "--all", "--wait=false")
    server.kubectl("delete", "priorityclass", "urgent")
    server.apply(*render_rbac())


@pytest.fixture(autouse=True)
def operator(harness: OperatorHarness, topology: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the operator and a neighbor on node-3, because KAI packs pods onto the fullest node."""
    settings = {"SCHEDULER": "kai", "NODE_TOPOLOGY": topology, "TIMEOUT": "20", "RECOVERY_TIMEOUT": "3600"}
    for name, value in settings.items():
        monkeypatch.setenv(f"DISTTRAIN_GANG_{name}", value)
    harness.start_operator()
    occupy_node(harness.server, "node-3")


async def test_job_leaves_faulty_node(harness: OperatorHarness) -> None:
    (agent,) = await run_job(harness, "ecc", 1)
    (first,) = await harness.driver.pods("ecc")
    assert first["spec"]["nodeName"] == "node-3"
    failure = Failure(rank=0, local_rank=0, exit_code=1, failure_class=FailureClass.HARDWARE, message="ECC error")
    agent.send_report(Report(incarnation=1, state=AgentState.FAILED, failure=failure))
    assert await harness.wait_for_successor("ecc", first) != "node-3"


async def test_gang_finds_one_node_with_room(harness: OperatorHarness) -> None:
    checkpoint = create_claim(harness.server, "block", "ReadWriteOnce")
    await harness.submit("onenode", checkpoint=checkpoint, resources={"requests": {"cpu": "700m"}})
    assert await wait_for_node(harness, "onenode-0") == await wait_for_node(harness, "onenode-1") != "node-3"


async def test_only_preemptible_job_is_preempted(harness: OperatorHarness) -> None:
    await run_job(harness, "victim", 1, resources=WHOLE_NODE)
    template = {"metadata": {"labels": {"kai.scheduler/preemptibility": "non-preemptible"}}}
    await run_job(harness, "kept", 1, resources=WHOLE_NODE, template=template)
    group = await harness.driver.api.get(POD_GROUPS[GangScheduler.KAI], "team", "kept")
    assert group["spec"]["preemptibility"] == "non-preemptible"

    await harness.submit("urgent", workers=1, resources=WHOLE_NODE, template={"spec": {"priorityClassName": "urgent"}})
    deleted = "--for=jsonpath={.metadata.deletionTimestamp}"
    await asyncio.to_thread(harness.server.kubectl, "wait", "pod/victim-0", "-n=team", deleted, "--timeout=55s")
    await asyncio.sleep(1)  # A kubelet needs at least that long to stop a pod.
    await harness.driver.terminate_pod("victim-0", 143)
    assert "preempted by higher priority" in (await harness.condition("victim", "Running", "False"))["message"]


async def test_saved_job_that_loses_its_room_frees_the_rest(harness: OperatorHarness) -> None:
    volume = create_claim(harness.server, "shared", "ReadWriteMany")
    saved = Checkpoint(step=9, digest="d", path="p", incarnation=1, time="2030-01-01T00:00:00Z")
    for agent in await run_job(harness, "full", 2, resources=WHOLE_NODE, checkpoint=volume):
        agent.send_report(Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=9), checkpoint=saved))
    occupy_node(harness.server, await wait_for_node(harness, "full-1"))
    harness.server.kubectl("delete", "pod/full-1", "-n=team", "--wait=false")
    await harness.driver.terminate_pod("full-1", 143)
    assert (await harness.condition("full", "Admitted", "False"))["reason"] == "PodsReleased"
