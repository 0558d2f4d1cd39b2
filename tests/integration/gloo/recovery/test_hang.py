"""Whole agents with real groups of three ranks: one hangs, and the right one is found, shown and ended."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.support.harness.agent_process import AgentProcess, until
from tests.support.harness.agent_server import Rig, pod

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Failure
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import Parallelism, StrategyConfig
from support.harness.agents import (
    UID,
    StartAgent,
    assignment,
    latest_report,
    rank_processes,
    start_connected,
    wait_for_stall,
)

pytestmark = [pytest.mark.torch, pytest.mark.timeout(180)]


async def failure_of(agent: AgentProcess) -> Failure:
    """How it ended."""
    await until(lambda: "failed: " in agent.output, "a failure", seconds=90)
    assert await agent.wait_for_exit() == 137, agent.output
    words = agent.termination_report
    assert words.state is AgentState.FAILED and words.failure is not None, agent.output
    assert words.failure.failure_class is FailureClass.HANG, agent.output
    return words.failure


def loader_of(rank: int) -> int:
    """The process that fetches its batches: the rank's only child, as long as it is not rank 0."""
    found = [p for task in Path(f"/proc/{rank}/task").iterdir() for p in (task / "children").read_text().split()]
    (loader,) = map(int, found)
    return loader


def stacks(tmp_path: Path) -> str:
    logs = tmp_path / "volume" / "mnist" / "logs" / "incarnation-0001"
    return "".join(file.read_text() for file in sorted(logs.glob("stacks-*.txt")))


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("fault", "function"),
    [("holds", "hold_the_interpreter"), ("loops", "loop_for_ever"), ("sleeps", "sleep_for_ever")],
)
async def test_the_rank_that_hangs_is_named_with_the_line_it_hangs_in(
    start: StartAgent, tmp_path: Path, fault: str, function: str
) -> None:
    failure = await failure_of(start(f"--fault={fault}"))
    assert (failure.rank, failure.step) == (1, 30)
    assert failure.stall is not None and failure.stall.phase is Phase.FORWARD
    assert f"in {function} (faulty_tasks.py:" in failure.message
    assert failure.traceback.splitlines()[-1].endswith(f"in {function}")
    assert (
        "are in " in failure.message
        and "/mnist/logs/incarnation-0001/stacks-0.txt and the pod's log" in failure.message
    )
    text = stacks(tmp_path)
    assert text.startswith("rank 1: hung after step 30") and "---- rank 0\n" in text and "---- rank 2\n" in text
    assert text.count("_engine_run_backward") == 2, "where the other two wait for it"


@pytest.mark.more
async def test_a_stopped_rank_is_named_and_the_ranks_that_wait_for_it_are_not(
    start: StartAgent, tmp_path: Path
) -> None:
    agent = start("--pause=0.01")
    await until(lambda: "] step 1/" in agent.output, "the first step", seconds=90)
    time.sleep(1.0)  # some steps: the first few are given more time
    os.kill(rank_processes(agent)[2], signal.SIGSTOP)
    failure = await failure_of(agent)
    assert failure.rank == 2 and failure.stall is not None and failure.stall.stopped
    assert "stopped (state T)" in failure.message
    assert "in main" in failure.traceback, "where it stood"
    assert set(failure.traceback.splitlines()) <= set(stacks(tmp_path).splitlines())


@pytest.mark.more
async def test_a_rank_that_computes_where_others_wait_for_it_is_named(start: StartAgent) -> None:
    """All three are in their backward pass; one of them is busy."""
    failure = await failure_of(start("--fault=backward", "--rank=2"))
    assert failure.rank == 2 and failure.stall is not None and failure.stall.busy
    assert failure.stall.phase is Phase.BACKWARD and "in loop_for_ever" in failure.message


SHARED = StrategyConfig(parallelism=Parallelism(tensor=2))
"""Two ranks compute each layer together."""


@pytest.mark.more
async def test_who_waits_in_its_forward_pass_for_a_rank_whose_storage_is_slow_is_left_alone(start: StartAgent) -> None:
    agent = start("--fault=late", "--steps=60", processes=2, strategy=SHARED)
    await until(lambda: "exiting: " in agent.output, "the end", seconds=90)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.more
async def test_a_rank_that_computes_for_ever_in_a_pass_that_others_share_is_named(start: StartAgent) -> None:
    failure = await failure_of(start("--fault=loops", processes=2, strategy=SHARED))
    assert failure.rank == 1 and "in loop_for_ever" in failure.message
    assert failure.stall is not None and failure.stall.busy


@pytest.mark.more
async def test_a_rank_whose_loader_is_stuck_is_named(start: StartAgent) -> None:
    """Without a limit of the job's own that takes a minute: the storage of the data may be slow."""
    agent = start("--loaders=1", "--pause=0.01", timeout=3.0)
    await until(lambda: "] step 1/" in agent.output, "the first step", seconds=90)
    time.sleep(4.0)  # some steps: until one was timed, a rank has five minutes
    os.kill(loader_of(rank_processes(agent)[2]), signal.SIGSTOP)
    failure = await failure_of(agent)
    assert failure.rank == 2 and failure.stall is not None and failure.stall.phase is Phase.LOADING


