"""Starts real agents whose task is replaced by `fakes.rank`, so that they need no torch."""

from __future__ import annotations

import os
from collections.abc import Callable

from disttrain_contract.env import RunConfig
from support.command_lines import command_line
from support.harness.agent_process import AgentProcess, children
from support.harness.agent_server import pod

USE_FAKE_WORKER = """
from disttrain_runtime.agent.launching import launch
launch.WORKER_MODULE = "support.fakes.rank"
launch.select_preload_modules = lambda run, path: (launch.WORKER_MODULE,)
"""
TASK = RunConfig(entrypoint="stands.for:a_task", processes_per_worker=2, grace_seconds=6.0)
UID = pod("a").uid
SLEEPING_RANK = "import os, time; print('up', os.getpid(), flush=True); time.sleep(100)"


def start_task(standalone_agent: Callable[[RunConfig], AgentProcess], program: str, **options: object) -> AgentProcess:
    os.environ["DISTTRAIN_PROGRAM"] = program
    try:
        return standalone_agent(TASK).start(before=USE_FAKE_WORKER, **options)  # type: ignore[arg-type]
    finally:
        del os.environ["DISTTRAIN_PROGRAM"]


def find_fork_servers(agent: AgentProcess) -> list[int]:
    """Return the PIDs of the agent's fork servers."""
    return [p for p in children(agent.pid) if b"forkserver.server" in command_line(p)]


REPORT_MEMORY_MODE = """
import os, signal, socket
from disttrain_contract.messages import Instrumentation, RecoveryMode
from disttrain_contract.rank_protocol import RankEvent, encode_rank_message
control = socket.socket(fileno=os.dup(int(os.environ['DISTTRAIN_REPORT_FD'])))
mode = Instrumentation(integration='Task', recovery=RecoveryMode.MEMORY)
control.send(encode_rank_message(RankEvent.INSTRUMENTATION, mode))
"""
TRAINING_RANK = (
    REPORT_MEMORY_MODE
    + """
from disttrain_runtime.rank.heartbeat import Phase, Heartbeat
heartbeat = Heartbeat.from_env(os.environ)
for step in range(4): heartbeat.enter(Phase.LOADING, step)
print('files', len(os.environ['DISTTRAIN_SHARD_FILES'].split(':')))
print('up', os.getpid(), flush=True)
while True: signal.pause()
"""
)


def find_lines(agent: AgentProcess, start: str) -> list[str]:
    """Return the rest of each output line that begins with `start`."""
    return [line.removeprefix(start).strip() for line in agent.output.splitlines() if line.startswith(start)]
