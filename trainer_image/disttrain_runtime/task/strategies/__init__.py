"""How the ranks of a job train one model together.

A `Strategy` is composed of independent parts, each chosen by a section of `spec.strategy`:

- `parallel/`: the plan, which spreads one replica of the model over ranks and computes its gradients.
- `sync/`: the synchronizer, which keeps the replicas in agreement.
- `compression/`: the compressor, with which a synchronizer sends fewer bytes.
- `privacy/`: the differential privacy mechanism.
- `materialize/`: the memory and the initial values of a model that is partitioned or built on the meta device.

`make_strategy` builds it. Only the modules that the job needs are imported.
"""

from __future__ import annotations

from pkgutil import resolve_name

import torch

from disttrain_contract.combinations import validation_errors
from disttrain_contract.strategy import METHODS, SAMPLE, StrategyConfig
from disttrain_runtime.errors import EntrypointError, TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.loss import TokenCount
from disttrain_runtime.task.strategies.extra_state import discard_copied_values
from disttrain_runtime.task.strategies.hooks import StrategyHooks
from disttrain_runtime.task.strategies.materialize.materializer import Materializer, needs_values
from disttrain_runtime.task.strategies.parallel.plan import ParallelPlan, PlanContext
from disttrain_runtime.task.strategies.parallel.shard import unwrap_compiled
from disttrain_runtime.task.strategies.privacy import make_privacy
from disttrain_runtime.task.strategies.strategy import Strategy
from disttrain_runtime.task.strategies.sync.synchronizer import Synchronizer

__all__ = ["Strategy", "StrategyHooks", "make_strategy"]


def make_strategy(
    config: StrategyConfig, task: Task, device: torch.device, hooks: StrategyHooks | None = None
) -> Strategy:
    """Build the strategy that a job asks for around its task.

    Args:
        config: The job's `spec.strategy`.
        task: The model, data, loss and optimizer to train.
        device: The device of this rank.
        hooks: Connects the strategy to the training loop.

    Raises:
        EntrypointError: The API server would have rejected the configuration.
        TaskError: The task cannot be trained in this way.
    """
    if errors := validation_errors(config):
        raise EntrypointError(f"strategy: {' '.join(errors)}")
    if config.synchronization.method not in METHODS:
        raise EntrypointError(
            f"strategy.synchronization.method {config.synchronization.method!r} is unknown to this runtime. "
            f"Use one of: {', '.join(METHODS)}"
        )
    if config.privacy is not None and not isinstance(task.weight, TokenCount | None):
        raise TaskError(
            "Task: weight cannot be combined with strategy.privacy, because the weight of a token would depend on the "
            "other samples in its batch, and no noise covers that. Remove weight and any class weights of the loss, "
            "and let the loss be the mean of the samples' own losses"
        )
    if task.pretrained is not None:
        discard_copied_values(task.extra_state.values(), unwrap_compiled(task.model))
    materializer = None
    if not config.is_replicated or needs_values(task):
        materializer = Materializer(task)
        task = materializer.task
        if config.is_replicated:
            materializer.materialize_whole_model()
    privacy = make_privacy(config, task)
    synchronizer: type[Synchronizer] = resolve_name(config.synchronizer_class)
    # Opacus needs the complete gradient of each sample before anything is reduced, which rules out DDP.
    uses_opacus = config.privacy is not None and config.privacy.unit == SAMPLE
    ctx = PlanContext(
        task,
        config,
        device,
        hooks or StrategyHooks(),
        overlap_reduction=synchronizer.overlaps_with_backward and not uses_opacus,
        exchanges_between_steps=synchronizer.exchanges_between_steps,
        materializer=materializer,
    )
    plan: ParallelPlan = resolve_name(config.plan_class)(ctx)
    return Strategy(plan, synchronizer, privacy)