@pytest.mark.more
async def test_a_loader_that_is_killed_is_the_failure_of_its_rank(start: StartAgent) -> None:
    agent = start("--loaders=1", "--pause=0.01")
    await until(lambda: "] step 1/" in agent.output, "the first step", seconds=90)
    loader = loader_of(rank_processes(agent)[1])
    os.kill(loader, signal.SIGKILL)
    await until(lambda: "failed: " in agent.output, "a failure", seconds=90)
    assert await agent.wait_for_exit() == 1, agent.output
    failure = agent.termination_report.failure
    assert failure is not None and (failure.rank, failure.failure_class) == (1, FailureClass.CODE)
    ways = (
        f"DataLoader worker (pid {loader}) is killed by signal: Killed",
        f"DataLoader worker (pid(s) {loader}) exited unexpectedly",
        "a loader process was killed",
    )  # by where it is heard
    assert any(way in failure.traceback for way in ways), agent.output


@pytest.mark.more
async def test_a_rank_that_is_stopped_for_a_moment_goes_on(start: StartAgent) -> None:
    agent = start("--steps=400", "--pause=0.01")
    await until(lambda: "] step 1/" in agent.output, "the first step", seconds=90)
    rank = rank_processes(agent)[1]
    os.kill(rank, signal.SIGSTOP)
    time.sleep(0.7)
    os.kill(rank, signal.SIGCONT)
    await until(lambda: "exiting: " in agent.output, "the end", seconds=90)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.more
async def test_after_a_hang_the_group_goes_on_from_the_memory_of_those_who_waited(start: StartAgent, rig: Rig) -> None:
    agent = start_connected(start, rig, "--fault=loops")
    await until(lambda: rig.hub.assign(UID, assignment(1)), "the agent")
    await until(lambda: (r := latest_report(rig, 1)) and r.failure, "the failure", seconds=90)
    report = latest_report(rig, 1)
    assert report is not None and report.failure is not None
    assert report.failure.failure_class is FailureClass.HANG and report.failure.rank == 1
    rig.hub.assign(UID, assignment(2))
    await until(lambda: (r := latest_report(rig, 2)) and r.restore, "the next group", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.restore is not None
    assert (report.restore.source, report.restore.step) == ("survivor", 30)
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.more
async def test_where_the_ranks_of_other_pods_waited_for_the_one_that_hangs_is_kept_too(
    start: StartAgent, rig: Rig, tmp_path: Path
) -> None:
    """Its agent ends it, and their group breaks before their own agent has anybody to blame."""
    agents = {w: start_connected(start, rig, "--fault=sleeps", processes=1, worker=w) for w in "ab"}
    first, second = (assignment(n, workers=2, processes=1) for n in (1, 2))
    await until(lambda: all([rig.hub.assign(pod(w).uid, first) for w in agents]), "both agents")
    await until(lambda: (r := latest_report(rig, 1, "b")) and r.failure, "the failure", seconds=90)
    await until(lambda: (r := latest_report(rig, 1, "a")) and r.failure, "its victim")
    for w in agents:
        rig.hub.assign(pod(w).uid, second)
    await until(lambda: "[agent] rank 0: waited for other ranks after step 30" in agents["a"].output, "its stacks")
    await until(lambda: "---- rank 0\n" in stacks(tmp_path), "the same on the volume")
    assert "---- rank 1\n" in stacks(tmp_path) and "_engine_run_backward" in stacks(tmp_path)
    await until(lambda: all("exiting: " in a.output for a in agents.values()), "the end", seconds=60)


@pytest.mark.more
async def test_a_group_whose_culprit_cannot_be_told_is_ended_by_the_operator_and_then_it_can(
    start: StartAgent, rig: Rig
) -> None:
    """All three are in their backward pass and seem to wait; one of them will not even hear that its group is over."""
    agent = start_connected(start, rig, "--fault=deaf")
    assert (await wait_for_stall(rig)).step == 30
    rig.hub.assign(UID, assignment(2))
    await until(lambda: latest_report(rig, 2), "the next incarnation")
    report = latest_report(rig, 2)
    assert report is not None and report.stall is None and not report.waiting, "what it waited for was the last group's"
    await until(lambda: (r := latest_report(rig, 2)) and r.failure, "the failure", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.failure is not None
    assert report.failure.failure_class is FailureClass.HANG and report.failure.rank == 1
    rig.hub.assign(UID, assignment(3))
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output


@pytest.mark.more
async def test_ranks_that_wait_for_each_other_are_shown_where_they_stood_and_go_on(
    start: StartAgent, rig: Rig, tmp_path: Path
) -> None:
    """They disagree on what comes next, so none of them is to blame for what an agent can see."""
    agent = start_connected(start, rig, "--fault=asks")
    assert "backward" in (await wait_for_stall(rig)).traceback
    rig.hub.assign(UID, assignment(2))
    await until(lambda: (r := latest_report(rig, 2)) and r.restore, "the next group", seconds=60)
    report = latest_report(rig, 2)
    assert report is not None and report.restore is not None
    assert (report.restore.source, report.restore.step) == ("survivor", 30)
    text = stacks(tmp_path)
    assert text.count("---- rank ") == 3 and text.count("in recv\n") == 1, (
        "the one that asks, and the two that exchange"
    )
    await until(lambda: "exiting: " in agent.output, "the end", seconds=60)
    assert await agent.wait_for_exit() == 0, agent.output
