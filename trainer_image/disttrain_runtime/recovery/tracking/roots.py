"""`StateRoots`: what a client says about its training state, and the walk that starts from there."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.adapters import StateDict, get_ignored_state, get_registered_state
from disttrain_runtime.recovery.tracking.graph import IGNORED, ObjectGraph, is_script_function
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.torch_compat.ddp import list_communication_hooks
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.torch_compat.optimizers import HAS_STEPPED, list_hook_tables
from disttrain_runtime.torch_compat.zero import get_partition

_OPTIMIZER_INTERNALS = ("state", "param_groups", "defaults", "step", HAS_STEPPED)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateRoots:
    """Where the training state of a program can be found.

    Attributes:
        models: The modules whose parameters and persistent buffers the client itself saves and loads, by name.
        objects: Further objects to search, by names that are the same in every process.
        get_optimizers: Returns the optimizers whose state dicts the client itself saves and loads.
        get_schedulers: Returns the schedulers whose state dicts the client itself saves and loads.
        get_wrappers: Returns the DDP wrappers, other than the ones in `models` and `excluded`.
        get_partitions: Returns the tensors that the client saves and loads in place of a model's parameters, such as
            the master weights of ZeRO, or None.
        excluded: Objects that the client restores, such as a scheduler or the data. They are not entered.
        ignored: Attributes that the client restores, by the name of their owner in `models` or `objects`.
        is_sharded: Whether the ranks hold different parts of the models or of the optimizers.
        is_opaque: Whether the models are not entered, because a wrapper such as FSDP1 replaces their parameters.
        has_modes: Whether `module.training` and `requires_grad` are part of the state.
        finds_optimizers: Whether any other optimizer of the process is part of the state once it has stepped.
        is_restored: Returns whether the client restores an iterator.
        is_overwritten: Returns whether the next step assigns to a variable of a frame before it reads that.
        is_carried: Returns whether `objects` has the present value of a global variable, given as `MODULE.NAME`.
        get_live: Returns objects that each process creates during training and must keep, such as one with a thread,
            by names that are the same in every process. Their contents are loaded in place.
        track_loaders: Returns further objects to search, given the data loaders that were found, by their paths.
        is_tracked: Whether `models` and the optimizers are given. Otherwise the client saves all of its state,
            and sets `is_opaque`.
        omits_frozen: Whether snapshots may leave out frozen weights, for which tracking must precede the restore.
        read_state: Returns nested state that the client itself saves and loads, so that it is only
            compared. A difference under the key "model" rejects the source of the state.
        describe_layout: Returns the settings that the result of `read_state` depends on, such as the partition of the
            model.
    """

    models: Mapping[str, nn.Module]
    objects: Mapping[str, object] = field(default_factory=dict)
    get_optimizers: Callable[[], Sequence[Optimizer]] = tuple
    get_schedulers: Callable[[], Sequence[object]] = tuple
    get_wrappers: Callable[[], Sequence[object]] = tuple
    get_partitions: Callable[[nn.Module], Mapping[str, Tensor] | None] = lambda _: None
    excluded: Mapping[str, object] = field(default_factory=dict)
    ignored: Mapping[str, Collection[str]] = field(default_factory=dict)
    is_sharded: bool = False
    is_opaque: bool = False
    has_modes: bool = True
    finds_optimizers: bool = False
    is_restored: Callable[[object], bool] = lambda _: False
    is_overwritten: Callable[[str], bool] = lambda _: False
    is_carried: Callable[[str], bool] = lambda _: False
    get_live: Callable[[], Mapping[str, object]] = dict
    track_loaders: Callable[[Mapping[str, Any]], Mapping[str, object]] = lambda _: {}
    is_tracked: bool = True
    omits_frozen: bool = True
    read_state: Callable[[], Mapping[str, Any]] = dict
    describe_layout: Callable[[], str] = str

    def list_communication_hooks(self) -> list[tuple[Any, Any]]:
        """Return each communication hook of DDP with its state."""
        return list_communication_hooks([*self.models.values(), *self.excluded.values(), *self.get_wrappers()])

    def name_optimizers(self) -> dict[str, Optimizer]:
        """Return the optimizers by their paths, including the ones inside wrappers."""
        optimizers = list(self.get_optimizers())
        for optimizer in optimizers:
            optimizers += [v for v in vars(optimizer).values() if isinstance(v, Optimizer) and v not in optimizers]
        return {f"optimizers[{index}]": optimizer for index, optimizer in enumerate(optimizers)}

    @reusable
    def list_weights(self) -> dict[str, Tensor]:
        """Return the parameters, under FSDP2 the sharded ones, and the persistent buffers. No hook runs."""
        weights: dict[str, Tensor] = {}
        for name, model in self.models.items():
            partitions = {f"{name}.{key}": value for key, value in (self.get_partitions(model) or {}).items()}
            weights.update(partitions or list_sharded_parameters(model, name))
            for path, key, buffer in list_model_members(model).list_persistent_buffers():
                weights[f"{name}.{path}.{key}" if path else f"{name}.{key}"] = buffer
        return weights


def build_graph(roots: StateRoots) -> ObjectGraph:
    """Return the objects that are reachable from the roots or that the script has registered."""
    graph = walk_roots(roots)
    graph.add_rest()
    return graph


def walk_roots(roots: StateRoots) -> ObjectGraph:
    """Do as `build_graph`, but leave `ObjectGraph.add_rest` to the caller."""
    registered = get_registered_state()
    excluded = {**roots.excluded, "torch.default_generator": torch.default_generator}
    if (numpy_random := sys.modules.get("numpy.random")) is not None:  # The client restores the global generators.
        excluded["numpy.random"] = getattr(numpy_random.get_state, "__self__", None)
    excluded |= {f"{name}.owner": value.owner for name, value in registered.items() if isinstance(value, StateDict)}
    excluded |= {f"{IGNORED}{index}]": value for index, value in enumerate(get_ignored_state())}
    ignored = dict(roots.ignored)
    late: dict[str, object] = {}
    for name, optimizer in roots.name_optimizers().items():
        tables = list_hook_tables(optimizer)
        hooks = [hook for key in tables for hook in vars(optimizer)[key].values() if is_script_function(hook)]
        late[f"{name}.hooks"] = tuple(hooks)
        ignored[name] = (*_OPTIMIZER_INTERNALS, *tables)
        (late if kinds.is_script_module(type(optimizer).__module__) else excluded)[name] = optimizer
    if roots.is_opaque:
        excluded |= {path: m for name, model in roots.models.items() for path, m in model.named_modules(prefix=name)}
        excluded |= roots.list_weights()
    partitioned = {name: model for name, model in roots.models.items() if roots.get_partitions(model)}
    parameters = {path: p for name, model in partitioned.items() for path, p in model.named_parameters(name)}
    excluded |= {f"{path}.ds_tensor": get_partition(parameter) for path, parameter in parameters.items()}
    graph = ObjectGraph(excluded, ignored)
    graph.add({**roots.models, **roots.objects, **late})
    graph.add(registered)
    hooks = roots.list_communication_hooks()
    graph.add({f"the communication hook {index}": hook for index, hook in enumerate(hooks)})
    # TorchScript keeps the weights outside its attributes.
    graph.add(replace(roots, get_partitions=lambda _: None).list_weights())
    return graph


def has_groups(value: object) -> bool:
    """Return whether a value is an optimizer with a list of groups. Some wrappers have none."""
    return isinstance(value, Optimizer) and isinstance(getattr(value, "param_groups", None), list)
