"""The integration with the Hugging Face `Trainer`. See docs/scripts.md.

`install` wraps `Trainer.train`. In a job, each call then runs in a `TrainingSession`, with hooks that are set on the
trainer object for the duration of the call. Outside a job nothing changes.

- `call`: sync points and stops, through the parts of `Trainer` that all versions have.
- `epoch_call`: resumes a training loop that has the methods in `private_api`.
- `event_call`: resumes any other loop through its callback events.
- `parallel_call`: saves and loads a model that `from_pretrained` has sharded.
- `resumer`, `writer`, `script_saves`, `progress`: a call's loads, its checkpoints, the script's saves and its reports.
- `loop_state`, `data`, `roots`: the state of the loop, the data position, and where to look for other state.
- `resize`: the batches of the original ranks, for a group of another size.
- `live_state`: the weights, for a snapshot.
- `saved_files`: whether the script's checkpoint of the restored step must be written again.
- `weights`, `best_model`: loading every weight, and checking and keeping the best checkpoint.
"""

from __future__ import annotations

import importlib
import inspect
from typing import Any

from disttrain_runtime.integrations.transformers.roots import follow_evaluation_loaders
from disttrain_runtime.integrations.transformers.support import plan_call
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.recovery.restore import script_group
from disttrain_runtime.recovery.session import TrainingSession, connect_for_training
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_TRAINER = Patch(
    "transformers.trainer:Trainer.{train, get_eval_dataloader}", feature=Feature.TRAINER, scope=Scope.PROCESS
)

_is_installed = False


def install() -> None:
    """Attach to `transformers.Trainer` and its subclasses. Call this before `TrainingArguments` are created.

    A job does this by itself unless `spec.instrumentation` says otherwise. Only the first call acts.
    """
    global _is_installed
    if _is_installed or not is_enabled(Feature.TRAINER):
        return
    _is_installed = True
    signature = inspect.signature(importlib.import_module("transformers.trainer").Trainer.train)

    def train(original: Handler, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        arguments = _name_arguments(signature, args, kwargs)
        plan = None
        with guard(Feature.TRAINER):
            if connect_for_training(trainer.args.world_size) is not None:
                plan = plan_call(trainer, arguments)
        if plan is None:
            return original(trainer, *args, **kwargs)
        client, call = plan
        return client(trainer, TrainingSession(call), original, arguments).run()

    _TRAINER.install(train, name="train")
    _TRAINER.install(_get_eval_dataloader, name="get_eval_dataloader")
    script_group.install()


def _get_eval_dataloader(original: Handler, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Follow persistent workers from their start, because an evaluation before `train` leaves them running."""
    with guard(Feature.TRAINER):
        if trainer.args.dataloader_persistent_workers and connect_for_training(trainer.args.world_size):
            follow_evaluation_loaders(trainer)
    return original(trainer, *args, **kwargs)


def _name_arguments(signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    return dict(zip(list(signature.parameters)[1:], args, strict=False)) | kwargs
