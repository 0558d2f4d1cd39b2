"""`TrainState`: one rank's model shard, optimizer, schedule and loss scale, and their state dicts.

The state exists in two forms. The *local* form holds plain tensors with this rank's values; it is used for snapshots.
In the *checkpoint* form, each slice of a sharded tensor carries its position in the full tensor, so that the
checkpoint can be loaded under any layout. For an unsharded model the two are the same.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from disttrain_runtime.checkpoint.manifest import Fingerprint, ParameterShape
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
from disttrain_runtime.recovery.state.stateful import load_state
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.task import Task
from disttrain_runtime.task.checkpoint.lazy import LazyTensor
from disttrain_runtime.task.strategies.combined_optimizer import list_optimizers, list_schedules
from disttrain_runtime.task.strategies.optimizers import (
    build_optimizer,
    digest_schedule,
    needs_whole_matrices,
    takes_metric,
)
from disttrain_runtime.task.strategies.parallel.dtensor import (
    from_local_like,
    get_local_slice,
    select_local,
    to_local,
    to_local_value,
)
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, unwrap_compiled
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.training_calls.hyperparameters import read_hyperparameters

MODEL = "model"
OPTIMIZER = "optimizer"
SCHEDULE = "schedule"


class TrainState:
    """Everything that an optimizer step changes on one rank. It is created with a new optimizer and schedule."""

    def __init__(self, task: Task, shard: ModelShard, precision: Precision) -> None:
        self.shard = shard
        self.precision = precision
        self.optimizer, self.schedule = build_optimizer(task, list(shard.model.parameters()))
        self.hyperparameters = read_hyperparameters(list_optimizers(self.optimizer))
        """The settings with which the task creates its optimizer."""
        self.settings = {"the schedule": digest_schedule(self.schedule)}
        """The value for `CallIdentity.settings`."""
        self.metric_schedules = [schedule for schedule in list_schedules(self.schedule) if takes_metric(schedule)]
        self.step_schedules = [schedule for schedule in list_schedules(self.schedule) if not takes_metric(schedule)]
        self.needs_whole_matrices = needs_whole_matrices(self.optimizer)
        optimized = {id(param) for group in self.optimizer.param_groups for param in group["params"]}
        for param in shard.model.parameters():
            # Nothing would clear the gradient of such a parameter, and it would count towards the clipping norm.
            if id(param) not in optimized:
                param.requires_grad_(False)

    def fingerprint(self) -> Fingerprint:
        """Describe the full model and the optimizer, for comparison with a checkpoint."""
        entries = unwrap_compiled(self.shard.model).state_dict().items()
        return Fingerprint(
            parameters=tuple(
                ParameterShape(name, str(value.dtype).removeprefix("torch."), tuple(value.shape))
                for name, value in entries
                if isinstance(value, Tensor)
            ),
            optimizer=", ".join(map(_class_name, list_optimizers(self.optimizer))),
            schedule=", ".join(map(_class_name, list_schedules(self.schedule))),
        )

    def state_dict(self, params: Mapping[str, Tensor] | None = None) -> dict[str, Any]:
        """Return the local form of the state. Its tensors are the live ones.

        Args:
            params: Values to report instead of the model's trainable parameters, keyed like `shard.params`.
        """
        state = {MODEL: self.model_state_dict(params), OPTIMIZER: self.optimizer_state_dict()}
        if self.schedule is not None:
            state[SCHEDULE] = self.schedule.state_dict()
        return state | self.precision.state_dict()

    def load_state_dict(self, state: Mapping[str, Any], *, copy: bool = True) -> None:
        """Load the local form of a state, and drop all gradients. Without `copy`, the optimizer keeps its tensors."""
        self.optimizer.zero_grad(set_to_none=True)
        if self.shard.is_sharded:
            for name, tensor in self.model_state_dict().items():
                tensor.copy_(state[MODEL][name])
        else:
            model = unwrap_compiled(self.shard.model)
            load_state(model, fit_buffers(list_buffers(model), state[MODEL], model.state_dict))
        if OPTIMIZER in state:
            self.load_optimizer_state(state[OPTIMIZER], copy=copy)
        if self.schedule is not None:
            self.schedule.load_state_dict(state[SCHEDULE])
        self.precision.load_state_dict(state)

    @torch.no_grad()
    def model_state_dict(self, params: Mapping[str, Tensor] | None = None) -> dict[str, Any]:
        """Return this rank's entries of the model's state dict, with `params` in place of the trainable ones."""
        entries = unwrap_compiled(self.shard.model).state_dict(keep_vars=params is not None)
        if params is not None:
            # Tied parameters appear under several names, so they are matched by identity.
            substitutes = {id(param): params[name] for name, param in self.shard.trainable.items()}
            entries = {name: substitutes.get(id(value), value) for name, value in entries.items()}
        if not self.shard.is_sharded:
            return dict(entries)
        return {name: to_local(value.detach()) for name, value in entries.items() if not value.is_meta}

    def optimizer_state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state dict for this rank's parameters, with plain tensors."""
        state = self.optimizer.state_dict()
        if not self.shard.is_sharded:
            return state
        params = self._optimizer_params()
        local = {
            index: {name: to_local_value(value) for name, value in entry.items()}
            for index, entry in state["state"].items()
            if index in params
        }
        return {**state, "state": local}

    def load_optimizer_state(self, state: Mapping[str, Any], *, copy: bool = True) -> None:
        """Load a result of `optimizer_state_dict`. An unsharded optimizer may keep using the given tensors."""
        if self.shard.is_sharded:
            params = self._optimizer_params()
            entries = {
                index: {name: from_local_like(value, params[index], copy=copy) for name, value in entry.items()}
                for index, entry in state["state"].items()
            }
            state = {**state, "state": entries}
        self.optimizer.load_state_dict(restore_layouts(dict(state)))

    def to_checkpoint(self, state: Mapping[str, Any], param_keys: Collection[str]) -> dict[str, Any]:
        """Convert a sharded state from the local to the checkpoint form.

        A tensor that several ranks of a replica hold is included by only one of them.

        Args:
            state: The local form.
            param_keys: The keys other than "model" under which tensors are stored by parameter name.
        """
        tensors = unwrap_compiled(self.shard.model).state_dict(keep_vars=True)
        params = self._optimizer_params()

        def convert(values: Mapping[str, Any], owners: Mapping[str, Tensor]) -> dict[str, Any]:
            converted = {}
            for name, value in values.items():
                if (owner := owners[name]) in self.shard.copies:
                    continue
                if isinstance(owner, DTensor) and isinstance(value, Tensor) and value.shape == to_local(owner).shape:
                    if (position := get_local_slice(owner)) is not None:
                        converted[name] = replace(position, values=value)
                elif value is not None and (self.shard.saves_unsharded_tensors or not _has_dimensions(value)):
                    converted[name] = value
            return converted

        entries = state[OPTIMIZER]["state"]
        moments = {index: convert(entry, dict.fromkeys(entry, params[index])) for index, entry in entries.items()}
        return {
            **state,
            **{key: convert(state[key], tensors) for key in (MODEL, *param_keys)},
            OPTIMIZER: {**state[OPTIMIZER], "state": moments},
        }

    def from_checkpoint(self, state: Mapping[str, Any], param_keys: Collection[str]) -> dict[str, Any]:
        """Select this rank's slices from a state with full tensors. This is the inverse of `to_checkpoint`.

        Raises:
            TaskError: The optimizer state of a sharded parameter does not have that parameter's shape.
        """
        tensors = unwrap_compiled(self.shard.model).state_dict()
        params = self._optimizer_params()
        sliced = {
            key: {
                name: _slice_like(value, tensors[name], name)
                for name, value in state[key].items()
                if not tensors[name].is_meta
            }
            for key in (MODEL, *param_keys)
            if key in state
        }
        moments = {
            index: {name: _slice_like(value, params[index], name) for name, value in entry.items()}
            for index, entry in state[OPTIMIZER]["state"].items()
            if index in params
        }
        return {**state, **sliced, OPTIMIZER: {**state[OPTIMIZER], "state": moments}}

    def _optimizer_params(self) -> dict[int, nn.Parameter]:
        """Return this rank's parameters by their index in the optimizer, which is the same under every layout."""
        ordered = [param for group in self.optimizer.param_groups for param in group["params"]]
        return {index: param for index, param in enumerate(ordered) if not param.is_meta}


def _slice_like(full: Any, owner: Tensor, name: str) -> Any:
    """Return a view of the region of a full tensor that this rank holds of `owner`."""
    if not isinstance(owner, DTensor) or not _has_dimensions(full):
        return full
    if full.shape != owner.shape:
        raise TaskError(
            f"Task: the optimizer state {name!r} has another shape than its parameter, so it cannot be sharded. Use an "
            "element-wise optimizer (SGD, Adam, AdamW), or remove strategy.parallelism.tensor and shard"
        )
    return select_local(full, owner)


def _has_dimensions(value: Any) -> bool:
    return isinstance(value, Tensor | LazyTensor) and value.dim() > 0


def _class_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"
