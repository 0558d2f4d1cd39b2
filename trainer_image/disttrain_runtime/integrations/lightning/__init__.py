"""Recovery, verified checkpoints and progress for an unchanged script that calls Lightning's `Trainer.fit`.

In a job this attaches itself to `lightning.pytorch` and `pytorch_lightning`. With `spec.instrumentation` set to Observe
or None, a script can call `install` itself. Outside a job it changes nothing.

- `fit`, `resumer`: drive a `TrainingSession` from Lightning's loops, and have Lightning load the state of a restart.
- `roots`: the module and the callbacks, whose state the session tracks.
- `snapshot`, `data`: the state of the loops and of the data loader after an optimizer step.
- `validation`: the workers and generators of the validation loaders.
- `resume`: that state in a checkpoint, and in a snapshot.
- `scaler`, `resize`: the batches of the original ranks, for a group of another size.
- `shards`: one rank's part of the state under `ModelParallelStrategy`.
- `files`: the checkpoints that the script itself saves.
- `support`, `private_api`: the identity of a call, and the features that rule out a recovery from memory.
"""

from __future__ import annotations

import functools
import os
from types import ModuleType
from typing import Any

from disttrain_contract import env
from disttrain_runtime.instrumentation.unprotected import ignore_training
from disttrain_runtime.integrations.lightning.files import make_saves_atomic
from disttrain_runtime.integrations.lightning.fit import run_fit
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.recovery.restore import script_group
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

PACKAGES = ("lightning.pytorch", "pytorch_lightning")
_attached: set[str] = set()

_RUN = Patch("lightning.pytorch:Trainer._run", feature=Feature.LIGHTNING, scope=Scope.PROCESS)


def install() -> None:
    """Attach to each of Lightning's packages, now or when it is imported. Further calls do nothing."""
    if env.RUN in os.environ and is_enabled(Feature.LIGHTNING):
        for package in PACKAGES:
            when_imported(package, _attach)


def _attach(package: ModuleType) -> None:
    if package.__name__ in _attached:
        return
    _attached.add(package.__name__)

    # By the time of `_run`, Lightning has attached the data and resolved names such as ckpt_path="last".
    def run(original: Handler, trainer: Any, model: Any, ckpt_path: Any = None, *args: Any, **options: Any) -> Any:
        if trainer.state.fn != "fit":
            with ignore_training():  # A test may compute gradients, as for the forces of a potential.
                return original(trainer, model, ckpt_path, *args, **options)
        if args:
            return original(trainer, model, ckpt_path, *args, **options)
        return run_fit(package, functools.partial(original, trainer, model), trainer, model, ckpt_path, options)

    _RUN.install(run, owner=package.Trainer)
    script_group.install()
    make_saves_atomic(package)
