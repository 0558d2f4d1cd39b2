"""Continues Weights & Biases runs, by passing `id` and `resume` to `wandb.init` unless the user has chosen them."""

from __future__ import annotations

import inspect
import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from disttrain_runtime.instrumentation.files.watcher import WATCHER
from disttrain_runtime.integrations.trackers.runs import get_history
from disttrain_runtime.rank.exit_state import flush_at_restart
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_RUN_SETTINGS = ("id", "run_id", "resume_from", "fork_from", "sweep_id")
"""The arguments, settings and `WANDB_` variables that select a run."""
_FLUSH_VARIABLE = "WANDB_X_TRANSACTION_LOG_FLUSH_INTERVAL"
_FLUSH_SECONDS = 0.02

_continued_configs: list[Any] = []

_CONTINUE_RUN = Patch("wandb:init", feature=Feature.TRACKERS, scope=Scope.PROCESS)
_WATCH_RUN = Patch("wandb:init", feature=Feature.TRACKERS, scope=Scope.PARENT)
_CONFIG = Patch("wandb:Config.{update, __setitem__, __setattr__}", feature=Feature.TRACKERS, scope=Scope.PROCESS)


class _OfflineRuns:
    """Keeps the rows of offline runs, which no server has, and their step, which would start at 0 again."""

    def __init__(self) -> None:
        self._runs: list[Any] = []

    def start(self, init: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call `wandb.init`."""
        run = init(*args, **kwargs)
        if getattr(run, "offline", False) is True and not run.disabled and run not in self._runs:
            self._runs.append(run)
            self.restore_steps()
        return run

    def _list_active(self) -> list[Any]:
        self._runs = [run for run in self._runs if not getattr(run, "_is_finished", False)]
        return self._runs

    def flush(self) -> None:
        """Wait until the service has received the rows so far, and has had time to write them."""
        steps = {run.id: run.step for run in self._list_active()}
        if steps and steps != WATCHER.state.tracker_steps:
            WATCHER.state.tracker_steps = steps
            time.sleep(2 * _FLUSH_SECONDS)

    def restore_steps(self) -> None:
        """Continue each run at its step in the restored state."""
        for run in self._list_active():
            if (step := WATCHER.state.tracker_steps.get(run.id, 0)) and step > run.step:
                run.log({}, step=step, commit=False)


def install() -> None:
    """Wrap `wandb.init`."""
    wandb: Any = sys.modules["wandb"]
    if not hasattr(wandb, "init"):  # Without the package, the folder of earlier runs is imported under this name.
        return
    signature = inspect.signature(wandb.init)

    def init(original: Handler, /, *args: Any, **kwargs: Any) -> Any:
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

    _CONFIG.install(_update_config, name="update")
    for name in ("__setitem__", "__setattr__"):
        _CONFIG.install(_set_config_value, name=name)
    _CONTINUE_RUN.install(init)
    # The service has no request for a flush. It reads the variables once, before the mode of a run is known.
    os.environ.setdefault(_FLUSH_VARIABLE, str(_FLUSH_SECONDS))
    offline = _OfflineRuns()
    _WATCH_RUN.install(offline.start)
    flush_at_restart(offline)
    WATCHER.on_restore.append(offline.restore_steps)


def _read_setting(given: Mapping[str, Any], name: str) -> Any:
    settings = given.get("settings")
    value = settings.get(name) if isinstance(settings, Mapping) else getattr(settings, name, None)
    values = (given.get(name), value, os.environ.get(f"WANDB_{name.upper()}") or None)
    return next((value for value in values if value is not None), None)


def _is_continued(config: Any) -> bool:
    return any(config is continued for continued in _continued_configs)


def _update_config(original: Handler, config: Any, d: Any, allow_val_change: bool | None = None) -> Any:
    """Let the script set its values again. A continued run gets the earlier ones from the server and rejects others."""
    return original(config, d, allow_val_change=_is_continued(config) or allow_val_change)


def _set_config_value(original: Handler, config: Any, key: str, value: Any) -> Any:
    return type(config).update(config, {key: value}) if _is_continued(config) else original(config, key, value)
