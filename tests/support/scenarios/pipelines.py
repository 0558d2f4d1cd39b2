"""Trains models in a pipeline, and compares the result with a plain loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from disttrain_contract.strategy import Parallelism, StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import LOSS, Task
from disttrain_runtime.task.loop.evaluate import evaluate
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.parallel.dtensor import to_local
from support.full_state import gather_full_state
from support.scenarios.reference import find_differences, train_reference
from support.scenarios.strategies import JoinGroup, RankTrainer


@dataclass(frozen=True)
class PipelineCase:
    """A task, and the strategy under which it is trained.

    Attributes:
        reference_microbatches: Into how many parts the plain loop splits a batch, for batch normalization.
    """

    build: Callable[[], Task]
    config: StrategyConfig
    reference_microbatches: int = 1


def make_config(*split: str, **fields: Any) -> StrategyConfig:
    """Return a strategy of two stages and two microbatches. `fields` belong to it or to its parallelism."""
    parallelism = {name: fields.pop(name) for name in list(fields) if hasattr(Parallelism(), name)}
    defaults = {"stages": 2, "microbatches": 2, "split": split}
    return StrategyConfig(parallelism=Parallelism(**defaults | parallelism), **fields)


def find_problems(join_group: JoinGroup, case: PipelineCase) -> list[str]:
    """Train a case. Return the refusal, or on rank zero how the result differs from that of a plain loop."""
    try:
        trainer = RankTrainer(join_group, case.config, case.build())
    except TaskError as error:
        return [f"refused: {error}"]
    strategy = trainer.train(range(trainer.task.total_steps)).strategy
    problems = _compare_copies(trainer)
    loss = None
    if trainer.task.eval_data is not None:
        model, info = strategy.evaluation_model(), strategy.dp_info
        loss = evaluate(trainer.task, model, trainer.group, info, lambda _: None, strategy.microbatches)[LOSS]
    state = gather_full_state(strategy)
    if not trainer.done().group.is_rank_zero:
        return problems
    task = _with_clipping(case.build(), case.config.max_grad_norm)
    problems += find_differences(state["model"], *train_reference(task, microbatches=case.reference_microbatches))
    if loss is not None:
        expected = float(task.model.eval()(**torch.utils.data.default_collate(task.eval_data)).loss.detach())
        if abs(loss - expected) > 1e-4 * expected:
            problems.append(f"the evaluation loss is {loss} instead of {expected}")
    return problems


def train_with_seeds(join_group: JoinGroup, case: PipelineCase) -> dict[str, Any]:
    """Train with the random numbers of the real loop, and return the weights on rank zero."""
    trainer = RankTrainer(join_group, case.config, case.build())
    for step in range(trainer.task.total_steps):
        reseed(0, RngStream.MODEL, step, 0)
        trainer.train(range(step, step + 1))
    state = gather_full_state(trainer.strategy)
    trainer.done()
    return {name: value.tolist() for name, value in state.get("model", {}).items()}


def _compare_copies(trainer: RankTrainer) -> list[str]:
    """Name the parameters whose copies on the stages of a replica are not bitwise equal."""
    shard = trainer.strategy.state.shard
    stages: list[Any] = [None] * dist.get_world_size(shard.stage_group)
    local = {name: to_local(param.detach()).tolist() for name, param in shard.trainable.items()}
    dist.all_gather_object(stages, local, group=shard.stage_group)
    return [
        f"the copies of {name} differ"
        for name in local
        for stage in stages
        if stage.get(name, local[name]) != local[name]
    ]


def _with_clipping(task: Task, max_norm: float | None) -> Task:
    def make_optimizer(parameters: Iterable[nn.Parameter]) -> Any:
        def clip(*_: Any) -> None:
            nn.utils.clip_grad_norm_(task.model.parameters(), max_norm or 0.0)

        optimizer: Any = task.optimizer(parameters)
        optimizer.register_step_pre_hook(clip)
        return optimizer

    return task if max_norm is None else replace(task, optimizer=make_optimizer)
