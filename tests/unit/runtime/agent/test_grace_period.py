"""The agent gives the grace period to every process of a command during an orderly stop."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from dataclasses import replace

import pytest
from tests.support.harness.agent_process import AgentProcess, is_alive, python, until
from tests.unit.runtime.agent.test_decide import RULES, failure, go, members, resized, running, stop

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import AgentState, Assignment
from disttrain_runtime.agent.launch import parent_environment
from disttrain_runtime.agent.state_machine import (
    ABANDON_SECONDS,
    Assigned,
    Event,
    Kill,
    RankEnded,
    Start,
    Terminate,
    Terminated,
    Tick,
)

MakeAgent = Callable[[RunConfig], AgentProcess]
STOP_RANKS = Assigned(Assignment(job_uid="job", incarnation=1, group_rank=0, stop_ranks=True))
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


def test_stop_request_gives_grace_period_and_keeps_pod() -> None:
    pod = running()
    assert pod.then(STOP_RANKS) == (Terminate(),)
    deadline = pod.now + RULES.stop_seconds
    assert pod.then(RankEnded(1, failure(1)), after=1) == ()
    assert pod.agent.wake_at() == deadline
    assert pod.then(RankEnded(0, None)) == ()
    assert (pod.state, pod.agent.failure) == (AgentState.IDLE, None)
    assert pod.then(resized(2)) == (Start(members(2), 0),)


@pytest.mark.parametrize("event", [STOP_RANKS, resized(2), stop(1), Terminated()])
def test_orderly_stop_extends_deadline_after_rank_failure(event: Event) -> None:
    pod = running()
    assert pod.then(RankEnded(1, failure(1))) == (Terminate(),)
    assert pod.then(event, after=0.1) == ()
    assert pod.then(Tick(), after=RULES.stop_seconds - 1) == ()
    assert pod.then(Tick(), after=2) == (Kill(),)


def test_later_assignments_keep_deadline() -> None:
    pod = running()
    pod.then(STOP_RANKS)
    deadline = pod.agent.wake_at()
    for event in (resized(2), go(3), resized(4)):
        assert pod.then(event, after=1) == () and pod.agent.wake_at() == deadline


def test_each_incarnation_gets_its_own_deadline() -> None:
    pod = running()
    for event in (resized(2), RankEnded(0, None), RankEnded(1, None), RankEnded(1, failure(1)), go(3)):
        pod.then(event)
    assert pod.agent.wake_at() == pod.now + ABANDON_SECONDS
    pod.then(Terminated())
    assert pod.agent.wake_at() == pod.now + RULES.stop_seconds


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
async def test_child_saves_after_shell_exits(alone: MakeAgent, script: str) -> None:
    command = ("bash", "-c", script, sys.executable, "-c", SLOW_SAVE, "0.3")
    agent = alone(RunConfig(command=command, processes_per_worker=1)).start()
    await until(lambda: "ready" in agent.output)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert "[rank 0] saved\n" in agent.output
    assert agent.termination_report.terminating and agent.termination_report.failure is None


async def test_child_of_exited_shell_is_killed_at_deadline(alone: MakeAgent) -> None:
    command = ("bash", "-c", """trap 'exit 0' TERM; setsid "$0" "$@" & wait""", sys.executable, "-c", SLOW_SAVE, "100")
    agent = alone(RunConfig(command=command, processes_per_worker=1, grace_seconds=1.0)).start()
    await until(lambda: "ready" in agent.output)
    child = int(agent.output.split("ready ")[1].split()[0])
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    assert "killing the ranks" in agent.output and not is_alive(child)


def test_torchrun_timeout_defaults_to_grace_period(alone: MakeAgent) -> None:
    name, worker = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT", alone(replace(python("pass"), grace_seconds=120.0)).worker
    assert parent_environment(worker, 1, {})[name] == "120"
    assert parent_environment(worker, 1, {name: "7"})[name] == "7"


@pytest.mark.more
@pytest.mark.torch
async def test_save_outlasts_torchrun_default_timeout(alone: MakeAgent) -> None:
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--no-python", sys.executable, "-c", SLOW_SAVE, "32")
    command = ("bash", "-c", '"$0" "$@"; true', *torchrun)
    agent = alone(RunConfig(command=command, processes_per_worker=1, grace_seconds=120.0)).start()
    await until(lambda: "ready" in agent.output, seconds=90)
    agent.signal(signal.SIGTERM)
    await until(lambda: "leaving" in agent.output, seconds=90)
    assert "[rank 0] saved\n" in agent.output
