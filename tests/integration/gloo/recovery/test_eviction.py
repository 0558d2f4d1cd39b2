"""An eviction with the real planner, real agents and gloo ranks. The test plays the API server and the kubelet."""

from __future__ import annotations

import re
import signal
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from dev.ports import allocate_port
from disttrain_contract.env import RunConfig
from disttrain_operator.agent_server import observe_agent
from disttrain_operator.core.actions import Assign, CreatePod, DeletePod
from disttrain_operator.core.model import ContainerExit, Pod
from disttrain_runtime.agent.state_machine import ABANDON_SECONDS
from support.harness.agent_process import AgentProcess, is_alive, until
from support.harness.agent_server import Rig, pod
from support.harness.local_run import parse_digests, reference_digests, with_fault
from support.snapshots import make_job, make_pod, run_plan

pytestmark = pytest.mark.torch

TRAIN = f"""
import os, pathlib, signal, sys, time, torch, torch.distributed as dist
requests = []
signal.signal(signal.SIGTERM, lambda *_: requests.append(1))
saved = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "step")
step = int(saved.read_text()) if saved.exists() else 0  # before the rendezvous, so a rank that starts early shows
dist.init_process_group("gloo")
print("starts at step", step, flush=True)
stop = torch.tensor(0)
while not stop:
    time.sleep(0.02)
    step += 1
    stop = torch.tensor(len(requests))
    dist.all_reduce(stop)
if dist.get_rank() != 0:
    os._exit(int(sys.argv[1]))
time.sleep({ABANDON_SECONDS + 1.5})  # a save that takes longer than ranks get after a crash
saved.write_text(str(step))
"""


class LocalJob:
    """A job of two workers whose pods are local agent processes."""

    def __init__(self, rig: Rig, folder: Path, run: RunConfig, standby: int) -> None:
        self.job = make_job(workers=2, standby=standby, runs_task=False, grace_seconds=int(run.grace_seconds))
        self.agents: dict[str, AgentProcess] = {}
        self._rig, self._folder, self._run = rig, folder, run
        self._pods: dict[str, Pod] = {}
        self._ports: dict[int, int] = defaultdict(allocate_port)

    async def reconcile_until(self, done: Callable[[], object], what: str) -> None:
        await until(lambda: self._reconcile() or done(), what, seconds=100)

    def evict(self, index: int) -> None:
        name = next(name for name, found in self._pods.items() if found.index == index)
        self._pods[name] = replace(
            self._pods[name], deleting=True, disrupted="evicted", grace_seconds=self._run.grace_seconds
        )
        self.agents[name].signal(signal.SIGTERM)

    def list_start_steps(self) -> list[int]:
        output = "".join(agent.output for agent in self.agents.values())
        return sorted(int(step) for step in re.findall(r"starts at step (\d+)", output))

    def _reconcile(self) -> None:
        answer = run_plan(self.job, *map(self._observe, self._pods))
        self.job = replace(self.job, status=answer.status)
        self._pods = {name: p for name, p in self._pods.items() if p.uid not in answer.status.replacing}
        for action in answer.actions:
            match action:
                case CreatePod(index, incarnation):
                    self._create_pod(index, incarnation)
                case DeletePod(uid=uid):  # its ranks finished with the previous incarnation
                    self._pods = {name: found for name, found in self._pods.items() if found.uid != uid}
                case Assign(uid, assignment):
                    if (members := assignment.membership) is not None:
                        members = replace(members, master_port=self._ports[members.incarnation])
                    self._rig.hub.assign(uid, replace(assignment, membership=members))

    def _create_pod(self, index: int, incarnation: int) -> None:
        name = f"pod-{len(self.agents)}"
        (self._folder / name).mkdir()
        url, ca = f"wss://localhost:{self._rig.port}", self._rig.certificates.ca
        agent = AgentProcess(self._folder / name, self._run, url, ca, volume=self._folder / "volume")
        agent.write_token(f"token-of-{name}")
        self.agents[name] = agent.configure(worker_index=index, workers=2).start_warm()
        self._pods[name] = make_pod(index, uid=pod(name).uid, incarnation=incarnation, ip="127.0.0.1")

    def _observe(self, name: str) -> Pod:
        found, agent = self._pods[name], self.agents[name]
        if is_alive(agent.pid):
            return replace(found, agent=observe_agent.build_agent_view(self._rig.view(name)))
        return replace(found, exit=ContainerExit(exit_code=143, reason="Error", report=agent.termination_report))


