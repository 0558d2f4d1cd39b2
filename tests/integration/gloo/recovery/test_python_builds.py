"""Tests the runtime on a Python that was built against an old C library, such as conda-forge's."""

from __future__ import annotations

import signal
from contextlib import closing
from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig
from support.harness.agent_server import Rig
from support.harness.planner_loop import PlannerLoop

pytestmark = pytest.mark.torch

SITECUSTOMIZE = """
import fcntl, os, pathlib, signal, sys

MISSING = (
    "memfd_create", "MFD_", "pidfd_", "PIDFD_", "P_PIDFD", "F_ADD_SEALS", "F_GET_SEALS", "F_SEAL_", "copy_file_range",
    "getrandom", "GRND_", "RWF_", "setns",
)
for module in (os, signal, fcntl):
    for name in [name for name in vars(module) if name.startswith(MISSING)]:
        delattr(module, name)
with pathlib.Path(__file__).with_name("programs").open("a") as programs:
    print(sys.orig_argv, file=programs)
"""


async def test_recovery_without_memfd_and_pidfd(rig: Rig, tmp_path: Path) -> None:
    site = tmp_path / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(SITECUSTOMIZE)
    # Without snapshots, the shard of the killed rank can only come from a checkpoint.
    run = RunConfig(
        entrypoint="support.tasks.parallel:build",
        args=("--steps=1000000", "--blocks=1"),
        processes_per_worker=2,
        strategy=StrategyConfig(parallelism=Parallelism(shard="full")),
        checkpoint=CheckpointConfig(every_steps=10),
        recovers_from_memory=False,
    )
    with closing(PlannerLoop(rig, tmp_path, run)) as loop:
        loop.start(
            before=f"import os, runpy; runpy.run_path({str(site / 'sitecustomize.py')!r})\n"
            f"os.environ['PYTHONPATH'] = {str(site)!r} + ':' + os.environ['PYTHONPATH']\n"
        )
        await loop.run_until(lambda s: s.checkpoint)
        status = await loop.signal_rank(1, signal.SIGKILL)
    assert status.last_recovery and status.last_recovery.source == "volume"
    assert status.recoveries == 1 and status.last_recovery and (status.last_recovery.restored_step or 0) >= 10
    assert "fast restarts are off" not in loop.agents[0].output
    assert "executed" not in loop.agents[0].output
    programs = (site / "programs").read_text()
    assert "disttrain_runtime.agent.forkserver.server" in programs
