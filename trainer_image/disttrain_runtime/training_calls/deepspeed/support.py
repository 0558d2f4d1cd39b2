"""Recognizes a DeepSpeed engine, and decides whether `ZeroState` covers all of its state."""

from __future__ import annotations

import sys
from typing import Any

from disttrain_runtime.training_calls.deepspeed import private_api


def is_engine(value: object) -> bool:
    """Return whether a value is a `DeepSpeedEngine`."""
    return issubclass(type(value), getattr(sys.modules.get("deepspeed.runtime.engine"), "DeepSpeedEngine", ()))


def find_obstacle(engine: Any) -> str:
    """Return why only DeepSpeed's own checkpoints can restore an engine that has an optimizer, or an empty string."""
    version = sys.modules["deepspeed"].__version__
    if ".".join(version.split(".")[:2]) not in private_api.VERSIONS:
        return f"DeepSpeed {version} is not one of the tested versions ({' and '.join(private_api.VERSIONS)})"
    optimizer = engine.optimizer
    kind = next(cls.__name__ for cls in type(engine).__mro__ if cls.__module__.startswith("deepspeed."))
    wrapper = type(optimizer).__name__
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    groups = getattr(optimizer, private_api.PARAMETER_GROUPS.get(wrapper, ""), ())
    trained = {id(parameter) for group in groups for parameter in group}
    features = {
        kind: kind != "DeepSpeedEngine",
        wrapper: optimizer is not engine.basic_optimizer and wrapper not in private_api.PARAMETER_GROUPS,
        "NVMe offload": any(offload is not None and offload.device == "nvme" for offload in offloads),
        "partial offload": getattr(optimizer, "backup_optimizer", None) is not None,
        "MoE layers": engine.has_moe_layers,
        "data efficiency library": engine.curriculum_learning_enabled() or engine.random_ltd_enabled(),
        "compression": engine.config.get("compression_training")
        or ".onebit." in type(engine.basic_optimizer).__module__,
        "zero_quantized_nontrainable_weights": engine.zero_quantized_nontrainable_weights(),
        "save_muon_momentum_buffer_in_memory": hasattr(optimizer, "muon_momentum_buffer_partitioned_groups_flat"),
        "parameters outside the model": trained - set(map(id, engine.module.parameters())),
        "DeepCompile": engine.is_deepcompile_enabled(),
    }
    return next((f"only DeepSpeed can save the state of its {name}" for name, is_on in features.items() if is_on), "")


def describe_overridden_settings(engine: Any) -> str:
    """Return a note on the settings that `load_checkpoint` has replaced with saved ones, or an empty string."""
    notes = []
    clipping = engine.gradient_clipping()
    if (used := getattr(engine.optimizer, "clip_grad", clipping)) != clipping:
        notes.append(f"gradient_clipping is {used} instead of {clipping}")
    if (scaler := getattr(engine.optimizer, "loss_scaler", None)) is not None:
        scale = (engine.loss_scale() or "dynamic") if engine.fp16_enabled() else 1
        if (used := "dynamic" if getattr(scaler, "dynamic", False) else scaler.cur_scale) != scale:
            notes.append(f"the loss scale is {used} instead of {scale}")
    return f"DeepSpeed takes settings from its checkpoint, so {' and '.join(notes)}" if notes else ""
