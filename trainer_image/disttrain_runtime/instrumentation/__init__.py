"""Attaches the runtime to a program that knows nothing of disttrain.

`site/sitecustomize.py` calls `install` in every Python process of a job's command, and a forked rank calls it before it
runs the script. Nothing else happens until the program imports one of the modules in `ATTACHMENTS`.

- `launch`: launchers hand their ranks to the agent, and processes report their process group.
- `observer`, `steps`, `weights`, `resume`, `activity`: step count, NaN weights, the resumed step and signs of life.
- `unprotected`: reports training that no session protects.
- `loop_search`: training loops report their iterations, if the job asks for that.
- `zero`: a job with DeepSpeed ZeRO keeps its size.
- `atomic_save`, `files`: saves that a kill cannot tear, and output that a restart does not destroy.
- `set_up`: a restarted script gets its first seeds again.
- `debugger`: pdb takes its commands from `disttrain debug`.

This module and its imports load in every process, such as pip, so they import little.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from disttrain_contract.features import DISABLE_VARIABLE, describe_mistake
from disttrain_runtime.instrumentation import launch, loop_search
from disttrain_runtime.rank.features import guard, is_enabled, switch_off
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature

SITE_DIRECTORY = os.path.join(os.path.dirname(__file__), "site")  # noqa: PTH118, PTH120 - pathlib is slow to import
LEVEL_VARIABLE = "DISTTRAIN_INSTRUMENTATION"
"""The same as `disttrain_contract.env.INSTRUMENTATION`, which takes too long to import for every Python process."""
VERIFY_VARIABLE = "_DISTTRAIN_VERIFY"
"""Likewise the same as `disttrain_contract.verification.PLAN_VARIABLE`."""
OBSERVE_LEVEL = "Observe"
PRELOAD_CONFLICT_VARIABLE = "DISTTRAIN_PRELOAD_CONFLICT"
"""Why a forked rank has executed its command again."""


class Attachment(NamedTuple):
    """A feature that attaches itself when the program imports a module."""

    feature: Feature
    trigger: str
    """The module after whose import the feature attaches."""
    module: str
    """The module whose `install()` is called, once for each of its triggers."""
    is_integration: bool = False
    """Whether it is left out at the level Observe."""
    part: str = ""
    """The words that name the part of the feature that is off if this module fails."""


_LIGHTNING = "disttrain_runtime.integrations.lightning"
_TRACKERS = "disttrain_runtime.integrations.trackers"
_PROTECT = "disttrain_runtime.training_calls.protect"
_FILE_CALLS = Attachment(Feature.SAVE_PROTECTION, "torch", f"{__name__}.files.calls")
ATTACHMENTS = (
    Attachment(Feature.STEP_COUNTING, "torch", f"{__name__}.observer"),
    Attachment(Feature.UNPROTECTED_WARNING, "torch", f"{__name__}.unprotected"),
    Attachment(Feature.SAVE_PROTECTION, "torch", f"{__name__}.atomic_save", part="by torch.save and safetensors"),
    Attachment(Feature.SAVE_PROTECTION, "torch", f"{__name__}.files.repair"),
    _FILE_CALLS,
    Attachment(Feature.REPEATED_FILES, "torch", f"{__name__}.files.watcher", True),
    Attachment(Feature.TRACKERS, "mlflow.tracking.client", f"{_TRACKERS}.mlflow", True, "in MLflow"),
    Attachment(Feature.TRACKERS, "wandb", f"{_TRACKERS}.wandb", True, "in Weights & Biases"),
    Attachment(Feature.TRACKERS, "torch", f"{_TRACKERS}.tensorboard", True, "in TensorBoard"),
    Attachment(Feature.DEBUGGER, "pdb", f"{__name__}.debugger"),
    Attachment(Feature.ZERO_DETECTION, "deepspeed.runtime.engine", f"{__name__}.zero"),
    Attachment(Feature.TRAINER, "transformers.trainer", "disttrain_runtime.integrations.transformers", True),
    Attachment(Feature.LIGHTNING, "lightning.pytorch", _LIGHTNING, True),
    Attachment(Feature.LIGHTNING, "pytorch_lightning", _LIGHTNING, True),
    Attachment(Feature.PROTECT, _PROTECT, "disttrain_runtime.recovery.restore.script_group", True),
)

_LOOPS = Attachment(Feature.LOOPS, "torch", "disttrain_runtime.integrations.loops.attach", True)

_is_installed = False


def install(*, takes_over_script: bool = False, command: Sequence[str] = ()) -> None:
    """Attach each feature as soon as its trigger is imported, or at once if it already is. Only the first call acts.

    Args:
        takes_over_script: Whether the interpreter is starting, and would run its script without rewritten loops.
        command: The command of a forked rank.
    """
    global _is_installed
    level = os.environ.get(LEVEL_VARIABLE)
    if _is_installed or not level:
        return
    _is_installed = True
    _check_disabled_features()
    if level != OBSERVE_LEVEL and "LOCAL_RANK" in os.environ and (command or sys.argv[:1] != ["-c"]):
        with guard(Feature.SEEDS):
            seeds = importlib.import_module(f"{__name__}.set_up.seeds")
            seeds.install(command or sys.orig_argv, is_forked=bool(command))
    if VERIFY_VARIABLE in os.environ:
        importlib.import_module("disttrain_runtime.optional.verification").install()
    launch.install()
    _report_preload_conflict()
    for attachment in ATTACHMENTS:
        if not (attachment.is_integration and level == OBSERVE_LEVEL):
            when_imported(attachment.trigger, partial(_attach, attachment))
    if level != OBSERVE_LEVEL and loop_search.is_searching():
        loop_search.install(takes_over_script=takes_over_script)
        when_imported(_LOOPS.trigger, partial(_attach, _LOOPS))


def install_for_task() -> None:
    """Attach the features for the files, the trackers and the breakpoints of a task's code."""
    _report_preload_conflict()
    features = Feature.REPEATED_FILES, Feature.TRACKERS, Feature.DEBUGGER
    for attachment in ATTACHMENTS:
        if attachment is _FILE_CALLS or attachment.feature in features:
            when_imported(attachment.trigger, partial(_attach, attachment))


def list_modules(is_imported: Callable[[str], bool] = sys.modules.__contains__) -> list[str]:
    """Return the modules that `install` would import, so that the fork server can prepare them in advance."""
    attachments = (*ATTACHMENTS, _LOOPS) if loop_search.is_searching() else ATTACHMENTS
    return [
        attachment.module
        for attachment in attachments
        if is_enabled(attachment.feature) and is_imported(attachment.trigger)
    ]


def _report_preload_conflict() -> None:
    if reason := os.environ.pop(PRELOAD_CONFLICT_VARIABLE, None):
        switch_off(Feature.PRELOADING, reason)


def _check_disabled_features() -> None:
    """End the process if a name is wrong. The agent checks the pod's variable, but not one that a shell line sets."""
    if mistake := describe_mistake(os.environ.get(DISABLE_VARIABLE, "")):
        from disttrain_contract.exits import ExitCode

        os.write(2, f"disttrain: {mistake}\n".encode())
        os._exit(ExitCode.USER_ERROR)  # An exception would only switch the instrumentation off.


def _attach(attachment: Attachment, _trigger: object) -> None:
    if not is_enabled(attachment.feature):
        return
    with guard(attachment.feature, attachment.part):
        module = importlib.import_module(attachment.module)
        # A program that imports an integration explicitly fires the trigger while that module is still loading.
        if hasattr(module, "install") or not getattr(module.__spec__, "_initializing", False):
            module.install()
