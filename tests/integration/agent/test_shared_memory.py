"""Tests that named shared memory and semaphores are removed however a rank ends, as they are under torchrun."""

from __future__ import annotations

import os
import signal
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from disttrain.local import shim
from disttrain_contract.env import RunConfig
from support.fakes.task_agent import UID, find_lines
from support.harness.agent_process import AgentProcess, is_alive, make_assignment, until
from support.harness.agent_server import Rig

MakeAgent = Callable[[RunConfig], AgentProcess]
SHM = Path("/dev/shm")
PROGRAM = """
import multiprocessing, os, signal, sys, time
from multiprocessing import resource_tracker, shared_memory
segment = shared_memory.SharedMemory(sys.argv[1], create=True, size=4096)
lock = multiprocessing.get_context("spawn").Lock()
if os.fork() == 0:  # Like a loader's worker, it keeps the tracker waiting.
    time.sleep(100)
{setup}
print("up", os.getpid(), resource_tracker._resource_tracker._pid, "sem." + lock._semlock.name[1:], flush=True)
time.sleep(100)
"""
TORCH_PROGRAM = """
import time, torch
torch.multiprocessing.set_sharing_strategy("file_system")
tensor = torch.ones(4).share_memory_()
print("up", tensor.untyped_storage()._share_filename_cpu_()[1].decode()[1:], flush=True)
time.sleep(100)
"""
IN_SHIM = ("bash", "-c", 'exec "$@" < <(sleep 100)', "bash", sys.executable, shim.__file__)
"""The shim runs for as long as its standard input is open."""


@pytest.fixture
def segment() -> Iterator[Path]:
    path = SHM / f"test-{uuid.uuid4().hex}"
    yield path
    path.unlink(missing_ok=True)


def configure(program: str, segment: Path, shell: str = 'exec "$@"') -> RunConfig:
    command = ("sh", "-c", shell, "sh", sys.executable, "-c", program, segment.name)
    return RunConfig(command=command, processes_per_worker=1, grace_seconds=6.0)


async def wait_for_rank(agent: AgentProcess, count: int) -> list[str]:
    await until(lambda: len(find_lines(agent, "[rank 0] up")) == count or "Traceback" in agent.output)
    assert "Traceback" not in agent.output, agent.output
    return find_lines(agent, "[rank 0] up")[-1].split()


async def start_incarnation(agent: AgentProcess, rig: Rig, incarnation: int) -> list[str]:
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(incarnation, processes=1)))
    return await wait_for_rank(agent, incarnation)


@pytest.mark.parametrize(
    ("setup", "shell"),
    [
        pytest.param("", 'exec "$@"', id="terminated"),
        pytest.param("signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), 9))", 'exec "$@"', id="crashed"),
        pytest.param("if os.fork() == 0: os.setsid(); os.fork(); time.sleep(100)", 'exec "$@"', id="daemons"),
        pytest.param("signal.signal(signal.SIGTERM, signal.SIG_IGN)", 'exec "$@"', id="killed"),
        pytest.param("signal.signal(signal.SIGTERM, signal.SIG_IGN)", '"$@"; true', id="shell"),
    ],
)
async def test_restart_removes_shared_memory(
    connected_agent: MakeAgent, rig: Rig, segment: Path, setup: str, shell: str
) -> None:
    agent = connected_agent(configure(PROGRAM.format(setup=setup), segment, shell)).start(wrap=IN_SHIM)
    _, tracker, semaphore = await start_incarnation(agent, rig, 1)
    await start_incarnation(agent, rig, 2)
    assert segment.exists() and not (SHM / semaphore).exists() and not is_alive(int(tracker))
    await kill_agent(agent)
    assert not segment.exists()


async def kill_agent(agent: AgentProcess) -> None:
    """Kill the agent below the shim, as when a local worker is lost."""
    os.kill(agent.ranks[-1], signal.SIGKILL)
    await agent.wait_for_exit()


async def test_stuck_tracker_is_killed_before_restart(connected_agent: MakeAgent, rig: Rig, segment: Path) -> None:
    before = "from disttrain_runtime.agent.ranks import supervisor; supervisor.TRACKER_SECONDS = 0.2\n"
    agent = connected_agent(configure(PROGRAM.format(setup=""), segment)).start(wrap=IN_SHIM, before=before)
    _, tracker, semaphore = await start_incarnation(agent, rig, 1)
    os.kill(int(tracker), signal.SIGSTOP)
    segment.unlink()
    (SHM / semaphore).unlink()
    await start_incarnation(agent, rig, 2)
    assert agent.output.index("killing a resource tracker") < agent.output.index("start 2: started")
    await until(lambda: not is_alive(int(tracker)))
    assert segment.exists()
    await kill_agent(agent)


@pytest.mark.torch
async def test_restart_removes_only_own_tensors(connected_agent: MakeAgent, rig: Rig, segment: Path) -> None:
    agent = connected_agent(configure(TORCH_PROGRAM, segment)).start(wrap=IN_SHIM)
    (first,) = await start_incarnation(agent, rig, 1)
    segment.touch()
    (second,) = await start_incarnation(agent, rig, 2)
    await until(lambda: not (SHM / first).exists(), "the first tensor to be removed")
    assert (SHM / second).exists()
    await kill_agent(agent)
    assert not (SHM / second).exists() and segment.exists()
