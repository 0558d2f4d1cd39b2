"""Describes a call of `Trainer.fit`: its identity, and which features can be used with it."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any

import torch

from disttrain_runtime.checkpoint.framework import CallIdentity, flatten_settings, hash_description
from disttrain_runtime.integrations.lightning.private_api import find_missing_name
from disttrain_runtime.recovery.restore.edits import read_inputs
from disttrain_runtime.training_calls.data_fingerprint import fingerprint_data, fingerprint_samples
from disttrain_runtime.training_calls.frames import find_iteration
from disttrain_runtime.training_calls.hyperparameters import describe_layers

NAME = "Lightning"
_TRAINER_SETTINGS = (
    "max_epochs", "min_epochs", "max_steps", "min_steps", "global_step", "accumulate_grad_batches", "precision",
    "gradient_clip_val", "limit_train_batches", "overfit_batches",
)  # fmt: skip
_PATH_OR_TIME = re.compile(r"/|\d{4}|\d\d[:_-]\d\d")
_MIN_TIMESTAMP = 1e9


def find_unsupported_feature(package: ModuleType, trainer: Any, model: Any) -> str:
    """Return why the call can only be observed, or an empty string."""
    if missing := find_missing_name(package, trainer):
        return missing
    if "dataloader_iter" in inspect.signature(model.training_step).parameters:
        return "training_step takes dataloader_iter, so the position in the data is not known"
    if any(isinstance(callback, package.callbacks.ModelPruning) for callback in trainer.callbacks):
        return "ModelPruning replaces parameters during training, and its checkpoints do not restore the masks"
    return ""


def is_tuner_call(trainer: Any) -> bool:
    """Return whether `Tuner` makes this call, which tries some steps and then undoes them."""
    return any(getattr(callback, "_early_exit", False) for callback in trainer.callbacks)


def is_replicated(package: ModuleType, strategy: Any) -> bool:
    """Return whether the strategy keeps a complete, ordinary model on each rank."""
    return type(strategy) in (package.strategies.DDPStrategy, package.strategies.SingleDeviceStrategy)


def is_model_parallel(package: ModuleType, strategy: Any) -> bool:
    """Return whether the module shards itself into DTensors, with FSDP2, tensor parallelism or both."""
    return type(strategy) is getattr(package.strategies, "ModelParallelStrategy", None)


def has_script_hook(package: ModuleType, trainer: Any, *names: str) -> bool:
    """Return whether code other than Lightning's implements one of these hooks in the module or in a callback."""
    hooks = (getattr(owner, name) for owner in (trainer.lightning_module, *trainer.callbacks) for name in names)
    return not all(str(getattr(hook, "__module__", "")).startswith(f"{package.__name__}.") for hook in hooks)


def find_snapshot_obstacle(package: ModuleType, trainer: Any) -> str:
    """Return why only checkpoints can restore the call, or an empty string."""
    strategy = trainer.strategy
    is_supported = is_replicated(package, strategy) or is_model_parallel(package, strategy)
    return "" if is_supported else f"{type(strategy).__name__} does not support them"


def identify_call(trainer: Any, model: Any) -> CallIdentity:
    """Describe the call's model, settings and data, in terms that are the same each time the script runs."""
    shapes = [(name, None if torch.nn.parameter.is_lazy(p) else list(p.shape)) for name, p in model.named_parameters()]
    settings: dict[str, Any] = {name: getattr(trainer, name, None) for name in _TRAINER_SETTINGS}
    for name, owner in (("model", model), ("data", trainer.datamodule)):
        if owner is not None:
            attributes = {key: value for key, value in vars(owner).items() if key[0] != "_" and key != "training"}
            settings[name] = {**_select_settings(attributes), "hparams": _select_settings(owner.hparams)}
    with suppress(AttributeError, TypeError, NotImplementedError):
        settings["samples"] = len(trainer.fit_loop._data_source.instance.dataset)
    iteration = find_iteration()
    return CallIdentity(
        framework=NAME,
        model=hash_description([type(model).__qualname__, shapes]),
        settings=flatten_settings(settings),
        output_dir=str(getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir),
        data=fingerprint_data(_find_data(trainer, model)),
        samples=fingerprint_samples(_find_data(trainer, model)),
        iteration=iteration.key,
        is_named=iteration.is_named,
        input_files=read_inputs(is_named=iteration.is_named),
        layers=describe_layers([model]),
    )


def _find_data(trainer: Any, model: Any) -> Any:
    """Return the training loaders, or the data that their module holds before its `setup`."""
    source: Any = getattr(getattr(trainer.fit_loop, "_data_source", None), "instance", None)
    if source is model:
        return [
            model.hparams,
            {key: value for key, value in vars(model).items() if key[0] != "_" and key != "training"},
        ]
    return vars(source) if source is not None and source is trainer.datamodule else source


def _select_settings(values: Any, depth: int = 3) -> dict[str, Any]:
    """Keep the numbers and words of a configuration, without paths and times."""
    selected: dict[str, Any] = {}
    for key, value in values.items() if isinstance(values, Mapping) else getattr(values, "__dict__", {}).items():
        if isinstance(value, int | float):
            selected[str(key)] = value if abs(value) < _MIN_TIMESTAMP else None
        elif isinstance(value, str):
            selected[str(key)] = None if _PATH_OR_TIME.search(value) else value
        elif depth and (isinstance(value, Mapping) or type(value).__name__.endswith(("Namespace", "Config"))):
            selected[str(key)] = _select_settings(value, depth - 1)
    return selected
