"""Runs the operator's planner against real agents, without Kubernetes."""

from __future__ import annotations

import os
import signal
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from dev.ports import allocate_port
from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Restore
from disttrain_operator.agent_server import observe_agent
from disttrain_operator.core.actions import Assign
from disttrain_operator.core.model import ObservedJob, Status
from disttrain_operator.core.plan import plan
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
from support.harness.agent_process import AgentProcess, until
from support.harness.agent_server import Rig, pod
from support.snapshots import make_job, make_pod, starting


class PlannerLoop:
    """A job whose pods are local agents. Assignments are delivered; only `resize` adds or deletes pods."""

    def __init__(self, rig: Rig, folder: Path, run: RunConfig, workers: int = 1, *, has_volume: bool = True) -> None:
        self.job = make_job(workers=workers, status=starting(members=tuple(range(workers))))
        self.agents: list[AgentProcess] = []
        self._rig = rig
        self._ports: dict[int, int] = defaultdict(allocate_port)
        self._folder = folder
        self._run = run
        self._volume = folder / "volume" if has_volume else None
        self._names: list[str] = []
        self._numbers = count()
        for _ in range(workers):
            self._add_pod()

    def _add_pod(self) -> AgentProcess:
        name = str(next(self._numbers))
        (self._folder / name).mkdir()
        url = f"wss://localhost:{self._rig.port}"
        agent = AgentProcess(self._folder / name, self._run, url, self._rig.certificates.ca, volume=self._volume)
        agent.write_token(f"token-of-{name}")
        self.agents.append(agent.configure(worker_index=len(self.agents), workers=self.job.spec.workers))
        self._names.append(name)
        return agent

    @property
    def status(self) -> Status:
        return self.job.status

    def start(self, before: str = "") -> None:
        """Start the agents. Each runs the Python code `before` first."""
        for agent in self.agents:
            agent.start(before=before)

    def start_warm(self) -> None:
        """Start the agents with shared imports."""
        for agent in self.agents:
            agent.start_warm()

    def close(self) -> None:
        for agent in self.agents:
            agent.cleanup()

    async def run_until(self, done: Callable[[Status], object], seconds: float = 90.0) -> Status:
        """Reconcile until the status satisfies `done`, and return that status."""
        try:
            await until(lambda: done(self._reconcile()), "the status", seconds)
        except AssertionError as error:
            logs = "\n".join(agent.output[-4000:] for agent in self.agents)
            raise AssertionError(f"{error}\n{self.status}\n{logs}") from None
        return self.status

    async def signal_rank(self, rank: int, number: signal.Signals, after_step: int = 1) -> Status:
        """Send a signal to a rank of the first worker, and return the status after the recovery."""
        await self.run_until(lambda s: s.progress and s.progress.step >= after_step)
        (pid,) = (found.pid for found in find_ranks(self.agents[0].pid) if found.rank == rank)
        os.kill(pid, number)
        return await self.run_until(lambda s: s.last_recovery and s.last_recovery.recover_seconds is not None)

    async def resize(self, workers: int) -> Restore:
        """Change the number of workers, and return what the new group has restored, once it has made a step."""
        self.job = replace(self.job, spec=replace(self.job.spec, workers=workers, min_workers=1))
        while len(self.agents) < workers:
            self._add_pod().start_warm()
        await self.run_until(lambda s: len(s.members) == workers)

        def find_restore() -> Restore | None:
            report = self._rig.view(self._names[self.status.members[0]]).report
            return (
                report.restore if report and report.incarnation == self.status.incarnation and report.progress else None
            )

        await self.run_until(lambda _: find_restore())
        restore = find_restore()
        assert restore is not None
        while len(self.agents) > workers:
            self.agents.pop().cleanup()
            self._names.pop()
        return restore

    def _reconcile(self) -> Status:
        pods = tuple(
            make_pod(
                index,
                uid=pod(name).uid,
                ip="127.0.0.1",
                agent=observe_agent.build_agent_view(self._rig.view(name)),
            )
            for index, name in enumerate(self._names)
        )
        observed = ObservedJob(job=self.job, pods=pods, service_exists=True)
        decided = plan(observed, datetime.now(UTC))  # noqa: TID251
        self.job = replace(self.job, status=decided.status)
        for action in decided.actions:
            if isinstance(action, Assign):
                assignment = action.assignment
                if (members := assignment.membership) is not None:
                    members = replace(members, master_port=self._ports[members.incarnation])
                self._rig.hub.assign(action.pod_uid, replace(assignment, membership=members))
        return self.status
