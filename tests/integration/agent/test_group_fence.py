"""Tests that an agent without a connection kills its ranks once another pod has taken its place."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import Assignment
from disttrain_runtime.agent.group_fence import POLL_SECONDS, GroupFence
from support.harness.agent_process import AgentProcess, is_alive, make_assignment, python, until
from support.harness.agent_server import Rig, pod

SAVES_ON_SIGTERM = python(
    "import signal, time\n"
    "signal.signal(signal.SIGTERM, lambda *_: print('saving', flush=True))\n"
    "print('up', flush=True)\n"
    "time.sleep(100)\n"
)


async def start_ranks(rig: Rig, agent: AgentProcess) -> list[int]:
    await rig.until(lambda: rig.hub.assign(pod("a").uid, make_assignment(1)))
    await until(lambda: agent.output.count("] up") == 2)
    return agent.ranks


async def disconnect(rig: Rig, agent: AgentProcess) -> None:
    agent.write_token("expired")
    rig.hub.drop_all()
    await until(lambda: "not connected to the operator" in agent.output)


async def test_successor_ends_the_old_ranks(
    rig: Rig, connected_agent: Callable[..., AgentProcess], tmp_path: Path
) -> None:
    old = connected_agent(SAVES_ON_SIGTERM).start()
    ranks = await start_ranks(rig, old)
    await disconnect(rig, old)
    (tmp_path / "b").mkdir()
    new = AgentProcess(
        tmp_path / "b", SAVES_ON_SIGTERM, old.worker.operator_url, rig.certificates.ca, tmp_path / "volume"
    )
    new.write_token("token-of-b")
    try:
        new.configure(worker_index=1).start()
        await rig.until(lambda: rig.view("b").connected)
        assert all(map(is_alive, ranks))
        rig.hub.assign(pod("b").uid, replace(make_assignment(2), group_rank=0))
        await until(lambda: not any(map(is_alive, ranks)))
    finally:
        new.cleanup()
    await until(lambda: "has begun start 2 without this pod" in old.output)
    assert "saving" not in old.output


@pytest.mark.parametrize(("job_uid", "is_stopping"), [("job-uid", True), ("earlier-job", False)])
async def test_other_announcements_end_no_ranks(
    rig: Rig, connected_agent: Callable[..., AgentProcess], tmp_path: Path, job_uid: str, is_stopping: bool
) -> None:
    """A pod that knows of the next incarnation may be saving for it."""
    agent = connected_agent(replace(SAVES_ON_SIGTERM, grace_seconds=60.0)).start()
    ranks = await start_ranks(rig, agent)
    if is_stopping:
        rig.hub.assign(pod("a").uid, Assignment(job_uid="job-uid", incarnation=2, group_rank=0, planned=True))
        await until(lambda: "saving" in agent.output)
    await disconnect(rig, agent)
    GroupFence(job_dir := tmp_path / "volume" / "mnist", job_uid, lambda _: None).announce(2)
    await until(lambda: list(job_dir.rglob(".disttrain-start")))
    await asyncio.sleep(4 * POLL_SECONDS)
    assert all(map(is_alive, ranks))
