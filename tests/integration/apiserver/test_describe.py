"""Tests what kubectl prints for a Trainer job that has recovered from a deleted pod."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from disttrain.sdk.job import Job
from disttrain_contract.agent_protocol import AgentState, Report
from disttrain_contract.messages import (
    Checkpoint,
    Instrumentation,
    Progress,
    RecoveryMode,
    RecoveryReport,
    Restore,
    SnapshotReport,
    Training,
)
from disttrain_operator.kube.kinds import JOBS
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import SimulatedAgent

pytestmark = pytest.mark.server

DIGEST = f"sha256:{'5e' * 32}"
TRAINING = Training(script="train.py", key="call-1")
CHECKPOINT = Checkpoint(
    step=40,
    digest=DIGEST,
    path="/checkpoints/first/checkpoints/call-0001/step-00000040",
    incarnation=1,
    time="2030-01-01T00:00:00Z",
    bytes=526492,
    seconds=0.43,
)
CHECKED = ("weights and buffers", "optimizer state", "other training state", "data position", "replicas")


async def train(harness: OperatorHarness, agents: list[SimulatedAgent], incarnation: int, step: int) -> Job:
    """Report a step as the ranks of a Trainer do, and return the job once its status has that step."""
    driver = harness.driver
    for agent in agents:
        await driver.until(
            lambda a=agent: a.assignment and a.assignment.membership and a.assignment.incarnation == incarnation
        )
    attached = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY, not_recoverable=())
    report = Report(incarnation=incarnation, state=AgentState.RUNNING, instrumentation=attached, has_snapshot=True)
    agents[1].send_report(report)

    async def has_started() -> bool:
        return bool((await driver.job("first"))["status"]["workers"]["active"])

    await driver.until(has_started)  # Rank zero cannot restore before the others have started.
    progress = Progress(
        step=step,
        total_steps=1000,
        epoch=0,
        loss=2.31,
        steps_per_second=7.3,
        samples_per_second=117.0,
        metrics={"grad_norm": 1.07, "learning_rate": 0.002},
        snapshot=SnapshotReport(step=step - 3, every_seconds=2.0, pause_seconds=0.02, bytes=526492),
    )
    if incarnation == 1:
        report = replace(report, restore=Restore(step=0, source="none", training=TRAINING), checkpoint=CHECKPOINT)
    else:
        checks = RecoveryReport(step=45, checked=CHECKED, repeated_steps=3)
        report = replace(
            report, restore=Restore(step=45, source="memory", training=TRAINING), recovery=checks, previous_step=48
        )
    agents[0].send_report(replace(report, progress=progress))

    async def poll() -> Job | None:
        job = Job(await driver.api.get(JOBS, "team", "first"))
        return job if job.state == "Running" and job.status.progress and job.status.progress.step == step else None

    return await driver.until(poll)


async def test_kubectl_shows_a_recovery(harness: OperatorHarness) -> None:
    driver, kubectl = harness.driver, harness.server.kubectl

    async def start_worker(index: int) -> SimulatedAgent:
        pod = await driver.start_pod(f"first-{index}", image_id=f"trainer@{DIGEST}")
        harness.agents.append(SimulatedAgent(lambda: [operator.stream_port], await driver.token(pod)))
        return harness.agents[-1]

    operator = harness.start_operator()
    await harness.submit("first", checkpoint={"volume": {"size": "20Gi"}})
    agents = [await start_worker(0), await start_worker(1)]
    await train(harness, agents, 1, 48)
    kubectl("delete", "pod", "first-1", "-n", "team", "--force", "--wait=false")
    await agents[1].stop()
    await driver.until(lambda: agents[0].assignment.incarnation == 2)
    agents[0].send_report(Report(incarnation=2, state=AgentState.IDLE, has_snapshot=True))
    agents[1] = await start_worker(1)
    await train(harness, agents, 2, 50)
    await train(harness, agents, 2, 90)

    described = kubectl("describe", "dtj", "first", "-n", "team")
    shown = described[described.index("\nStatus:") :].strip()
    print(shown)
    for line in ("Step: +90", "Loss: +2.31", "Cause: +pod first-1 was deleted", "Lost Steps: +3", "Eta Seconds:"):
        assert re.search(line, shown)
    stored = {
        "attempts": "0",
        "members": "[0,1]",
        "checkpoint.lastCommitted.digest": DIGEST,
        "checkpoint.lastCommitted.path": CHECKPOINT.path,
        "recovery.last.pod": "first-1",
        "recovery.checks.checked[*]": " ".join(CHECKED),
        "recovery.checks.repeatedSteps": "3",
        "recovery.snapshot.bytes": "526492",
        "goodput.timeline[-1].category": "productive",
    }
    template = "|".join(f"{{.status.{path}}}" for path in stored)
    printed = kubectl("get", "dtj", "first", "-n", "team", "-o", f"jsonpath={template}")
    assert dict(zip(stored, printed.split("|"), strict=True)) == stored
