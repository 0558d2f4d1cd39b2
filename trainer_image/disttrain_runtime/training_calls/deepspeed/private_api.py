"""The integration's assumptions about the internals of DeepSpeed."""

from __future__ import annotations

VERSIONS = ("0.19", "0.20")
"""The releases that are tested. Another one may keep state in further places."""

UPDATE = "_take_model_step"
"""The method of the engine that makes one update, also if it skips the optimizer after an overflow."""
BOUNDARY = "_is_gradient_accumulation_boundary"
"""It is None while the engine itself counts the batches of an update."""
ARE_MOMENTS_LINKED = "_hp_optimizer_states_linked"
"""Whether `safe_get_full_optimizer_state` has its views, which the next update otherwise creates."""

PARAMETER_GROUPS = {
    "DeepSpeedZeroOptimizer": "round_robin_bit16_groups",
    "DeepSpeedZeroOptimizer_Stage3": "fp16_groups",
    "BF16_Optimizer": "bf16_groups",
    "FP16_Optimizer": "fp16_groups",
    "FP16_UnfusedOptimizer": "fp16_groups",
}
"""For each supported wrapper of an optimizer, the attribute with the parameters in the order of its master weights."""
PARTITIONS = ("parallel_partitioned_bit16_groups", "bf16_partitioned_groups")
"""At stages 1 and 2, one of these has each rank's part of the model's weights, for each group."""

_SCALE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
COUNTERS = {
    "": (
        "global_steps", "global_samples", "micro_steps", "skipped_steps", "gas_boundary_ctr", "_step_applied",
        "_global_grad_norm", BOUNDARY,
    ),
    "optimizer": ("overflow", "_global_grad_norm"),
    "optimizer.loss_scaler": _SCALE,
    "optimizer.loss_scale_config": _SCALE,
    "lr_scheduler": ("last_batch_iteration", "_last_lr"),
}  # fmt: skip
"""The attributes that training changes in DeepSpeed's objects, by the path of their owner from the engine."""
SCALERS = ("torch_autocast_z0_gradscaler", "optimizer.torch_autocast_gradscaler")
"""Where the engine may have a `GradScaler` of torch."""
