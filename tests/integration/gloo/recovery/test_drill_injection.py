"""Tests the faults of drills with the real planner, real agents and gloo ranks."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from threading import Thread

import pytest

from disttrain_contract.drill import PARTITION_SECONDS, Fault
from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import METHODS, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.agent.fault_injection import simulate_partition
from support.cases import more
from support.harness.planner_loop import PlannerLoop
from tests.support.harness.agent_server import Rig

pytestmark = pytest.mark.torch

AT_STEP = 60
RUN = RunConfig(
    entrypoint="support.tasks.parallel:build",
    args=("--steps=1000000", "--blocks=2"),
    processes_per_worker=2,
    buddy_every_steps=1,
    grace_seconds=6.0,
)
RUNS = {
    "shard": replace(RUN, strategy=StrategyConfig(parallelism=Parallelism(shard="full"))),
    "pipeline": replace(RUN, strategy=StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2))),
    "tensor": replace(
        RUN, args=(*RUN.args, "--planned=true"), strategy=StrategyConfig(parallelism=Parallelism(tensor=2))
    ),
    **{name: replace(RUN, strategy=StrategyConfig(synchronization=Synchronization(method=name))) for name in METHODS},
}
CLASSES = {Fault.KILL_RANK: "Signal", Fault.STOP_RANK: "Hang"}


@pytest.mark.parametrize(
    ("strategy", "fault"),
    [
        ("shard", Fault.KILL_RANK),
        *more(*((name, Fault.KILL_RANK) for name in RUNS if name != "shard")),
        *more(*((name, Fault.STOP_RANK) for name in ("shard", "pipeline", "tensor", "allReduce"))),
    ],
)
async def test_drill_is_injected_and_recovered(rig: Rig, tmp_path: Path, strategy: str, fault: Fault) -> None:
    with closing(PlannerLoop(rig, tmp_path, RUNS[strategy])) as loop:
        loop.start()
        status = await loop.run_drill(fault, rank=1, at_step=AT_STEP)
    assert status.recoveries == 1 and status.last_recovery is not None
    assert (status.last_recovery.rank, status.last_recovery.drill) == (1, fault)
    assert status.last_recovery.failure_class == CLASSES[fault]


@pytest.mark.more
async def test_partition_of_sharded_job_is_detected(rig: Rig, tmp_path: Path) -> None:
    run = replace(RUNS["shard"], processes_per_worker=1)
    with closing(PlannerLoop(rig, tmp_path, run, workers=2)) as loop:
        loop.start()
        await loop.run_until(lambda s: s.progress and s.progress.step >= AT_STEP)
        Thread(target=simulate_partition, args=(loop.agents[1].pid, PARTITION_SECONDS, print), daemon=True).start()
        last = (await loop.run_until(lambda s: s.recoveries)).last_recovery
    assert last is not None and (last.failure_class, last.pod) == ("Node", "mnist-1")
