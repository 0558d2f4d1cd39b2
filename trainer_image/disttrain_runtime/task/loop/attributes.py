"""Names the state that a task keeps outside its state dicts, for the strategies that load the weights themselves.

With a sharded model, local steps or a parameter server, the live weights and optimizer are not the saved ones, so the
session must leave them alone. It still carries what training changes around them, such as a counter in a module, a
statistic in the loss or an attribute of the optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from torch.optim import Optimizer

from disttrain_runtime.recovery.tracking.graph import is_script_function
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.task.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.task.strategies.parallel.shard import persistent_buffers
from disttrain_runtime.task.strategies.strategy import Strategy
from disttrain_runtime.torch_compat.optimizers import list_base_attributes, list_hook_tables


class _OptimizerAttributes:
    """Shares the attributes of an optimizer. The tracker would take the optimizer itself for one that it must copy."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.__dict__ = vars(optimizer)


def add_attributes(roots: StateRoots, strategy: Strategy, excluded: Mapping[str, object]) -> StateRoots:
    """Return the roots with the model, the loss and the optimizers, but without the tensors that the strategy loads."""
    ctx = strategy.plan.ctx
    model = strategy.model
    objects: dict[str, object] = {"model": model, "loss": ctx.task.loss}
    ignored = {}
    restored: list[object] = [*model.parameters(), *persistent_buffers(model)]
    if ctx.materializer is not None:
        restored += ctx.materializer.list_originals()
    for index, optimizer in enumerate(list_optimizers(strategy.optimizer)):
        name = f"optimizers[{index}]"
        attributes = vars(optimizer)
        hooks = [hook for table in list_hook_tables(optimizer) for hook in attributes[table].values()]
        objects |= {name: _OptimizerAttributes(optimizer), f"{name}.hooks": tuple(filter(is_script_function, hooks))}
        ignored[name] = list_base_attributes(optimizer)
        restored += [optimizer, *(value for value in attributes.values() if isinstance(value, Optimizer))]
    return replace(
        roots,
        objects=objects,
        excluded={**excluded, **{f"restored[{index}]": value for index, value in enumerate(restored)}},
        ignored=ignored,
        is_opaque=False,
        has_modes=False,
    )
