"""Decides how much of the integration applies to a trainer, and describes its call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from disttrain_runtime.checkpoint.framework import CallIdentity, flatten_settings, hash_description
from disttrain_runtime.integrations.data_fingerprint import fingerprint_data
from disttrain_runtime.integrations.requirements import find_mismatch
from disttrain_runtime.integrations.transformers import private_api
from disttrain_runtime.integrations.transformers.call import TrainerCall, is_sharded
from disttrain_runtime.integrations.transformers.exact_call import ExactTrainerCall
from disttrain_runtime.integrations.transformers.restarting_call import RestartingTrainerCall
from disttrain_runtime.integrations.transformers.shards import TrainerShards, uses_fsdp2
from disttrain_runtime.rank.features import switch_off
from disttrain_runtime.recovery.session import TrainingSession

INTEGRATION = "Trainer"
_LOOP_METHODS = ("_inner_training_loop", "_init_training_state", "_run_epoch")
_SETTINGS = (
    "learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "max_grad_norm", "optim", "optim_args",
    "num_train_epochs", "max_steps", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio",
    "per_device_train_batch_size", "label_smoothing_factor", "seed", "data_seed",
)  # fmt: skip
"""The arguments that tell calls apart. Scripts often derive the gradient accumulation from the world size."""


def create_call(trainer: Any, train: Callable[..., Any], arguments: Mapping[str, Any]) -> TrainerCall | None:
    """Return the call of `train(trainer, **arguments)`, or None if it must run without the integration."""
    if arguments.get("trial") is not None:
        switch_off("resuming hyperparameter_search()", "a restarted search may choose other trials")
        return None
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        switch_off("resuming this Trainer", "transformers cannot save the optimizer of a model sharded at load time")
        return None
    if mismatch := find_mismatch(trainer, private_api.CHECKPOINTS):
        switch_off("resuming this Trainer", mismatch)
        return None
    unknown_loop = find_mismatch(trainer, private_api.IN_PROCESS) or _describe_unknown_loop(trainer)
    sharding = "the model is sharded by FSDP, DeepSpeed or another form of parallelism" if is_sharded(trainer) else ""
    identity = _describe_call(trainer)
    session = TrainingSession(INTEGRATION, identity, unknown_loop, trainer.args.device)
    session.checks_data_position = True
    if uses_fsdp2(trainer) and not unknown_loop:
        session.shards = TrainerShards(trainer)
    elif sharding:
        session.disable_snapshots(sharding)
    elif trainer.args.device.type not in private_api.DEVICES:
        session.disable_snapshots(f"the random state of {trainer.args.device.type} devices cannot be captured")
    return (RestartingTrainerCall if unknown_loop else ExactTrainerCall)(trainer, session, train, arguments)


def _describe_unknown_loop(trainer: Any) -> str:
    for name in _LOOP_METHODS:
        if getattr(getattr(trainer, name, None), "__module__", None) != "transformers.trainer":
            return f"{type(trainer).__name__} has its own {name}"
    if trainer.args.device.type not in private_api.DEVICES:
        return f"the device is {trainer.args.device.type}"
    return "auto_find_batch_size is set" if trainer.args.auto_find_batch_size else ""


def _describe_call(trainer: Any) -> CallIdentity:
    # The shapes of a sharded model depend on the rank.
    has_shapes = not is_sharded(trainer)
    weights = [(name, list(p.shape) if has_shapes else None) for name, p in trainer.model.named_parameters()]
    settings = {name: getattr(trainer.args, name, None) for name in _SETTINGS}
    return CallIdentity(
        framework=INTEGRATION,
        model=hash_description(weights),
        settings=flatten_settings(settings),
        output_dir=str(trainer.args.output_dir),
        data=fingerprint_data(trainer.train_dataset),
    )
