"""Tests real agents that run a task in forked ranks."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState, Assignment
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK
from support.fakes.task_agent import (
    REPORT_MEMORY_MODE,
    SLEEPING_RANK,
    TRAINING_RANK,
    UID,
    find_fork_servers,
    find_lines,
    start_task,
)
from support.harness.agent_process import AgentProcess, children, is_alive, make_assignment, memory_cgroup, until
from support.harness.agent_server import Rig


async def test_task_ranks_are_forked(standalone_agent: Callable[[RunConfig], AgentProcess]) -> None:
    agent = start_task(standalone_agent, "import os; print('child of', os.getppid(), os.environ['LOCAL_RANK'])")
    assert await agent.wait_for_exit() == 0, agent.output
    assert "imported the program's libraries in " in agent.output and "executed" not in agent.output
    assert f"[rank 0] child of {agent.pid} 0\n" in agent.output and f"[rank 1] child of {agent.pid} 1\n" in agent.output


async def test_sigterm_stops_fork_server(standalone_agent: Callable[[RunConfig], AgentProcess]) -> None:
    agent = start_task(standalone_agent, SLEEPING_RANK)
    await until(lambda: agent.output.count("] up ") == 2)
    pids = children(agent.pid)
    assert len(pids) == 3 and find_fork_servers(agent)
    agent.signal(signal.SIGTERM)
    assert await agent.wait_for_exit() == 143
    await until(lambda: not any(map(is_alive, pids)))
    assert agent.termination_report.state is AgentState.STOPPED and agent.termination_report.failure is None


async def test_children_die_with_agent(standalone_agent: Callable[[RunConfig], AgentProcess]) -> None:
    agent = start_task(standalone_agent, SLEEPING_RANK)
    await until(lambda: agent.output.count("] up ") == 2)
    pids = children(agent.pid)
    agent.signal(signal.SIGKILL)
    await agent.wait_for_exit()
    await until(lambda: not any(map(is_alive, pids)), "the kernel to end them")


async def test_forked_rank_oom_is_reported(standalone_agent: Callable[[RunConfig], AgentProcess]) -> None:
    allocate = "import os, time\nif os.environ['RANK'] == '1': x = b'x' * (1 << 30)\ntime.sleep(100)"
    with memory_cgroup(200 * 2**20) as group:
        agent = start_task(
            standalone_agent, allocate, wrap=("sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh")
        )
        assert await agent.wait_for_exit() == 137, agent.output
        await until(lambda: not (group / "cgroup.procs").read_text())
    failure = agent.termination_report.failure
    assert failure and failure.failure_class is FailureClass.OOM and failure.rank == 1


async def test_fork_server_exit_does_not_affect_ranks(
    standalone_agent: Callable[[RunConfig], AgentProcess],
) -> None:
    agent = start_task(standalone_agent, SLEEPING_RANK)
    await until(lambda: agent.output.count("] up ") == 2)
    os.kill(find_fork_servers(agent)[0], signal.SIGKILL)
    await until(lambda: agent.output.count("imported the program's libraries") == 2, "a new fork server")
    ranks = [pid for pid in agent.ranks if pid not in find_fork_servers(agent)]
    assert len(ranks) == 2 and agent.output.count("] up ") == 2
    os.kill(ranks[0], signal.SIGKILL)
    assert await agent.wait_for_exit() == 137
    failure = agent.termination_report.failure
    assert failure and failure.failure_class is FailureClass.SIGNAL


async def test_standby_joins_and_restarts_all_ranks(connected_agent: Callable[..., AgentProcess], rig: Rig) -> None:
    agent = start_task(lambda run: connected_agent(run).configure(worker_index=3, workers=3), TRAINING_RANK)
    await until(lambda: "imported the program's libraries" in agent.output)
    await rig.until(lambda: rig.hub.assign(UID, replace(make_assignment(1), group_rank=0)))
    await until(lambda: agent.output.count("] up ") == 2)
    assert find_lines(agent, "[rank 1] files") == [str(2 * FILES_PER_RANK)]
    os.kill(int(find_lines(agent, "[rank 1] up")[0]), signal.SIGKILL)
    await until(lambda: rig.hub.report_of(UID).report.state is AgentState.FAILED)
    await rig.until(lambda: rig.hub.assign(UID, replace(make_assignment(2), group_rank=0)))
    await until(lambda: agent.output.count("] up ") == 4, "both to be replaced")
    assert "SIGTERM" not in agent.output and "not exited in time" not in agent.output
    await until(lambda: rig.hub.report_of(UID).report.incarnation == 2)
    assert rig.hub.report_of(UID).report.previous_step == 3


LATE_FAILURE = (
    REPORT_MEMORY_MODE
    + """
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
if os.environ['DISTTRAIN_INCARNATION'] == '2':
    os._exit(0)
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print('ready', flush=True)
signal.sigwait([signal.SIGTERM])
if os.environ['RANK'] == '1':
    os._exit(0)
failure = Failure(rank=0, local_rank=0, exit_code=1, failure_class=FailureClass.CODE, message='late failure')
control.send(encode_rank_message(RankEvent.FAILURE, failure))
os._exit(1)
"""
)


async def test_replacement_does_not_inherit_failure(connected_agent: Callable[..., AgentProcess], rig: Rig) -> None:
    """The rank fails after its group has ended, and its replacement succeeds."""
    agent = start_task(connected_agent, LATE_FAILURE)
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1)))
    await until(lambda: agent.output.count("] ready") == 2)
    await rig.until(
        lambda: rig.hub.assign(UID, replace(make_assignment(2), membership=None, group_rank=0, planned=True))
    )
    await until(lambda: not [p for p in agent.ranks if p not in find_fork_servers(agent)], "both ranks to end")
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(2)))
    await until(lambda: "start 2: started 2" in agent.output)
    final_states = (AgentState.FINISHED, AgentState.FAILED)
    await until(lambda: rig.hub.report_of(UID).report.state in final_states, "the second two to end")
    assert rig.hub.report_of(UID).report.state is AgentState.FINISHED, agent.output
    assert await agent.wait_for_exit() == 0 and agent.termination_report.failure is None


SAVING_RANK = (
    REPORT_MEMORY_MODE
    + """
import time
from disttrain_runtime.checkpoint.memory_file import Label, write_label
from disttrain_runtime.rank.heartbeat import Phase, Heartbeat
write_label(os.open(os.environ['DISTTRAIN_SHARD_FILES'].split(':')[0], os.O_RDWR), Label(step=5))
heartbeat = Heartbeat.from_env(os.environ)
heartbeat.enter(Phase.SAVING if os.environ['RANK'] == '0' else Phase.BACKWARD, 5)
print('up', os.getpid(), flush=True)
time.sleep(100)
"""
)


async def test_snapshot_outlives_ranks_until_standby(connected_agent: Callable[..., AgentProcess], rig: Rig) -> None:
    agent = start_task(connected_agent, SAVING_RANK)
    await rig.until(lambda: rig.hub.assign(UID, make_assignment(1)))
    await until(lambda: all(find_lines(agent, f"[rank {rank}] up") for rank in (0, 1)))
    rig.hub.assign(UID, Assignment(job_uid="job-uid", incarnation=2, group_rank=0))
    await until(lambda: "not exited in time" in agent.output, "the saving rank to use its grace period")
    await until(lambda: rig.hub.report_of(UID).report.incarnation == 2)
    assert rig.hub.report_of(UID).report.has_snapshot
    rig.hub.assign(UID, Assignment(job_uid="job-uid", incarnation=3))
    await until(lambda: not rig.hub.report_of(UID).report.has_snapshot)
