"""How the ranks of a group train one model together: one technique a file, named in `disttrain_contract.strategy.METHODS`."""

from __future__ import annotations

import importlib
from collections.abc import Callable

import torch

from disttrain_contract.combinations import validation_errors
from disttrain_contract.strategy import METHODS, StrategyConfig
from disttrain_runtime.errors import EntrypointError, TaskError
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.task import Task


def make_strategy(config: StrategyConfig, task: Task, device: torch.device) -> Strategy:
    """The chosen technique around a task's model and optimizer. Raises EntrypointError where the API server would have refused it."""
    if wrong := validation_errors(config):
        raise EntrypointError(f"strategy: {'; '.join(wrong)}")
    if config.privacy is not None and task.weight is not None:
        raise TaskError(
            "Task: weight does not go with strategy.privacy: how much a token counts follows from the other samples of its batch, and no noise "
            "covers that; leave weight, or the class weights of loss, out, and let loss be the mean over the samples of each one's own loss"
        )
    if config.home is None:
        raise EntrypointError(
            f"strategy.synchronization.method {config.synchronization.method!r} is unknown to this image; it has: {', '.join(METHODS)}"
        )
    module, _, name = config.home.partition(":")  # only the one that is asked for is imported
    made: Callable[[Task, StrategyConfig, torch.device], Strategy] = getattr(importlib.import_module(module), name)
    return made(task, config, device)
