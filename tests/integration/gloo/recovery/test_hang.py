"""Tests that real agents find the rank that hangs in a group of three, and report it with its stack."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

pytest.importorskip("torch")

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_contract.strategy import Parallelism, StrategyConfig
from support.harness.agent_process import AgentProcess, until
from support.harness.agent_server import Rig, pod
from support.harness.agents import (
    UID,
    StartAgent,
    assignment,
    latest_report,
    rank_processes,
    start_connected,
    wait_for_stall,
)

pytestmark = pytest.mark.torch

TIMEOUT = 3.0
"""By default, a rank that is not stopped would get two minutes or more."""


async def start_group(start: StartAgent, rig: Rig, *args: str, processes: int = 3, **options: Any) -> AgentProcess:
    agent = start(*args, url=f"wss://localhost:{rig.port}", ca=rig.certificates.ca, processes=processes, **options)
    await until(lambda: rig.hub.assign(UID, assignment(1, processes=processes)), "the agent")
    return agent


async def wait_for_hang(rig: Rig, worker: str = "a") -> Stall:
    """Wait until the agent reports a hung rank, which it must leave running."""
    await until(
        lambda: (r := latest_report(rig, 1, worker)) and r.stall and r.stall.severity is Severity.HUNG, seconds=90
    )
    report = latest_report(rig, 1, worker)
    assert report is not None and report.stall is not None and report.failure is None
    return report.stall


def find_loader(rank: int) -> int:
    """Return the PID of a rank's loader process, which is its only child unless it is rank 0."""
    children = [p for task in Path(f"/proc/{rank}/task").iterdir() for p in (task / "children").read_text().split()]
    (loader,) = map(int, children)
    return loader


def read_stacks(tmp_path: Path) -> str:
    logs = tmp_path / "volume" / "mnist" / "logs" / "start-0001"
    return "".join(file.read_text() for file in sorted(logs.glob("stacks-*.txt")))


async def test_hung_rank_is_reported_with_its_stack(start: StartAgent, rig: Rig, tmp_path: Path) -> None:
    function = "deadlock_with_gil"
    await start_group(start, rig, "--fault=deadlock", timeout=TIMEOUT)
    stall = await wait_for_hang(rig)
    assert (stall.rank, stall.step) == (1, 30)
    assert stall.phase is Phase.FORWARD
    assert f"in {function} (faulty.py:" in stall.message
    assert stall.traceback.splitlines()[-1].endswith(f"in {function}")
    assert stall.location.startswith("faulty.py:")
    await until(lambda: read_stacks(tmp_path), "the stacks on the volume")
    text = read_stacks(tmp_path)
    assert text.startswith("rank 1: hung after step 30") and "---- rank 0\n" in text and "---- rank 2\n" in text
    assert text.count("_engine_run_backward") == 2, "where the other two wait for it"


async def test_stopped_rank_is_blamed(start: StartAgent, rig: Rig, tmp_path: Path) -> None:
    agent = await start_group(start, rig, "--pause=0.01")
    await until(lambda: "disttrain: step 1/" in agent.output, "the first step", seconds=90)
    os.kill(rank_processes(agent)[2], signal.SIGSTOP)
    stall = await wait_for_hang(rig)
    assert stall.rank == 2 and stall.stopped
    assert "stopped (state T)" in stall.message
    assert not stall.location
    rig.hub.assign(UID, assignment(2))
    await until(lambda: read_stacks(tmp_path), "the stacks on the volume")
    own = read_stacks(tmp_path).split("---- rank ")[1]
    assert own.startswith("2\n") and "disttrain_runtime" in own, "where it stood"


TENSOR_PARALLEL = StrategyConfig(parallelism=Parallelism(tensor=2))
"""Tensor parallelism, where ranks wait for each other in the forward pass."""


async def test_waiting_for_slow_loader_of_peer_is_no_hang(start: StartAgent) -> None:
    agent = start("--fault=late", "--steps=60", processes=2, strategy=TENSOR_PARALLEL)
    await until(lambda: "exiting: " in agent.output, "the end", seconds=90)
    assert await agent.wait_for_exit() == 0 and "hung after" not in agent.output, agent.output


async def test_busy_rank_is_blamed_under_tensor_parallelism(start: StartAgent, rig: Rig) -> None:
    await start_group(start, rig, "--fault=spin", timeout=TIMEOUT, processes=2, strategy=TENSOR_PARALLEL)
    stall = await wait_for_hang(rig)
    assert stall.rank == 1 and "in loop_forever" in stall.message
    assert stall.busy


