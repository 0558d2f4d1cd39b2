"""Tests the node records and `disttrain nodes` with the chart's permissions, and avoidance with the real scheduler."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain.cli import main
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_operator.kube.kinds import CONFIG_MAPS, PODS
from disttrain_operator.manifests.node_history import read_history
from support.harness.apiserver import ApiServer, render_template
from support.harness.control_plane import create_node, run_scheduler
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server


@pytest.fixture(autouse=True)
def node(server: ApiServer) -> Iterator[None]:
    objects = [*render_template("node-records"), *render_template("client-config")]
    server.apply(*objects)
    create_node(server, "node-1", cpu="8")
    yield
    server.kubectl("delete", "-f", "-", text="\n".join(map(json.dumps, objects)))
    server.kubectl("delete", "nodes", "--all")


async def test_record_outlives_job_and_operator_until_cleared(
    harness: OperatorHarness, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, kubectl = harness.driver, harness.server.kubectl

    def run_nodes(*args: str) -> str:
        assert main.run(["nodes", *args, f"--kubeconfig={harness.server.kubeconfig('admin')}"]) == 0
        return capsys.readouterr().out

    async def is_shared() -> bool:
        history = read_history(await driver.api.get(CONFIG_MAPS, "disttrain-system", "disttrain-nodes"))
        return any(record.was_not_ready for record in history.records)

    async def is_node_avoided_by(job: str) -> bool:
        await harness.submit(job, workers=1)
        return "affinity" in (await driver.until(lambda: driver.api.get(PODS, "team", f"{job}-0")))["spec"]

    monkeypatch.setenv("DISTTRAIN_UNHEALTHY_CONDITIONS", "KernelDeadlock")
    operator = harness.start_operator()
    await harness.run_job("first")
    kubectl("patch", "pod/first-1", "-n=team", "--subresource=status", "-p", '{"status": {"reason": "NodeLost"}}')
    not_ready = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
    kubectl("patch", "node/node-1", "--subresource=status", "-p", json.dumps(not_ready))
    await driver.until(is_shared)
    kubectl("delete", "dtj/first", "-n=team")
    operator.end(hard=False)

    operator = harness.start_operator()
    assert await is_node_avoided_by("second")
    assert [line.split()[:2] for line in run_nodes().splitlines()[1:]] == [["node-1", "(all)"], ["node-1", "team"]]
    assert operator.count('node_failure_score{node="node-1"}') > 0.5
    assert run_nodes("clear", "node-1") == "cleared 1 record\n"
    await driver.until(lambda: 'node="node-1"' not in operator.get("/metrics"))
    assert not await is_node_avoided_by("third") and not run_nodes()
    assert 'resource="configmaps",verb="update"' not in operator.get("/metrics")


@pytest.mark.parametrize("expected", ["node-2", "node-1"])
async def test_job_leaves_preferred_node_if_there_is_another(
    harness: OperatorHarness, tmp_path: Path, expected: str
) -> None:
    create_node(harness.server, "node-2", cpu="8" if expected == "node-2" else "0")
    preference = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["node-1"]}]}
    affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": preference}] * 3}
    harness.start_operator()
    await harness.submit("ecc", workers=1, template={"spec": {"affinity": {"nodeAffinity": affinity}}})
    await harness.form_group("ecc", await harness.start_agents("ecc", 1), 1)
    (first,) = await harness.driver.pods("ecc")
    failure = Failure(rank=0, local_rank=0, exit_code=1, failure_class=FailureClass.HARDWARE, message="ECC error")
    with run_scheduler(harness.server, tmp_path):
        harness.agents[0].send_report(Report(incarnation=1, state=AgentState.FAILED, failure=failure))
        assert await harness.wait_for_successor("ecc", first) == expected
