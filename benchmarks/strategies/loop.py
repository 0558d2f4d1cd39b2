"""disttrain's own training loop on one rank, with something to do before certain steps: what is measured is what users get."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

from benchmarks.strategies.crew import SCRATCH
from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import form_group, select_device
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.recovery.heartbeat import Heartbeat
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.strategies import StrategyHooks, make_strategy
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.loop import Training
from disttrain_runtime.worker import make_deterministic

_numbers = count()


class Enough(Exception):
    """Everything is measured; raised on all ranks before the same step."""


class Loop:
    """One rank's training, from nothing to the end of the task or `Enough`."""

    def __init__(
        self, build: Callable[[], Task], config: StrategyConfig, seed: int = 1, buddy_every: int | None = None
    ) -> None:
        make_deterministic()
        self.place = RankInfo.from_env(os.environ)
        run = RunConfig(entrypoint="benchmark", seed=seed, strategy=config, buddy_every_steps=buddy_every)
        volume = _folder() if config.privacy is not None else None
        self.config = WorkerConfig(rank_info=self.place, identity=JobIdentity(), run=run, job_dir=volume)
        reseed(seed, RngStream.BUILD, 0, 0)
        self.task = build()
        heartbeat = Heartbeat.from_env(os.environ)
        hooks = StrategyHooks(enter=heartbeat.enter, before_update=lambda: self.training.before_update())
        self.strategy = make_strategy(config, self.task, select_device(self.place), hooks)
        self.elsewhere = 0.0
        """Seconds that were not this loop's: reports and checks, which go by its clock, do not fall due in them."""
        reporter = Reporter(None, lambda text: None, self._now)
        self.training = Training(
            self.config, self.task, self.strategy, reporter, self._now, heartbeat
        )
        self.training.warm_up()
        self.connections = GroupSockets()

    def _now(self) -> float:
        return time.monotonic() - self.elsewhere

    def join(self) -> Group:
        """Meet the others."""
        self.group = form_group(self.place, lambda: False)
        return self.group

    def run(self, before: Callable[[int], None]) -> None:
        """Train. `before` hears of each step (counted from 0) just before it is made, when all of the one before is done."""
        inner = self.training._batches

        def batches(luck: int) -> Iterator[Batch]:
            for batch in inner(luck):
                before(batch.share.step)  # outside the step: how long that takes is what the loop goes by
                yield batch

        self.training._batches = batches  # type: ignore[method-assign]
        try:
            self.training.run(self.group, self.config.identity)
        except Enough:
            pass
        finally:
            self.training._batches = inner  # type: ignore[method-assign]

    @property
    def metrics(self) -> dict[str, Any]:
        """Of the newest evaluation."""
        return self.training.metrics


def _folder() -> Path:
    """What was spent on privacy has to be written down; for each training anew. Ranks train the same, in the same order."""
    folder = Path(os.environ[SCRATCH]) / str(next(_numbers))
    folder.mkdir(exist_ok=True)
    return folder
