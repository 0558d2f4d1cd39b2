"""Tests that every process of a command gets the grace period during an orderly stop."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest

from disttrain_contract.env import RunConfig
from disttrain_runtime.agent.launching.launch import build_base_environment
from support.fakes.task_agent import UID
from support.harness.agent_process import AgentProcess, is_alive, make_assignment, python, until
from support.harness.agent_server import Rig

MakeAgent = Callable[[RunConfig], AgentProcess]
SLOW_SAVE = """
import os, signal, sys, time
stop = []
def request_stop(*_):
    stop.append(True)
    if sys.argv[2:] == ["once"]:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        open(os.environ["FOLDER"] + "/received", "w").close()
signal.signal(signal.SIGTERM, request_stop)
print("ready", os.getpid(), flush=True)
while not stop:
    time.sleep(0.01)
time.sleep(float(sys.argv[1]))
print("saved", flush=True)
"""


@pytest.mark.parametrize(
    "script",
    [
        """trap 'kill $!' TERM; "$0" "$@" & wait""",
        """trap 'exit 0' TERM; "$0" "$@" & wait""",
        """trap 'kill $!; until [ -e "$FOLDER/received" ]; do sleep 0.01; done' TERM; "$0" "$@" once & wait""",
        """trap 'exit 0' TERM; "$0" "$@" | cat & wait""",
        """setsid "$0" "$@" & wait""",
    ],
    ids=["forwards", "does-not-forward", "second-signal-kills", "pipeline", "new-session"],
)
async def test_child_saves_after_shell_exits(standalone_agent: MakeAgent, script: str) -> None:
    command = ("bash", "-c", script, sys.executable, "-c", SLOW_SAVE, "0.3")
    agent = standalone_agent(RunConfig(command=command, processes_per_worker=1)).start()
    await until(lambda: "ready" in agent.output)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert "[rank 0] saved\n" in agent.output
    assert agent.termination_report.terminating and agent.termination_report.failure is None


async def test_child_of_exited_shell_is_killed_at_deadline(standalone_agent: MakeAgent) -> None:
    command = ("bash", "-c", """trap 'exit 0' TERM; setsid "$0" "$@" & wait""", sys.executable, "-c", SLOW_SAVE, "100")
    agent = standalone_agent(RunConfig(command=command, processes_per_worker=1, grace_seconds=1.0)).start()
    await until(lambda: "ready" in agent.output)
    child = int(agent.output.split("ready ")[1].split()[0])
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert "killing the ranks" in agent.output and not is_alive(child)


SAVE_THAT_STALLS = """
import os, signal, time
from disttrain_contract.messages import Instrumentation, RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.rank.connection import connect
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
connection = connect()
connection.take_over(Instrumentation(integration="Trainer", recovery=RecoveryMode.CHECKPOINT))
connection.heartbeat.enter(Phase.SAVING)
print("saving", flush=True)
with open(os.environ["FOLDER"] + "/state", "wb", buffering=0) as file:
    remaining = 25
    while remaining:
        os.pwrite(file.fileno(), bytes(2**19), 0)
        time.sleep(0.1)
        remaining -= signal.SIGTERM in signal.sigpending()
print("written", flush=True)
time.sleep(100)
"""


async def test_stopping_rank_saves_until_progress_ends(connected_agent: MakeAgent, rig: Rig) -> None:
    run = replace(python(SAVE_THAT_STALLS), processes_per_worker=1, grace_seconds=2.0)
    agent = connected_agent(run).start()
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1, processes=1)))
    await until(lambda: "saving" in agent.output)  # Slow imports count as a transfer too.
    await until(lambda: (report := rig.hub.report_of(UID).report) and report.transfer_seconds)
    rig.hub.assign(UID, replace(make_assignment(2, processes=1), membership=None, group_rank=0, planned=True))
    await until(lambda: "killing the ranks" in agent.output)
    assert "written" in agent.output


def test_torchrun_timeout_defaults_to_grace_period(standalone_agent: MakeAgent) -> None:
    name, worker = (
        "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
        standalone_agent(replace(python("pass"), grace_seconds=120.0)).worker,
    )
    assert build_base_environment(worker, 1, {})[name] == "120"
    assert build_base_environment(worker, 1, {name: "7"})[name] == "7"


@pytest.mark.torch
async def test_save_outlasts_torchrun_default_timeout(standalone_agent: MakeAgent) -> None:
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--no-python", sys.executable, "-c", SLOW_SAVE, "32")
    command = ("bash", "-c", '"$0" "$@"; true', *torchrun)
    agent = standalone_agent(RunConfig(command=command, processes_per_worker=1, grace_seconds=120.0)).start()
    await until(lambda: "ready" in agent.output, seconds=90)
    agent.signal(signal.SIGTERM)
    await until(lambda: "exiting" in agent.output, seconds=90)
    assert "[rank 0] saved\n" in agent.output