@pytest.mark.parametrize(
    ("launcher", "processes", "exit_code", "standby"),
    [("", 1, 0, 1), ("", 2, 143, 0), ("torch.distributed.run", 1, 0, 0)],
)
async def test_eviction_keeps_save_in_other_pod(
    rig: Rig, tmp_path: Path, launcher: str, processes: int, exit_code: int, standby: int
) -> None:
    (tmp_path / "train.py").write_text(TRAIN)
    command = (sys.executable, *(("-m", launcher) if launcher else ()), str(tmp_path / "train.py"), str(exit_code))
    job = LocalJob(rig, tmp_path, RunConfig(command=command, processes_per_worker=processes, grace_seconds=60), standby)
    ranks = 2 * processes
    try:
        await job.reconcile_until(lambda: len(job.list_start_steps()) == ranks, "the first incarnation")
        job.evict(1)
        await job.reconcile_until(lambda: len(job.list_start_steps()) == 2 * ranks, "the second incarnation")
        saved = int((tmp_path / "volume/mnist/step").read_text())
        assert saved > 0 and job.list_start_steps() == [0] * ranks + [saved] * ranks
        assert (job.job.status.incarnation, job.job.status.attempts) == (2, 0)
    finally:
        running = [agent for agent in job.agents.values() if is_alive(agent.pid)]
        if launcher:  # its workers would survive SIGKILL to the agent
            for agent in running:
                agent.signal(signal.SIGTERM)
            await until(lambda: not any(is_alive(agent.pid) for agent in running), "the agents to exit", seconds=70)
        for agent in job.agents.values():
            agent.cleanup()


async def test_trainer_runs_until_replacement_has_imported(
    rig: Rig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = reference_digests("hf_trainer.py", "--steps=120")
    monkeypatch.setenv("STEP_SECONDS", "0.4")
    monkeypatch.setenv("FAST_FILE", str(tmp_path / "fast"))
    command = (sys.executable, *with_fault("none", 0, 0, "hf_trainer.py", "--steps=120")[1:])
    # Without frequent snapshots, the evicted worker would train for only 20 s, which a slow import outlasts.
    run = RunConfig(command=command, processes_per_worker=1, grace_seconds=120, snapshot_every_steps=10)
    job = LocalJob(rig, tmp_path, run, standby=0)
    try:
        await job.reconcile_until(lambda: job.job.status.progress and job.job.status.progress.step > 3, "training")
        job.evict(0)
        await job.reconcile_until(lambda: "sending SIGTERM" in job.agents["pod-0"].output, "the switch")
        assert "imported the program's libraries" in job.agents["pod-2"].output
        await job.reconcile_until(
            lambda: job.job.status.last_recovery and job.job.status.last_recovery.recover_seconds is not None, "a step"
        )
        (tmp_path / "fast").touch()
        status = job.job.status
        assert (status.members, status.incarnation, status.attempts) == ((2, 1), 2, 0)
        assert (status.last_recovery.source, status.last_recovery.lost_steps) == ("memory", 0)
        await until(lambda: not any(is_alive(agent.pid) for agent in job.agents.values()), "the end", seconds=100)
        assert parse_digests("".join(agent.output for agent in job.agents.values())) == expected
    finally:
        for agent in job.agents.values():
            agent.cleanup()
