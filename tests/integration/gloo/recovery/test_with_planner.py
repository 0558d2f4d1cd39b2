"""Tests failed ranks and resizes with the real planner, real agents and gloo ranks."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import METHODS, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.agent.ranks.rank_lookup import find_ranks
from support.harness.agent_server import Rig
from support.harness.planner_loop import PlannerLoop

pytestmark = pytest.mark.torch

AT_STEP = 60
RUN = RunConfig(
    entrypoint="support.tasks.parallel:build",
    args=("--steps=1000000", "--blocks=2"),
    processes_per_worker=2,
    snapshot_every_steps=1,
    grace_seconds=6.0,
)
RUNS = {
    "shard": replace(RUN, strategy=StrategyConfig(parallelism=Parallelism(shard="full"))),
    "pipeline": replace(RUN, strategy=StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2))),
    **{name: replace(RUN, strategy=StrategyConfig(synchronization=Synchronization(method=name))) for name in METHODS},
}
CLASSES = {"SIGKILL": "Signal", "SIGSTOP": "Hang"}


@pytest.mark.parametrize(
    ("strategy", "fault"), [("shard", "SIGKILL"), ("parameterServer", "SIGKILL"), ("pipeline", "SIGSTOP")]
)
async def test_signaled_rank_is_recovered(rig: Rig, tmp_path: Path, strategy: str, fault: str) -> None:
    with closing(PlannerLoop(rig, tmp_path, RUNS[strategy])) as loop:
        loop.start_warm()
        status = await loop.signal_rank(1, signal.Signals[fault], after_step=AT_STEP)
    assert status.recoveries == 1 and status.last_recovery is not None
    assert status.last_recovery.rank == 1
    assert status.last_recovery.failure_class == CLASSES[fault]
    assert (status.last_recovery.method, status.last_recovery.fallback) == ("Memory", None)


@pytest.mark.parametrize("strategy", ["allReduce", "modelAveraging"])
async def test_resize_without_volume_loses_no_step(rig: Rig, tmp_path: Path, strategy: str) -> None:
    run = replace(RUNS[strategy], processes_per_worker=1, elastic=True)
    with closing(PlannerLoop(rig, tmp_path, run, workers=2, has_volume=False)) as loop:
        loop.start_warm()
        await loop.run_until(lambda s: s.progress)
        for size in (1, 2):
            step = (await loop.run_until(lambda s: s.progress)).progress.step
            restore = await loop.resize(size)
            assert restore.source == "memory" and restore.step >= step
    assert (loop.status.recoveries, loop.status.lost_steps) == (0, None)


async def test_partition_of_sharded_job_is_detected(rig: Rig, tmp_path: Path) -> None:
    run = replace(RUNS["shard"], processes_per_worker=1)
    with closing(PlannerLoop(rig, tmp_path, run, workers=2)) as loop:
        loop.start_warm()
        await loop.run_until(lambda s: s.progress and s.progress.step >= AT_STEP)
        agent = loop.agents[1].pid
        for pid in (agent, *(found.pid for found in find_ranks(agent))):  # Their connections stay open.
            os.kill(pid, signal.SIGSTOP)
        last = (await loop.run_until(lambda s: s.recoveries)).last_recovery
    assert last is not None and (last.failure_class, last.pod) == ("Node", "mnist-1")