async def test_rank_with_stuck_loader_is_blamed(start: StartAgent, rig: Rig) -> None:
    agent = await start_group(start, rig, "--loaders=1", "--pause=0.01", timeout=3.0)
    await until(lambda: "disttrain: step 1/" in agent.output, "the first step", seconds=90)
    await asyncio.sleep(4.0)  # Until a step has been timed, the default limits apply.
    os.kill(find_loader(rank_processes(agent)[2]), signal.SIGSTOP)
    stall = await wait_for_hang(rig)
    assert stall.rank == 2 and stall.phase is Phase.LOADING


async def test_killed_loader_fails_its_rank(start: StartAgent) -> None:
    agent = start("--loaders=1", "--pause=0.01")
    await until(lambda: "disttrain: step 1/" in agent.output, "the first step", seconds=90)
    loader = find_loader(rank_processes(agent)[1])
    os.kill(loader, signal.SIGKILL)
    await until(lambda: "failed: " in agent.output, "a failure", seconds=90)
    assert await agent.wait_for_exit() == 1, agent.output
    failure = agent.termination_report.failure
    assert failure is not None and (failure.rank, failure.failure_class) == (1, FailureClass.CODE)
    messages = (
        f"DataLoader worker (pid {loader}) is killed by signal: Killed",
        f"DataLoader worker (pid(s) {loader}) exited unexpectedly",
        "a loader process was killed",
    )  # The message depends on where the rank notices it.
    assert any(message in failure.traceback for message in messages), agent.output


async def test_stacks_of_waiting_pods_are_saved(start: StartAgent, rig: Rig, tmp_path: Path) -> None:
    """The group may end before the other pod's agent sees a stall."""
    agents = {w: start_connected(start, rig, "--fault=sleep", timeout=TIMEOUT, processes=1, worker=w) for w in "ab"}
    first, second = (assignment(n, workers=2, processes=1) for n in (1, 2))
    await until(lambda: all([rig.hub.assign(pod(w).uid, first) for w in agents]), "both agents")
    await wait_for_hang(rig, "b")
    for w in agents:
        rig.hub.assign(pod(w).uid, second)
    await until(lambda: "[agent] rank 0: waited for other ranks after step 30" in agents["a"].output, "its stacks")
    await until(lambda: "---- rank 0\n" in read_stacks(tmp_path), "the same on the volume")
    assert "---- rank 1\n" in read_stacks(tmp_path) and "_engine_run_backward" in read_stacks(tmp_path)
    await until(lambda: all("exiting: " in a.output for a in agents.values()), "the end", seconds=60)


async def test_restart_ends_rank_that_holds_gil(start: StartAgent, rig: Rig) -> None:
    """All three seem to wait in their backward pass, but one can no longer run a signal handler."""
    agent = start_connected(start, rig, "--fault=backward_deadlock", timeout=TIMEOUT)
    assert (await wait_for_stall(rig)).step == 30
    rig.hub.assign(UID, assignment(2))
    await until(lambda: latest_report(rig, 2), "the next incarnation")
    report = latest_report(rig, 2)
    assert report is not None and report.stall is None and not report.waiting, "the stall belonged to the old group"
    await until(lambda: (r := latest_report(rig, 2)) and r.restore, "the next group", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.restore is not None
    assert (report.restore.source, report.restore.step) == ("memory", 30)
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.parametrize(
    ("fault", "frame", "blamed"),
    [("backward_blocked", r"faulty\.py.* in backward\n", 1), ("backward_recv", r"in recv\n", None)],
)
async def test_deadlocked_ranks_are_dumped_and_recover(
    start: StartAgent, rig: Rig, tmp_path: Path, fault: str, frame: str, blamed: int | None
) -> None:
    """Rank 1 misses an all-reduce. It is blamed unless its stack or the flight recorder shows a receive."""
    agent = start_connected(start, rig, f"--fault={fault}", timeout=TIMEOUT)
    stall = await wait_for_stall(rig)
    assert "backward" in stall.traceback
    assert stall.collective.startswith("gloo:all_")
    records_receives = Version(metadata.version("torch")) >= Version("2.16")
    assert (stall.rank if stall.is_absent else None) == (None if records_receives else blamed)
    rig.hub.assign(UID, assignment(2))
    await until(lambda: (r := latest_report(rig, 2)) and r.restore, "the next group", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.restore is not None
    assert (report.restore.source, report.restore.step, report.restore.digest) == ("memory", 30, "")
    text = read_stacks(tmp_path)
    assert text.count("---- rank ") == 3 and len(re.findall(frame, text)) == 1, (
        "one rank receives while the other two all-reduce"
    )
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output
