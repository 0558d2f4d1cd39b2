"""Tests that the real kubectl and Helm wait for a job's outcome, with the examples of docs/jobs.md."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
import yaml

from dev.cluster.paths import current_paths
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Progress
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.kube.kinds import PODS
from support.documentation import DOCS, ROOT, list_code_blocks, read_marked_blocks
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent
from support.helm import Helm

pytestmark = pytest.mark.server

BLOCKS = read_marked_blocks(DOCS / "jobs.md")
JOB = BLOCKS["pipeline-job"]
(WORKFLOW,) = list_code_blocks(ROOT / "examples" / "workflows" / "README.md", "yaml")
NAN = Finding(failure_class=FailureClass.NON_FINITE, step=1, message="the weights are NaN after step 1")


def finish(agents: list[SimulatedAgent], incarnation: int, non_finite: Finding | None = None) -> None:
    for agent in agents:
        agent.send_report(Report(incarnation=incarnation, state=AgentState.FINISHED, finding=non_finite))


def write_chart(folder: Path, manifest: str) -> str:
    (folder / "chart" / "templates").mkdir(parents=True)
    (folder / "chart" / "Chart.yaml").write_text("apiVersion: v2\nname: train\nversion: 1.0.0\n")
    (folder / "chart" / "templates" / "job.yaml").write_text(manifest)
    return str(folder / "chart")


@pytest.mark.parametrize(("non_finite", "code"), [(None, 0), (NAN, 1)], ids=["succeeded", "failed"])
async def test_kubectl_waits_for_outcome(
    harness: OperatorHarness, tmp_path: Path, non_finite: Finding | None, code: int
) -> None:
    config = yaml.safe_load(harness.server.kubeconfig("admin").read_text())
    config["contexts"][0]["context"]["namespace"] = "team"
    (tmp_path / "config").write_text(yaml.safe_dump(config))
    (tmp_path / "job.yaml").write_text(JOB)
    env = os.environ | {"KUBECONFIG": "config", "PATH": f"{current_paths().bin}{os.pathsep}{os.environ['PATH']}"}
    harness.start_operator()
    commands = BLOCKS["wait"]
    with subprocess.Popen(["bash", "-ec", commands], cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as shell:
        try:
            agents = await harness.start_agents("train")
            await harness.form_group("train", agents, 1)
            pod = await harness.driver.api.get(PODS, "team", "train-0")
            assert pod["metadata"]["annotations"]["karpenter.sh/do-not-disrupt"] == "true"
            assert shell.poll() is None
            finish(agents, 1, non_finite)
            output, _ = await asyncio.to_thread(shell.communicate, timeout=120)
        finally:
            shell.kill()
    assert (shell.returncode, "condition met" in output) == (code, True)


async def test_helm_waits_until_job_succeeds(harness: OperatorHarness, tmp_path: Path) -> None:
    helm = Helm(harness.server.kubeconfig("admin"), "team")
    workflow_job = yaml.safe_load(WORKFLOW)["spec"]["templates"][0]["resource"]["manifest"]
    chart = write_chart(tmp_path, workflow_job.replace("{{workflow.name}}", "train"))

    async def check_in_progress(detail: str) -> None:
        error = await asyncio.to_thread(helm, "upgrade", "-i", "good", chart, "--wait", "--timeout=3s", fails=True)
        assert "status: InProgress" in error and detail in error, error

    def suspend(value: str) -> None:
        patch = f'{{"spec": {{"suspend": {value}}}}}'
        harness.server.kubectl("patch", "dtj", "train", "-n", "team", "--type=merge", "-p", patch)

    await check_in_progress("latest observed generation is 0")
    suspend("true")
    harness.start_operator()
    await harness.condition("train", "Suspended", "True")
    await check_in_progress("(Suspended)")
    suspend("false")
    agents = await harness.start_agents("train")
    await harness.form_group("train", agents, 1)
    for rank, agent in enumerate(agents):
        stall = Stall(step=1, phase=Phase.BETWEEN_STEPS, seconds=30.0, observed=True, rank=rank)
        agent.send_report(Report(incarnation=1, state=AgentState.RUNNING, progress=Progress(step=1), stall=stall))
    await harness.warning("train", "Stuck")
    await check_in_progress("(Stuck)")
    harness.fail_rank(agents[1], 1)
    await harness.condition("train", "Running", "False")
    await check_in_progress("(Restarting)")
    await harness.form_group("train", agents, 2)

    waiting = asyncio.create_task(asyncio.to_thread(helm, "upgrade", "-i", "good", chart, "--wait"))
    finish(agents, 2)
    assert "STATUS: deployed" in await waiting


async def test_helm_reports_failed_job(harness: OperatorHarness, tmp_path: Path) -> None:
    helm = Helm(harness.server.kubeconfig("admin"), "team")
    harness.start_operator()
    chart = write_chart(tmp_path, JOB)
    waiting = asyncio.create_task(asyncio.to_thread(helm, "install", "bad", chart, "--wait", fails=True))
    agents = await harness.start_agents("train")
    await harness.form_group("train", agents, 1)
    finish(agents, 1, NAN)
    error = await waiting
    assert "status: Failed" in error and NAN.message in error and "deadline exceeded" not in error, error
