"""Keeps the credentials among the hyperparameters out of the checkpoints that only disttrain writes.

`save_hyperparameters` records every argument of a module, such as a token. Lightning does not load them in a resume,
but a hook may, so a loaded checkpoint gets the credentials of this process.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from disttrain_runtime.system.redaction import redact_settings


def remove_credentials(trainer: Any, checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Return a checkpoint that Lightning has built, with None in place of the credentials in its hyperparameters."""
    return checkpoint | {key: redact_settings(checkpoint[key]) for key, _ in _list_hparams(trainer, checkpoint)}


def restore_credentials(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Give a loaded checkpoint this process's value of each hyperparameter that has a credential."""
    for key, own in _list_hparams(trainer, checkpoint):
        if (redacted := redact_settings(own)) is own:
            continue
        if isinstance(own, dict) and isinstance(checkpoint[key], dict):
            checkpoint[key].update({name: own[name] for name in own if redacted[name] is not own[name]})
        else:  # A configuration of OmegaConf may be read-only.
            checkpoint[key] = own


def _list_hparams(trainer: Any, checkpoint: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    for owner in (trainer.lightning_module, trainer.datamodule):
        if owner is not None and owner.CHECKPOINT_HYPER_PARAMS_KEY in checkpoint:
            yield owner.CHECKPOINT_HYPER_PARAMS_KEY, owner.hparams
