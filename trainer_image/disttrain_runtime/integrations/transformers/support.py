"""Decides how much of the integration applies to a trainer, and describes its call."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from disttrain_runtime.checkpoint.framework import CallIdentity, flatten_settings, hash_description
from disttrain_runtime.integrations.requirements import find_mismatch
from disttrain_runtime.integrations.transformers import private_api
from disttrain_runtime.integrations.transformers.call import TrainerCall, is_sharded
from disttrain_runtime.integrations.transformers.epoch_call import EpochTrainerCall
from disttrain_runtime.integrations.transformers.event_call import EventTrainerCall
from disttrain_runtime.integrations.transformers.live_state import is_sharded_at_load, uses_fsdp2
from disttrain_runtime.integrations.transformers.parallel_call import ParallelTrainerCall
from disttrain_runtime.rank.features import switch_off
from disttrain_runtime.recovery.client import PlainResume, TrainingCall
from disttrain_runtime.recovery.restore.edits import read_inputs
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.training_calls.data_fingerprint import fingerprint_data, fingerprint_samples
from disttrain_runtime.training_calls.frames import find_iteration
from disttrain_runtime.training_calls.hyperparameters import describe_layers

INTEGRATION = "Trainer"
_LOOP_METHODS = ("_inner_training_loop", "_init_training_state", "_run_epoch")
_SETTINGS = (
    "learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "max_grad_norm", "optim", "optim_args",
    "num_train_epochs", "max_steps", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps", "warmup_ratio",
    "per_device_train_batch_size", "label_smoothing_factor", "seed", "data_seed",
)  # fmt: skip
"""The arguments that tell calls apart. Scripts often derive the gradient accumulation from the world size."""


def plan_call(trainer: Any, arguments: Mapping[str, Any]) -> tuple[type[TrainerCall], TrainingCall] | None:
    """Return the client and the description of `trainer.train(**arguments)`, or None if it must run without one."""
    if arguments.get("trial") is not None:
        switch_off(Feature.TRAINER, "a restarted search may choose other trials", "for hyperparameter_search()")
        return None
    is_parallel = is_sharded_at_load(trainer)
    if is_parallel and (feature := _find_unsupported_parallelism(trainer)):
        switch_off(
            Feature.TRAINER,
            f"a model that from_pretrained has sharded cannot be saved with {feature}",
            "for this Trainer",
        )
        return None
    if mismatch := find_mismatch(trainer, private_api.CHECKPOINTS):
        switch_off(Feature.TRAINER, mismatch, "for this Trainer")
        return None
    has_known_loop = _has_known_loop(trainer)
    obstacle = ""
    has_shard = is_parallel or trainer.is_deepspeed_enabled or (uses_fsdp2(trainer) and has_known_loop)
    if is_sharded(trainer) and not has_shard:
        obstacle = "the model is sharded by FSDP or another form of parallelism"
    elif trainer.args.device.type not in private_api.DEVICES:
        obstacle = f"the random state of {trainer.args.device.type} devices cannot be captured"
    call = TrainingCall(
        identity=_describe_call(trainer),
        device=trainer.args.device,
        is_sharded=is_sharded(trainer),
        obstacle=obstacle,
        checks_data_position=True,
        kept_checkpoints=max(trainer.args.save_total_limit or 0, 0),
    )
    if is_parallel:
        return ParallelTrainerCall, replace(call, saves_optimizers=False, plain_resume=PlainResume.NOBODY)
    return EpochTrainerCall if has_known_loop else EventTrainerCall, call


def _find_unsupported_parallelism(trainer: Any) -> str:
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return "the Trainer's fsdp or deepspeed argument"
    config = getattr(getattr(trainer.model, "config", None), "distributed_config", None)
    if (getattr(config, "pp_size", None) or 1) > 1:
        return "pipeline stages"
    return "" if _has_known_loop(trainer) else "this training loop or device"


def _has_known_loop(trainer: Any) -> bool:
    modules = {getattr(getattr(trainer, name, None), "__module__", None) for name in _LOOP_METHODS}
    is_plain = trainer.args.device.type in private_api.DEVICES and not trainer.args.auto_find_batch_size
    return is_plain and modules == {"transformers.trainer"} and not find_mismatch(trainer, private_api.EPOCHS)


def _describe_call(trainer: Any) -> CallIdentity:
    # The shapes of a sharded model depend on the rank.
    has_shapes = not is_sharded(trainer)
    weights = [(name, list(p.shape) if has_shapes else None) for name, p in trainer.model.named_parameters()]
    settings = {name: getattr(trainer.args, name, None) for name in _SETTINGS}
    iteration = find_iteration()
    return CallIdentity(
        framework=INTEGRATION,
        model=hash_description(weights),
        settings=flatten_settings(settings),
        output_dir=str(trainer.args.output_dir),
        data=fingerprint_data(trainer.train_dataset),
        samples=fingerprint_samples(trainer.train_dataset),
        iteration=iteration.key,
        is_named=iteration.is_named,
        input_files=read_inputs(is_named=iteration.is_named),
        layers=describe_layers([trainer.model]),
    )
