"""Says where the training state of a `Trainer` can be found, besides its model and its optimizer."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from transformers import Trainer, trainer_callback
from typing_extensions import override

from disttrain_runtime.integrations.transformers.live_state import is_sharded_at_load
from disttrain_runtime.recovery.data.passes import OtherLoaders
from disttrain_runtime.recovery.tracking.graph import list_assigned_attributes
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.torch_compat.fsdp import is_fully_sharded

_BASE_ATTRIBUTES = frozenset(list_assigned_attributes(Trainer) - {"compute_loss_func", "compute_metrics"})
"""The attributes of the base class. The integration restores them itself, whereas a subclass's are tracked."""
_SERVER_ATTRIBUTES = frozenset({"_last_loaded_step"})
"""TRL's record of the weights that it has sent to vLLM. That engine may have restarted too, and needs them again."""
_EXCLUDED = ("lr_scheduler", "args", "train_dataset", "eval_dataset", "data_collator", "processing_class")


class _EvaluationLoaders(dict[str, Any]):
    """Replaces the dict in which a trainer keeps the loaders with persistent workers, also between its calls."""

    def __init__(self, loaders: Mapping[str, Any]) -> None:
        self.state = OtherLoaders()
        for name, loader in loaders.items():
            self[name] = loader

    @override
    def __setitem__(self, name: str, loader: Any) -> None:
        super().__setitem__(name, loader)
        self.state.add(f"the evaluation dataset {name!r}", loader)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def follow_evaluation_loaders(trainer: Any) -> OtherLoaders | None:
    """Return the state of a trainer's evaluation loaders, or None if each evaluation starts new workers."""
    if not trainer.args.dataloader_persistent_workers:
        return None
    if not isinstance(loaders := getattr(trainer, "_eval_dataloaders", {}), _EvaluationLoaders):
        loaders = trainer._eval_dataloaders = _EvaluationLoaders(loaders)
    return loaders.state


def find_state_roots(trainer: Any, *, is_sharded: bool) -> StateRoots:
    """Return the model, the trainer and the callbacks that do more than log."""
    objects = {"trainer": trainer}
    for callback in trainer.callback_handler.callbacks:
        if is_custom(callback) or isinstance(callback, trainer_callback.ExportableState):
            name = type(callback).__name__
            while name in objects:
                name += "'"
            objects[name] = callback
    if (evaluation := follow_evaluation_loaders(trainer)) is not None:
        objects["the evaluation's workers"] = evaluation
    excluded = {f"trainer.{name}": getattr(trainer, name, None) for name in _EXCLUDED}
    if trainer.model_wrapped is not trainer.model:
        excluded["trainer.model_wrapped"] = trainer.model_wrapped
    methods = {name for name in dir(Trainer) if not name.startswith("__")}  # The integration's hooks have these names.
    return StateRoots(
        models={"model": trainer.model},
        objects=objects,
        get_optimizers=lambda: [] if trainer.is_deepspeed_enabled else [trainer.optimizer],
        get_schedulers=lambda: [trainer.lr_scheduler],
        excluded=excluded,
        ignored={"trainer": _BASE_ATTRIBUTES | _SERVER_ATTRIBUTES | methods},
        is_sharded=is_sharded,
        is_opaque=is_sharded and not (is_fully_sharded(trainer.model) or is_sharded_at_load(trainer)),
        finds_optimizers=True,
    )


def is_custom(callback: object) -> bool:
    """Return whether a callback is not one of transformers' own, which log or show progress."""
    return not type(callback).__module__.startswith("transformers.")
