"""Helpers for tests that run real agents with real training ranks against an agent server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dev.ports import allocate_port
from disttrain_contract.agent_protocol import Assignment, Membership, Report
from disttrain_contract.stall import Stall
from support.command_lines import command_line
from support.harness.agent_process import AgentProcess, children, until
from support.harness.agent_server import Rig, pod

StartAgent = Callable[..., AgentProcess]
"""Starts an agent; see the `start` fixture in tests/integration/gloo/recovery/conftest.py."""
UID = pod("a").uid


def rank_processes(agent: AgentProcess) -> list[int]:
    """Return the PIDs of the ranks in rank order, which is the order in which they were forked."""
    return sorted(p for p in children(agent.pid) if b"forkserver.server" not in command_line(p))


def start_connected(start: StartAgent, rig: Rig, *args: str, **options: Any) -> AgentProcess:
    url = f"wss://localhost:{rig.port}"
    return start("--steps=60", "--pause=0.01", *args, url=url, ca=rig.certificates.ca, **options)


def assignment(incarnation: int, workers: int = 1, processes: int = 3) -> Assignment:
    """Return an assignment whose group uses a new port."""
    members = Membership(
        incarnation=incarnation,
        workers=workers,
        processes_per_worker=processes,
        master_addr="127.0.0.1",
        master_port=allocate_port(),
    )
    return Assignment(job_uid="job-uid", incarnation=incarnation, membership=members)


def latest_report(rig: Rig, incarnation: int, worker: str = "a") -> Report | None:
    report = rig.view(worker).report
    return report if report is not None and report.incarnation == incarnation else None


async def wait_for_stall(rig: Rig) -> Stall:
    """Start the first incarnation and return its stall, once the agent reports that all ranks are waiting."""
    await until(lambda: rig.hub.assign(UID, assignment(1)), "the agent")
    await until(lambda: (r := latest_report(rig, 1)) and r.stall, "the stall", seconds=90)
    report = latest_report(rig, 1)
    assert report is not None and report.failure is None
    assert report.stall is not None and report.stall.is_waiting
    return report.stall
