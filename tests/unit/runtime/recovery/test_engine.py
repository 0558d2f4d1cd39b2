"""Tests when the engine exchanges control flags: before a short step, after a long one, and not in every tiny one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.env import RunConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.flags import MAX_OVERLAP_STEP_SECONDS, ControlFlags
from disttrain_runtime.task.data import Batch
from disttrain_runtime.trainer.loop import TaskTrainer
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


@dataclass
class Timeline:
    """A clock that advances only in steps and in waits, and the events so far."""

    step_seconds: float
    wait_seconds: float
    now: float = 0.0
    events: list[str] = field(default_factory=list)


class SlowGroup(Group):
    """A group of one whose collectives take as long as on a slow link."""

    timeline: Timeline

    def all_reduce_max_async(self, values: Sequence[int]) -> Callable[[], list[int]]:
        result = Group.all_reduce_max_async(self, values)
        if len(values) == len(ControlFlags().to_ints()):
            self.timeline.events.append("exchange")

        def wait() -> list[int]:
            self.timeline.now += self.timeline.wait_seconds
            return result()

        return wait


def record_events(timeline: Timeline, steps: int = 3) -> list[str]:
    config = WorkerConfig(rank_info=RankInfo(), identity=JobIdentity(), run=RunConfig(entrypoint="a:b"))
    device = torch.device("cpu")
    runtime = RankRuntime(config, Heartbeat(), lambda: timeline.now)
    trainer = TaskTrainer(build_deterministic_task(steps=steps), runtime, device)
    real_step = trainer.strategy.step

    def step(batch: Batch) -> Tensor:
        timeline.events.append("step")
        timeline.now += timeline.step_seconds
        return real_step(batch)

    trainer.strategy.step = step  # type: ignore[method-assign]
    with single_rank_group():
        group = SlowGroup(0, 1, device)
        object.__setattr__(group, "timeline", timeline)
        trainer.engine.run_in_group(group, trainer.train)
    assert trainer.engine.step == steps
    return timeline.events


@pytest.mark.more
def test_exchange_precedes_short_step_even_on_slow_link() -> None:
    """The first step is the exception, because its duration is not known yet."""
    timeline = Timeline(step_seconds=0.95 * MAX_OVERLAP_STEP_SECONDS, wait_seconds=MAX_OVERLAP_STEP_SECONDS)
    assert record_events(timeline) == ["step", "exchange", "exchange", "step", "exchange", "step"]


def test_exchange_follows_long_step() -> None:
    timeline = Timeline(step_seconds=1.05 * MAX_OVERLAP_STEP_SECONDS, wait_seconds=0.1)
    assert record_events(timeline) == ["step", "exchange"] * 3


def test_tiny_steps_skip_exchanges_except_the_last() -> None:
    events = record_events(Timeline(step_seconds=0.02, wait_seconds=0.0), steps=20)
    steps_before = [events[:index].count("step") for index, event in enumerate(events) if event == "exchange"]
    assert steps_before == [1, 8, 16, 19]
