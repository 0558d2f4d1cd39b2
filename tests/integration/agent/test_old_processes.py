"""Tests that new ranks wait for the children of the old ones, which keep the old ranks' GPU memory allocated."""

from __future__ import annotations

import os
import signal
from dataclasses import replace

from support.fakes.task_agent import UID, find_lines
from support.harness.agent_process import AgentProcess, make_assignment, python, until
from support.harness.agent_server import Rig

PROGRAM = """
import fcntl, os, signal, time
signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
device = open(os.environ["FOLDER"] + "/device", "w")
try:
    fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)  # Like GPU memory, it is held until the last descriptor closes.
    state = "free"
except BlockingIOError:
    state = "held"
if (worker := os.fork()) == 0:
    os.setsid()
    print("up", state, os.getpid(), flush=True)
time.sleep(100)
"""
SLOW_EXIT = """
import os, threading, time
from disttrain_runtime.agent.ranks import supervisor
kill, delayed = os.kill, set()
def kill_slowly(pid, number):
    if number != 9 or os.getsid(pid) != pid or pid in delayed:
        return None if pid in delayed else kill(pid, number)
    delayed.add(pid)
    {action}
os.kill = kill_slowly
"""
"""Makes a loader's worker outlast SIGKILL, as a process does while the kernel frees its memory."""


async def restart(agent: AgentProcess, rig: Rig) -> list[list[str]]:
    """Run two incarnations, and return for each whether the device was free, and the PID of the rank's child."""
    for number in (1, 2):
        await rig.until(lambda number=number: rig.hub.assign(UID, make_assignment(number, processes=1)))
        await until(lambda number=number: len(find_lines(agent, "[rank 0] up")) == number)
    return [line.split() for line in find_lines(agent, "[rank 0] up")]


async def test_new_rank_finds_the_device_free(connected_agent, rig: Rig) -> None:
    before = SLOW_EXIT.format(action="threading.Timer(1, kill, (pid, number)).start()")
    agent = connected_agent(replace(python(PROGRAM), processes_per_worker=1)).start(before=before)
    _, (state, worker) = await restart(agent, rig)
    os.kill(int(worker), signal.SIGKILL)
    assert state == "free"


async def test_wait_is_bounded(connected_agent, rig: Rig) -> None:
    before = SLOW_EXIT.format(action="pass") + "supervisor.ORPHAN_SECONDS = 0.2\n"
    agent = connected_agent(replace(python(PROGRAM), processes_per_worker=1)).start(before=before)
    (_, old), (state, new) = await restart(agent, rig)
    for worker in (old, new):
        os.kill(int(worker), signal.SIGKILL)
    assert state == "held" and f"may still hold GPU memory: {old}" in agent.output
