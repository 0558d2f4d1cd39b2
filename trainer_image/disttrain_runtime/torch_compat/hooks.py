"""Reads a hook of a module, a tensor or an optimizer with its options, and registers it again."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.torch_compat.modules import HOOK_TABLES
from disttrain_runtime.torch_compat.optimizers import STEP_HOOK_TABLES
from disttrain_runtime.torch_compat.tensors import DisableTorchFunctionSubclass, get_gradient_hooks

_TENSOR_METHODS = ("register_hook", "register_post_accumulate_grad_hook")
_OPTIMIZER_METHODS = ("register_step_pre_hook", "register_step_post_hook")
_MODULE_METHODS = (
    "register_forward_pre_hook", "register_forward_hook", "register_full_backward_pre_hook",
    "register_full_backward_hook",
)  # fmt: skip
_OPTION_TABLES = {
    "register_forward_pre_hook": {"with_kwargs": "_forward_pre_hooks_with_kwargs"},
    "register_forward_hook": {
        "with_kwargs": "_forward_hooks_with_kwargs",
        "always_call": "_forward_hooks_always_called",
    },
}


def get_hook_tables(owner: Any) -> dict[str, Any]:
    """Return each live dict of hooks by the name of the method that adds to it. An unused one may be None."""
    if isinstance(owner, Tensor):
        with DisableTorchFunctionSubclass():
            return dict(zip(_TENSOR_METHODS, get_gradient_hooks(owner), strict=True))
    if not isinstance(owner, nn.Module):
        return dict(zip(_OPTIMIZER_METHODS, map(vars(owner).get, STEP_HOOK_TABLES), strict=True))
    tables = dict(zip(_MODULE_METHODS, map(vars(owner).get, HOOK_TABLES), strict=True))
    if vars(owner).get("_is_full_backward_hook") is False:
        tables["register_backward_hook"] = tables["register_full_backward_hook"]
        tables["register_full_backward_hook"] = None
    return tables


def list_hook_options(owner: Any, method: str, key: int) -> list[str]:
    """Return the keyword arguments that were true when the hook with an ID was registered, apart from `prepend`."""
    return [name for name, table in _OPTION_TABLES.get(method, {}).items() if key in vars(owner)[table]]


def register_hook(owner: Any, method: str, hook: Any, options: list[str]) -> RemovableHandle:
    """Add a hook, also to a parameter that has been frozen since it got that hook.

    Raises:
        LookupError: The method is not one that adds a hook to this owner.
    """
    if method not in get_hook_tables(owner) and method != "register_backward_hook":
        raise LookupError(method)
    if is_frozen := isinstance(owner, Tensor) and not owner.requires_grad:
        owner.requires_grad = True
    handle: RemovableHandle = getattr(owner, method)(hook, **dict.fromkeys(options, True))
    if is_frozen:
        owner.requires_grad = False
    return handle
