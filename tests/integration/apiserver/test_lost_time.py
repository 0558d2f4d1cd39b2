"""Tests the goodput of a job with a real agent whose operator is killed."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from disttrain_contract.env import RunConfig
from disttrain_operator.core.workers.step_times import REPORT_DELAY
from disttrain_operator.kube.kinds import Raw
from support.harness.agent_process import AgentProcess, until
from support.harness.operator_harness import OperatorHarness
from support.harness.operator_process import OperatorProcess

pytestmark = [pytest.mark.server, pytest.mark.torch]

SCRIPT = """
import os, pathlib, time, torch
folder, incarnation = pathlib.Path(os.environ["FOLDER"]), os.environ["DISTTRAIN_INCARNATION"]
optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1)
while not (folder / f"train-{incarnation}").exists():
    time.sleep(0.05)
while (folder / f"train-{incarnation}").exists():
    optimizer.step()
    (folder / f"trained-{incarnation}").touch()
    time.sleep(0.05)
(folder / "stopped").touch()
time.sleep(4)
raise TimeoutError
"""


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[AgentProcess]:
    process = AgentProcess(tmp_path, RunConfig(command=(sys.executable, "-c", SCRIPT), processes_per_worker=1))
    yield process
    process.cleanup()


async def test_outage_counts_as_what_the_job_did(harness: OperatorHarness, agent: AgentProcess) -> None:
    port = harness.start_operator().stream_port
    job = await harness.submit("mnist", workers=1)
    pod = await harness.driver.start_pod("mnist-0")
    agent.write_token(await harness.driver.token(pod))
    agent.configure(job_uid=job["metadata"]["uid"], operator_url=f"ws://127.0.0.1:{port}").start()

    async def wait_for_activity(category: str) -> Raw:
        async def poll() -> Raw | None:
            ledger = (await harness.driver.job("mnist")).get("status", {}).get("goodput", {})
            return ledger if ledger.get("current") == category and "lastStepTime" in ledger else None

        return await harness.driver.until(poll)

    async def end_outage(marker: str, seconds: float) -> datetime:
        """Start an operator `seconds` after the script has created a file, and return when that was seen."""
        await until((agent.folder / marker).exists, marker, seconds=120)
        seen = datetime.now(UTC)  # noqa: TID251
        await asyncio.sleep(seconds)
        harness.operators.append(OperatorProcess(harness.server, harness.folder, port=port))
        return seen

    def get_start(ledger: Raw, category: str) -> datetime:
        return datetime.fromisoformat(next(e["start"] for e in ledger["timeline"][::-1] if e["category"] == category))

    (agent.folder / "train-1").touch()
    await wait_for_activity("productive")
    harness.operators.pop().end()
    (agent.folder / "train-1").unlink()
    stopped = await end_outage("stopped", 5)
    ledger = await wait_for_activity("recovering")
    assert (get_start(ledger, "detecting") - stopped).total_seconds() < 3, "not from the error, 4 s after the last step"

    await until(lambda: "start 2: started" in agent.output, "the restart", seconds=120)
    harness.operators.pop().end()
    (agent.folder / "train-2").touch()
    resumed = await end_outage("trained-2", REPORT_DELAY.total_seconds())
    ledger = await wait_for_activity("productive")
    assert get_start(ledger, "recomputing") < resumed + REPORT_DELAY, "not from the operator's return"
