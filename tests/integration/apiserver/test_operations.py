"""Tests that jobs survive what administrators and their tools do to a cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path, PurePosixPath

import pytest

from disttrain_contract import labels, paths
from disttrain_contract.messages import AgentState, Progress, Report
from disttrain_operator.kube.kinds import PODS
from disttrain_runtime.agent.operator_client import OperatorClient, OperatorEndpoint
from support.harness import operator_process
from support.harness.agent_server import make_certificates
from support.harness.apiserver import free_ports
from support.harness.operator_harness import OperatorHarness

pytestmark = [pytest.mark.server, pytest.mark.timeout(600)]


@pytest.mark.more
async def test_running_job_learns_new_ca(
    harness: OperatorHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = harness.driver
    ports = free_ports(2)
    monkeypatch.setattr(operator_process, "free_ports", lambda _: ports)

    def start_with_new_ca(name: str) -> str:
        (folder := tmp_path / name).mkdir()
        made = make_certificates(folder)
        (folder / "ca.crt").write_text(made.ca)
        (folder / "tls.crt").write_text(made.ca)
        made.chain.rename(folder / "tls.key")
        monkeypatch.setenv("DISTTRAIN_TLS_DIR", str(folder))
        harness.start_operator()
        return made.ca

    async def has_status(state: str, step: int) -> bool:
        status = (await driver.job("mnist"))["status"]
        return (status["state"], status.get("progress", {}).get("step"), status["incarnation"]) == (state, step, 1)

    old = start_with_new_ca("old")
    await harness.submit("mnist", workers=1)
    (tmp_path / "token").write_text(await driver.token(await driver.start_pod("mnist-0")))
    step = 8
    client = OperatorClient(
        OperatorEndpoint(f"wss://localhost:{ports[0]}", old, PurePosixPath(tmp_path / "token")),
        lambda: Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=step)),
        on_assignment=lambda _: None,
        on_change=lambda _: None,
    )
    connection = asyncio.create_task(client.run())
    try:
        await driver.until(lambda: has_status("Running", 8), 60)
        await asyncio.to_thread(harness.operators[0].end, hard=False)
        step = 230
        start_with_new_ca("new")
        await driver.until(lambda: has_status("StatusStale", 8))

        annotations = (await driver.api.get(PODS, "team", "mnist-0"))["metadata"]["annotations"]
        (tmp_path / paths.OPERATOR_CA_FILE.name).write_text(annotations[labels.OPERATOR_CA])  # As the kubelet does.
        await driver.until(lambda: has_status("Running", 230))
    finally:
        connection.cancel()
        await asyncio.gather(connection, return_exceptions=True)


async def test_moved_tag_is_reported(harness: OperatorHarness) -> None:
    driver = harness.driver
    first, second = (f"sha256:{digit * 64}" for digit in "12")
    harness.start_operator()
    await harness.submit("moved")
    await driver.start_pod("moved-0", image_id=f"docker.io/library/trainer@{first}")
    await driver.start_pod("moved-1", image_id=second)  # An image that was loaded onto the node has no repository.
    assert f"{second} in pod moved-1" in (await harness.condition("moved", "SameImage", "False"))["message"]
    assert (await driver.job("moved"))["status"]["image"] == {"name": "trainer:1", "digest": first}
