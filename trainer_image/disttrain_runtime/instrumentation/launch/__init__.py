"""The part of launching that runs in the processes of a job's command. `agent.command` is its counterpart.

- `launchers`: torchrun, `accelerate launch` and deepspeed ask the agent to start their ranks.
- `group`: every process tells the agent which process group it joins, and whether it trains without one.
- `frameworks`: Accelerate and Lightning join the job's group with their default settings.
- `pip_lock`: the ranks of a pod do not run the same `pip install` at once.
- `protocol`: the messages to the agent.

This module loads in every Python process, so it imports the others only when they are needed.
"""

from __future__ import annotations

import importlib
import os
import sys
from functools import partial
from types import ModuleType

from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature

SOCKET_VARIABLE = "DISTTRAIN_COMMAND_SOCKET"
"""The name of the agent's socket in the abstract namespace, which any descendant of the command can reach."""
DIRECTORY_VARIABLE = "DISTTRAIN_COMMAND_DIRECTORY"
"""A directory that the processes of one pod share."""
SCRIPT_VARIABLE = "DISTTRAIN_COMMAND_SCRIPT"
"""The file name or module of the Python program in a shell line that is started as if it were under torchrun."""

_HOOKS = (
    ("torch.distributed", "group", "watch_groups"),
    ("torch", "group", "watch_steps"),
    ("torch.distributed.launcher.api", "launchers", "replace_elastic_agent"),
    ("accelerate.utils.launch", "launchers", "replace_accelerate_launchers"),
    ("accelerate.state", "frameworks", "default_to_cpu_group"),
    ("lightning.pytorch.trainer.connectors.accelerator_connector", "frameworks", "default_to_job_size"),
    ("pytorch_lightning.trainer.connectors.accelerator_connector", "frameworks", "default_to_job_size"),
    ("lightning.fabric.connector", "frameworks", "default_to_job_size"),
)
"""A module of a library, and the submodule and function that are called with it once it is imported."""


def install() -> None:
    """Register the import hooks. If this process is a launcher or pip, this may do its work and exit instead."""
    if SOCKET_VARIABLE not in os.environ:
        return
    for trigger, submodule, function in _HOOKS:
        when_imported(trigger, partial(_call, submodule, function))
    names = [word.rpartition("/")[2] for word in sys.orig_argv[1:4]]
    program = next((name for name in names if not name.startswith("-")), "")
    if any(name == "torchrun" or name.startswith("torch.distributed.") for name in names):
        _take_over(Feature.LAUNCHERS, "launchers", "replace_torchrun")
    elif program in ("deepspeed", "deepspeed.launcher.runner"):
        _take_over(Feature.LAUNCHERS, "launchers", "replace_deepspeed")
    elif os.environ.get(SCRIPT_VARIABLE) == program:
        _take_over(Feature.LAUNCHERS, "launchers", "replace_script")
    elif any(name.rstrip("0123456789.") == "pip" for name in names[:2]):
        _take_over(Feature.PIP_LOCK, "pip_lock", "install_once")


def _take_over(feature: Feature, submodule: str, function: str) -> None:
    if is_enabled(feature):
        with guard(feature):
            getattr(_import(submodule), function)()


def _import(submodule: str) -> ModuleType:
    return importlib.import_module(f"{__name__}.{submodule}")


def _call(submodule: str, function: str, module: ModuleType) -> None:
    getattr(_import(submodule), function)(module)
