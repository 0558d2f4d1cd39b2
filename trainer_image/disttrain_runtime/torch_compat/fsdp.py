"""What the runtime needs to know about a model that the script has sharded with FSDP2's `fully_shard`."""

from __future__ import annotations

import sys
from typing import Any

from torch import Tensor, nn


def is_fully_sharded(model: nn.Module) -> bool:
    """Return whether `fully_shard` was applied to the model or to a part of it."""
    return bool(_list_fsdp_modules(model))


def list_sharded_parameters(model: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return the parameters that the optimizer updates, also while FSDP has put gathered ones in their place."""
    sharded = {}
    for module in _list_fsdp_modules(model):
        state = module._get_fsdp_state()
        groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
        for parameter in (parameter for group in groups if group is not None for parameter in group.fsdp_params):
            for name in ("_unsharded_param", "_sharded_post_forward_param"):
                sharded[id(getattr(parameter, name, None))] = parameter.sharded_param
    return {name: sharded.get(id(parameter), parameter) for name, parameter in model.named_parameters(prefix)}


def reshard(model: nn.Module) -> None:
    """Drop the gathered parameters that a forward pass without a backward pass has left. It does not communicate."""
    for module in _list_fsdp_modules(model):
        module.reshard()


def _list_fsdp_modules(model: nn.Module) -> list[Any]:
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [module for module in model.modules() if isinstance(module, kind)]
