"""Tests an upgrade and a rollback of the chart under a running job, and of the operator during a recovery."""

from __future__ import annotations

import asyncio
import io
import subprocess
import tarfile
from pathlib import Path

import pytest
import yaml

from dev.cluster.paths import current_paths
from dev.cluster.toolchain import read_linked_version
from dev.cluster.versions import PREBUILT_VERSION
from disttrain_operator.kube.kinds import JOBS
from support.harness import apiserver
from support.harness.apiserver import OPERATOR, REPOSITORY, ApiServer
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import OperatorProcess
from support.helm import CHART, Helm

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]

PREVIOUS = "123cfcef79d19b741c850fddee49faedfdf8127a"
"""Version 0.3.0, the last one without `status.controller`."""
OLDEST = "d165d53e0585c43ded1e49c4b4339f17b2136d65"
"""This version has no node scores and no goodput breakdown, and it writes a different status."""


@pytest.fixture(
    scope="module", params=[PREVIOUS, pytest.param(OLDEST, marks=pytest.mark.more)], ids=["previous", "oldest"]
)
def older(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Extract the operator's code at an earlier commit."""
    commit = request.param
    if commit == OLDEST and read_linked_version(current_paths()) == PREBUILT_VERSION:
        pytest.skip("this version needs streaming lists, which the prebuilt etcd lacks; the part server-1.37 runs it")
    packed = subprocess.run(
        ["git", "-C", str(REPOSITORY), "archive", commit, "operator", "trainer_image", "helm"],
        capture_output=True,
        check=False,
    )
    if packed.returncode:
        pytest.skip(f"the history does not reach back to {commit[:8]}: git fetch --unshallow")
    folder = tmp_path_factory.mktemp("older")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(folder)
    return folder


async def replace_operator(harness: OperatorHarness, code: Path) -> None:
    """Kill the current operator, and wait until one that runs `code` is the leader."""
    if harness.operators:
        harness.operators.pop().end()
    operator = OperatorProcess(harness.server, harness.folder, code=code)
    harness.operators.append(operator)
    assert await harness.wait_for_leader() is operator, operator.log.read_text()


async def test_upgrade_and_rollback_charge_each_failure_once(harness: OperatorHarness, older: Path) -> None:
    await replace_operator(harness, older)
    agents = await harness.run_job("mnist")
    uids = {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")}
    for incarnation, next_version in ((1, REPOSITORY), (2, older)):
        harness.fail_rank(agents[incarnation % 2], incarnation)

        async def is_recorded(beyond: int = incarnation) -> bool:
            return int((await harness.driver.job("mnist"))["status"]["incarnation"]) > beyond

        await harness.driver.until(is_recorded)
        assert (await harness.driver.job("mnist"))["status"]["attempts"] == incarnation
        await replace_operator(harness, next_version)
        await harness.form_group("mnist", agents, incarnation + 1)
    status = (await harness.driver.job("mnist"))["status"]
    # The older operator cannot read status.controller, so its budget begins again, without the failure in progress.
    assert (status["incarnation"], status["attempts"], status["recovery"]["count"]) == (3, 0, 2)
    assert {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")} == uids


class ReleaseServer(ApiServer):
    """A server on which the operator uses the service account of the installed release."""

    def kubeconfig(self, user: str) -> Path:
        file = super().kubeconfig(user)
        if user == OPERATOR:
            config = yaml.safe_load(file.read_text())
            token = self.kubectl("create", "token", "disttrain", "-n", "disttrain-system")
            config["users"][0]["user"]["token"] = token.strip()
            file.write_text(yaml.safe_dump(config))
        return file


@pytest.mark.more
@pytest.mark.parametrize("older", [PREVIOUS], ids=["previous"], indirect=True)
async def test_chart_upgrade_and_rollback_keep_the_group(older: Path, tmp_path: Path) -> None:
    apiserver.require_binaries()
    with apiserver.run_empty_server(tmp_path) as empty:
        server = ReleaseServer(empty.folder, empty.port, empty.members, empty.api)
        helm, harness = Helm(server.kubeconfig("admin"), "disttrain-system"), OperatorHarness(server, tmp_path)
        helm("install", "disttrain", str(older / "helm" / "disttrain"), "--create-namespace")
        apiserver.create_job_namespace(server)
        certificate = helm.read_secret("disttrain-tls")
        try:
            await replace_operator(harness, older)
            agents = await harness.run_job("mnist")
            uids = {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")}
            changes = ((("upgrade", "disttrain", str(CHART)), REPOSITORY), (("rollback", "disttrain"), older))
            for incarnation, (command, code) in enumerate(changes, start=1):
                assignments = [agent.assignment for agent in agents]
                await asyncio.to_thread(helm, *command)
                await replace_operator(harness, code)
                await harness.driver.until(lambda: harness.operators[-1].count("agents_connected") == 2, 30)
                assert [agent.assignment for agent in agents] == assignments, "the ranks are not interrupted"
                assert (await harness.driver.job("mnist"))["status"]["incarnation"] == incarnation
                assert helm.read_secret("disttrain-tls") == certificate
                harness.fail_rank(agents[incarnation % 2], incarnation)
                await harness.form_group("mnist", agents, incarnation + 1)
            assert {pod["metadata"]["uid"] for pod in await harness.driver.pods("mnist")} == uids
            assert "clustertrainruntimes" in server.kubectl("get", "crd"), "a rollback keeps the administrator's work"
        finally:
            for agent in harness.agents:
                await agent.stop()
            for operator in harness.operators:
                operator.end()
            await harness.driver.api.__aexit__()


@pytest.mark.more
@pytest.mark.parametrize("older", [PREVIOUS], ids=["0.3.0"], indirect=True)
@pytest.mark.parametrize("upgrades_crd", [True, False])
async def test_upgrade_keeps_the_failure_budget(harness: OperatorHarness, older: Path, upgrades_crd: bool) -> None:
    driver = harness.driver

    async def install_crd(code: Path) -> None:
        harness.server.kubectl("apply", "--server-side", "-f", str(code / "helm/disttrain/files/crds"))

        async def is_served() -> bool:
            return ("controller" in (await driver.api.get(JOBS, "team", "probe"))["status"]) == (code == REPOSITORY)

        await driver.until(is_served)

    await harness.submit("probe", suspend=True)
    try:
        await install_crd(older)
        await replace_operator(harness, older)
        agents = await harness.run_job("mnist", recovery={"budget": {"failures": 2}})
        harness.fail_rank(agents[1], 1)
        await harness.form_group("mnist", agents, 2)
        before = (await driver.job("mnist"))["status"]
        if upgrades_crd:
            await install_crd(REPOSITORY)
        await replace_operator(harness, REPOSITORY)
        harness.fail_rank(agents[0], 2)
        await harness.form_group("mnist", agents, 3)

        after = (await driver.job("mnist"))["status"]
        assert (after["attempts"], after["recovery"]["charged"][:-1]) == (2, before["recovery"]["charged"])
        assert after["startTime"] == before["startTime"]
        assert after["recovery"]["history"][0]["failedAt"] == before["recovery"]["last"]["failedAt"]
        assert ("attempts" in (await driver.api.get(JOBS, "team", "mnist"))["status"]) != upgrades_crd
        await driver.terminate_pod("mnist-1", 3)
        assert (await harness.condition("mnist", "Failed", "True"))["reason"] == "BudgetExhausted"
    finally:
        await install_crd(REPOSITORY)
