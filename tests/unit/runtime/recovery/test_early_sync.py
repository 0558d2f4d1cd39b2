"""Whether the loop asks before a step what is done behind it: by what the step itself took, not by the wait for the answer."""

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
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.recovery.coordinator import (
    EARLY_SECONDS,
    MAX_SKIPPED_STEPS,
    PARTITION_SECONDS,
    ControlFlags,
    silent_steps,
)
from disttrain_runtime.recovery.heartbeat import Heartbeat
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.loop import Training
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


@dataclass
class World:
    """A clock that goes on only in steps and in waits, and what happened."""

    step_seconds: float
    wait_seconds: float
    now: float = 0.0
    told: list[str] = field(default_factory=list)


class Far(Group):
    """Alone, but an answer takes as long as if the others were far away."""

    world: World

    def all_reduce_max_async(self, wishes: Sequence[int]) -> Callable[[], list[int]]:
        answer = Group.all_reduce_max_async(self, wishes)
        if len(wishes) == len(ControlFlags().row()):  # what is done behind a step, and no other question
            self.world.told.append("asks")

        def wait() -> list[int]:
            self.world.now += self.world.wait_seconds
            return answer()

        return wait


def course(world: World, steps: int = 3) -> list[str]:
    """Steps and questions, in order."""
    place = RankInfo(rank=0, world_size=1, local_rank=0)
    config = WorkerConfig(rank_info=place, identity=JobIdentity(), run=RunConfig(entrypoint="story"))
    task, device = build_deterministic_task(steps=steps), torch.device("cpu")
    strategy = make_strategy(config.run.strategy, task, device)
    inner = strategy.step

    def step(batch: Batch) -> Tensor:
        world.told.append("steps")
        world.now += world.step_seconds
        return inner(batch)

    strategy.step = step  # type: ignore[method-assign]
    quiet = Reporter(None, lambda text: None, lambda: world.now)
    training = Training(config, task, strategy, quiet, lambda: world.now, Heartbeat.from_env({}))
    training.warm_up()
    with single_rank_group():
        group = Far(0, 1, device)
        object.__setattr__(group, "world", world)
        assert training.run(group, config.identity)
    return world.told


@pytest.mark.more
def test_a_step_that_is_short_is_asked_about_before_it_is_made_however_long_an_answer_takes() -> None:
    """The first one is not: how long a step takes is not known yet."""
    world = World(step_seconds=0.95 * EARLY_SECONDS, wait_seconds=EARLY_SECONDS)
    assert course(world) == ["steps", "asks", "asks", "steps", "asks", "steps"]


def test_a_long_step_is_asked_about_behind_it() -> None:
    """A stop that is heard a step later would cost too much, and the question little beside the step."""
    world = World(step_seconds=1.05 * EARLY_SECONDS, wait_seconds=0.1)
    assert course(world) == ["steps", "asks"] * 3


def test_steps_of_milliseconds_ask_only_now_and_then_and_always_behind_the_last() -> None:
    told = course(World(step_seconds=0.02, wait_seconds=0.0), steps=20)
    asked_before = [told[:place].count("steps") for place, what in enumerate(told) if what == "asks"]
    assert asked_before == [1, 8, 16, 19], "behind the first step, and then before each that ends a silence"


@pytest.mark.parametrize(
    ("step_seconds", "until_due", "silent"),
    [
        (0.001, None, MAX_SKIPPED_STEPS),
        (0.001, 3, 2),
        (0.001, 1, 0),
        (0.06, None, 3),
        (PARTITION_SECONDS, None, 0),
        (60.0, None, 0),
        (0.0, None, MAX_SKIPPED_STEPS),
    ],
)
def test_nobody_is_silent_for_long_nor_over_a_step_that_is_due(
    step_seconds: float, until_due: int | None, silent: int
) -> None:
    assert silent_steps(step_seconds, until_due) == silent
