"""The attributes that stage 3 of DeepSpeed's ZeRO adds to the modules and parameters of torch."""

from __future__ import annotations

from torch import Tensor, nn

_MODULE_ATTRIBUTES = (
    "_original_parameters", "_external_params", "applied_pre_backward_ref_cnt", "pre_bwd_fn", "post_bwd_fn",
    "ds_external_parameters", "ds_grads_remaining", "ds_recompute_parameters", "ds_inflight_param_registry",
)  # fmt: skip


def get_partition(parameter: Tensor) -> Tensor | None:
    """Return this rank's padded part of a partitioned parameter, which itself has values only while it is gathered."""
    return getattr(parameter, "ds_tensor", None)


def list_internal_attributes(module: nn.Module) -> tuple[str, ...]:
    """Return the attributes in which ZeRO follows the forward and backward passes of this process."""
    return _MODULE_ATTRIBUTES if "ds_id" in vars(module) else ()
