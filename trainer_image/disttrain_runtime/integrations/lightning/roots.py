"""Says where the state of a module and its callbacks is.

The session tracks the state that changes after `on_train_start`, and expects each process to get the rest by running
the hooks.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from types import ModuleType
from typing import Any

from typing_extensions import override

from disttrain_runtime.integrations.lightning.support import is_model_parallel
from disttrain_runtime.recovery.tracking.graph import Scope, list_assigned_attributes
from disttrain_runtime.recovery.tracking.kinds import Adapter
from disttrain_runtime.recovery.tracking.roots import StateRoots, build_graph
from disttrain_runtime.torch_compat.fsdp import is_fully_sharded

_MODEL = "model"
_TRACKED_ATTRIBUTES = {"_hparams", "_average_model", "n_averaged", "_latest_update_epoch", "_latest_update_step"}
"""The attributes of Lightning's own classes that are tracked. Its `state_dict` methods cover the others."""
_ATTACHED_METHODS = {"log", "log_dict", "file_exists"}


def find_state_roots(package: ModuleType, trainer: Any, **objects: object) -> StateRoots:
    """Return the module, the callbacks and `objects`, without the state that the integration restores itself."""
    model = trainer.lightning_module
    strategy = trainer.strategy
    # A public name that a method of the base class assigns to belongs to another object.
    ignored = {_MODEL: {name for name in _list_base_attributes(package, model) if name.startswith("_")}}
    for callback in trainer.callbacks:
        name = type(callback).__name__
        while name in objects:
            name += "'"
        objects[name] = callback
        ignored[name] = _list_base_attributes(package, callback) | _ATTACHED_METHODS
    excluded = {"trainer": trainer, "trainer.strategy": strategy, "trainer.datamodule": trainer.datamodule}
    for name, values in {
        "trainer.loggers": trainer.loggers,
        "model.optimizers()": strategy._lightning_optimizers,
        "model.lr_schedulers()": [config.scheduler for config in trainer.lr_scheduler_configs],
    }.items():
        excluded |= {f"{name}[{index}]": value for index, value in enumerate(values)}
    # That callback replaces the scheduler, and does so again in a new process.
    has_swa = any(isinstance(each, package.callbacks.StochasticWeightAveraging) for each in trainer.callbacks)
    kinds = package.strategies
    is_deepspeed = isinstance(strategy, kinds.DeepSpeedStrategy)
    is_sharded = is_deepspeed or not isinstance(strategy, kinds.DDPStrategy | kinds.SingleDeviceStrategy)
    return StateRoots(
        models={_MODEL: model},
        objects=objects,
        get_optimizers=lambda: [] if is_deepspeed else trainer.optimizers,
        get_schedulers=lambda: [] if has_swa else [config.scheduler for config in trainer.lr_scheduler_configs],
        get_wrappers=lambda: [strategy.model],
        excluded=excluded,
        ignored=ignored,
        finds_optimizers=True,
        is_sharded=is_sharded,
        is_opaque=is_sharded and not (is_model_parallel(package, strategy) or is_fully_sharded(model)),
    )


_list_assigned_attributes = cache(list_assigned_attributes)


def _list_base_attributes(package: ModuleType, owner: object) -> set[str]:
    bases = (base for base in type(owner).__mro__ if base.__module__.startswith(f"{package.__name__}."))
    return {name for base in bases for name in _list_assigned_attributes(base)} - _TRACKED_ATTRIBUTES


class InitialObjects:
    """The attributes that the module and the callbacks had before `fit`. No tensor is copied."""

    def __init__(self, package: ModuleType, trainer: Any) -> None:
        self._package = package
        self._trainer = trainer
        roots = find_state_roots(package, trainer)
        self._is_opaque = roots.is_opaque
        self._scopes = {_MODEL: Scope(_MODEL, vars(trainer.lightning_module)), **build_graph(roots).scopes}
        # Other values would keep the whole parameters in memory after `configure_model` has sharded them.
        self._variables = {
            path: {name: value for name, value in scope.read().items() if type(value) in (int, float)}
            for path, scope in self._scopes.items()
        }

    def find_assigned_numbers(self) -> Adapter:
        """Return the numbers that the set-up hooks have assigned, and all of a module that is not tracked."""
        # A scheduler or an optimizer that was built before `fit` was found then, but the integration restores it.
        graph = build_graph(find_state_roots(self._package, self._trainer))
        tracked = {id(scope.owner) for scope in graph.scopes.values()}
        variables = [
            (path, name)
            for path, scope in self._scopes.items()
            if path == _MODEL or id(scope.owner) in tracked
            for name, value in scope.read().items()
            if type(value) in (int, float) and name not in scope.ignored
            if value is not self._variables[path].get(name) or (self._is_opaque and path == _MODEL)
        ]
        trainer = self._trainer
        return _Numbers(self._scopes, variables, [trainer.world_size, trainer.max_epochs, trainer.max_steps])


class _Numbers(Adapter):
    """Variables that a repeated hook may compute from later weights or counters.

    They may also follow from `settings`, as a total number of steps does, so they are not loaded under other settings.
    """

    def __init__(self, scopes: Mapping[str, Scope], variables: list[tuple[str, str]], settings: list[int]) -> None:
        self._scopes = scopes
        self._variables = variables
        self._settings = settings

    @override
    def read(self) -> Any:
        values = {(path, name): self._scopes[path].get(name) for path, name in self._variables}
        return self._settings, {key: value for key, value in values.items() if type(value) in (int, float)}

    @override
    def write(self, state: Any) -> None:
        settings, values = state
        if settings == self._settings:
            for (path, name), value in values.items():
                self._scopes[path].set(name, value)
            self._variables = list(values)
