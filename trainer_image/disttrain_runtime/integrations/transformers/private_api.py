"""The private names of transformers and accelerate that the integration needs, checked in place of version numbers.

Each table maps the path of a method, starting from the trainer, to its parameters. None stands for an attribute. A
release that keeps these and changes their meaning is caught by the checks that follow every recovery.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from functools import cache, reduce
from typing import Any

from disttrain_runtime.recovery.snapshot.graph import list_assigned_attributes

Requirements = Mapping[str, str | None]

CHECKPOINTS: Requirements = {
    "_save_checkpoint": "model trial",
    "_get_output_dir": "trial",
    "_load_from_checkpoint": "resume_from_checkpoint",
    "_load_optimizer_and_scheduler": "checkpoint",
    "_load_rng_state": "checkpoint",
    "_save_rng_state": "output_dir",
    "_load_best_model": "",
    "_get_learning_rate": "",
    "current_flos": None,
}
"""Without these, the script is only observed."""

STEP_END: Requirements = {
    "_maybe_log_save_evaluate": "tr_loss grad_norm model trial epoch ignore_keys_for_eval start_time learning_rate",
    "_total_loss_scalar": None,
    "_globalstep_last_logged": None,
}
"""Without these, a resume omits the evaluation and the save that follow its step, and reports that."""

IN_PROCESS: Requirements = {
    "_run_epoch": "model epoch train_dataloader steps_in_epoch num_update_steps_per_epoch trial ignore_keys_for_eval "
    "start_time resume_from_checkpoint epochs_trained steps_trained_in_current_epoch",
    "_inner_training_loop": "batch_size args resume_from_checkpoint trial ignore_keys_for_eval",
    "_init_training_state": "max_steps num_update_steps_per_epoch num_train_epochs resume_from_checkpoint trial",
    "_prepare_for_training": "max_steps train_dataloader resume_from_checkpoint",
    "_finalize_training": "trial num_train_samples start_time",
    "_evaluate": "trial ignore_keys_for_eval",
    "_get_grad_norm": "model",
    "set_initial_training_values": "args dataloader",
    "get_batch_samples": "epoch_iterator num_batches device",
    "get_resumed_dataloader": "dataloader num_batches",
    "_tr_loss": None,
    "_train_batch_size": None,
    "accelerator.free_memory": "",
    "accelerator._dataloaders": None,
    **STEP_END,
}
"""Without these, a survivor writes a checkpoint and all ranks restart."""

DEVICES = ("cpu", "cuda")
"""The types of device whose random state is captured without the trainer's help."""

_PACKAGES = ("transformers", "accelerate")
_list_attributes = cache(list_assigned_attributes)


def find_mismatch(trainer: Any, requirements: Requirements) -> str:
    """Return the first requirement that the libraries' own classes do not meet, or an empty string."""
    for path, parameters in requirements.items():
        *parents, name = path.split(".")
        bases = type(reduce(getattr, parents, trainer)).__mro__
        owner = next(base for base in bases if base.__module__.partition(".")[0] in _PACKAGES)
        if name in _list_attributes(owner) if parameters is None else _has_signature(owner, name, parameters.split()):
            continue
        package = owner.__module__.partition(".")[0]
        problem = "has other parameters for" if hasattr(owner, name) else "has no"
        return f"{package} {sys.modules[package].__version__} {problem} {owner.__name__}.{name}"
    return ""


def _has_signature(owner: type, name: str, expected: list[str]) -> bool:
    """Return whether a method starts with the expected parameters, and any others are optional."""
    if not callable(method := getattr(owner, name, None)):
        return False
    signature = inspect.signature(method)
    try:
        signature.bind(owner, *expected)
    except TypeError:
        return False
    named = [item.name for item in signature.parameters.values() if item.kind is item.POSITIONAL_OR_KEYWORD]
    return all(a == b for a, b in zip(named[1:], expected, strict=False))  # A library's wrapper may take `*args`.
