"""The tables, base classes and wrappers of `nn.Module`."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.modules.conv import _ConvNd

BatchNormBase = _BatchNorm
ConvBase = _ConvNd

PARAMETER_TABLE = "_parameters"
BUFFER_TABLE = "_buffers"
MODULE_TABLE = "_modules"
NON_PERSISTENT_NAMES = "_non_persistent_buffers_set"
TENSOR_TABLES = (PARAMETER_TABLE, BUFFER_TABLE)
HOOK_TABLES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
COMPILED_CALL = "_compiled_call_impl"
RESET_PARAMETERS = "_reset_parameters"
"""The method that `MultiheadAttention` and `Transformer` have in place of `reset_parameters`."""

# The attributes in which wrappers keep their module.
COMPILED_MODULE = "_orig_mod"
FSDP1_MODULE = "_fsdp_wrapped_module"
CHECKPOINTED_MODULE = "_checkpoint_wrapped_module"

# The endings of keys in a state dict.
EXTRA_STATE_SUFFIX = "_extra_state"
FLAT_PARAMETER_SUFFIX = "_flat_param"


def get_parameter_table(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the live dict of the module's own parameters."""
    return module._parameters


def get_buffer_table(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the live dict of the module's own buffers."""
    return module._buffers


def get_module_table(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the live dict of the module's children."""
    return module._modules


def get_non_persistent_names(module: nn.Module) -> set[str]:
    """Return the names of the module's own buffers that its state dict omits."""
    return module._non_persistent_buffers_set


def convert_own_tensors(module: nn.Module, convert: Callable[[Tensor], Tensor]) -> None:
    """Convert tensors as `module.to` does, but not the tensors of the children."""
    module._apply(convert, recurse=False)  # type: ignore[no-untyped-call]


def list_global_hooks() -> list[Callable[..., object]]:
    """Return the hooks that run around the forward and backward pass of every module."""
    return [hook for name in HOOK_TABLES for hook in vars(nn.modules.module)[f"_global{name}"].values()]
