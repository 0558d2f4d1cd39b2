"""Continues Weights & Biases runs, by passing `id` and `resume` to `wandb.init` unless the user has chosen them."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from disttrain_runtime.instrumentation.trackers.runs import get_history

_RUN_SETTINGS = ("id", "run_id", "resume_from", "fork_from", "sweep_id")
"""The arguments, settings and `WANDB_` variables that select a run."""

_continued_configs: list[Any] = []


def install() -> None:
    """Wrap `wandb.init`."""
    wandb: Any = sys.modules["wandb"]
    if not hasattr(wandb, "init"):  # Without the package, the folder of earlier runs is imported under this name.
        return
    original = wandb.init
    signature = inspect.signature(original)

    @functools.wraps(original)
    def init(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        is_selected = any(_read_setting(given, name) for name in _RUN_SETTINGS)
        # Lightning always passes "allow", which has no effect without an ID.
        if is_selected or _read_setting(given, "resume") not in (None, "allow"):
            return original(*args, **kwargs)
        history = get_history("wandb", _read_setting(given, "entity"), _read_setting(given, "project"))
        name = [given.get(key) for key in ("name", "group", "job_type", "config")]
        active = wandb.run
        run = None
        if run_id := history.find_run(name):
            with suppress(wandb.Error):  # The ID of a deleted run cannot be used again.
                run = original(**{**given, "id": run_id, "resume": "allow"})
                _continued_configs.append(run.config)
        if run is None:
            run = original(*args, **kwargs)
        if run is not active:
            history.add_run(name, run.id)
        return run

    _allow_config_changes(wandb.Config)
    wandb.init = init


def _read_setting(given: Mapping[str, Any], name: str) -> Any:
    settings = given.get("settings")
    value = settings.get(name) if isinstance(settings, Mapping) else getattr(settings, name, None)
    values = (given.get(name), value, os.environ.get(f"WANDB_{name.upper()}") or None)
    return next((value for value in values if value is not None), None)


def _allow_config_changes(config_class: Any) -> None:
    """Let the script set its values again. A continued run gets the earlier ones from the server and rejects others."""
    original_update = config_class.update

    def is_continued(config: Any) -> bool:
        return any(config is continued for continued in _continued_configs)

    @functools.wraps(original_update)
    def update(self: Any, d: Any, allow_val_change: bool | None = None) -> Any:
        return original_update(self, d, allow_val_change=is_continued(self) or allow_val_change)

    def wrap_setter(original: Callable[[Any, str, Any], Any]) -> Callable[[Any, str, Any], Any]:
        def set_value(self: Any, key: str, value: Any) -> Any:
            return update(self, {key: value}) if is_continued(self) else original(self, key, value)

        return set_value

    config_class.update = update
    config_class.__setitem__ = wrap_setter(config_class.__setitem__)
    config_class.__setattr__ = wrap_setter(config_class.__setattr__)
