"""Runs disttrain's real training loop on one rank, with a callback before each step."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

from benchmarks.strategies.launcher import SCRATCH
from benchmarks.strategies.stand_in import stand_in_for_agent
from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import form_group, select_device
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.errors import TrainingStopped
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task_loop.loop import TaskTrainer
from disttrain_runtime.worker import make_deterministic

_numbers = count()


class StopTraining(TrainingStopped):
    """Ends a measurement. Every rank must raise it before the same step."""


class InstrumentedLoop:
    """One rank's training loop, which runs until the task ends or the callback raises `StopTraining`."""

    def __init__(
        self, build: Callable[[], Task], config: StrategyConfig, seed: int = 1, *, takes_snapshots: bool = True
    ) -> None:
        make_deterministic()
        self.rank_info = RankInfo.from_env(os.environ)
        run = RunConfig(entrypoint="benchmark", seed=seed, strategy=config, recovers_from_memory=takes_snapshots)
        volume = _folder() if config.privacy is not None else None
        self.config = WorkerConfig(
            rank_info=self.rank_info, identity=JobIdentity(), run=run, job_dir=volume, report_fd=stand_in_for_agent()
        )
        reseed(seed, RngStream.BUILD, 0, 0)
        self.task = build()
        runtime = RankRuntime(self.config, Heartbeat.from_env(os.environ))
        self.trainer = TaskTrainer(self.task, runtime, select_device(self.rank_info))
        self.strategy = self.trainer.strategy
        self.connections = GroupSockets()

    def join(self) -> Group:
        """Form the process group. Collective."""
        self.group = form_group(self.rank_info, lambda: False)
        return self.group

    def run(self, before: Callable[[int], None]) -> None:
        """Train, calling `before` with the zero-based step number between steps."""
        inner = self.trainer.iterate_batches

        def batches(first_step: int, end_step: int) -> Iterator[Batch]:
            for batch in inner(first_step, end_step):
                before(batch.share.step)
                yield batch

        self.trainer.iterate_batches = batches  # type: ignore[method-assign]
        try:
            self.trainer.run_in_group(self.group)
        except StopTraining:
            pass
        finally:
            self.trainer.iterate_batches = inner  # type: ignore[method-assign]

    @property
    def metrics(self) -> dict[str, Any]:
        """The metrics of the latest evaluation."""
        return self.trainer.monitor.eval_metrics


def _folder() -> Path:
    """Return a new directory for the privacy ledger. All ranks create loops in the same order, so they agree on it."""
    folder = Path(os.environ[SCRATCH]) / str(next(_numbers))
    folder.mkdir(exist_ok=True)
    return folder
