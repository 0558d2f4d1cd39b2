"""Takes the state of a `GradScaler` in every step, without the two waits for the GPU in its `state_dict`."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.system.patching import patch_attribute

GROWTH_TRACKER = "_growth_tracker"
"""The key in the state dict that counts the steps since the scale last changed."""


def read_state_on_device(owner: Any, scaler: Any) -> Any:
    """Return `owner.state_dict()`. If that is the state of a `GradScaler`, its numbers remain live tensors."""
    if not isinstance(scaler, torch.GradScaler) or getattr(scaler, "_scale", None) is None:
        return owner.state_dict()
    with (
        patch_attribute(scaler, "get_scale", lambda: scaler._scale),
        patch_attribute(scaler, "_get_growth_tracker", lambda: scaler._growth_tracker),
    ):
        return owner.state_dict()


def convert_for_loading(state: Any, scaler: Any) -> Any:
    """Return a result of `read_state_on_device` as `load_state_dict` expects it."""
    if not isinstance(scaler, torch.GradScaler):
        return state
    return state | {key: state[key].item() for key in ("scale", GROWTH_TRACKER) if isinstance(state.get(key), Tensor)}
