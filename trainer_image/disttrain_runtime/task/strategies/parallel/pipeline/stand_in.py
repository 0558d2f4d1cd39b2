"""Stand-ins: copies of a model that compute on arbitrary weights, and take about the memory of its largest parameter.

No rank has the whole model, but each needs to know how it behaves. Meta and fake tensors would not do, because real
models branch on values, as transformers does on the attention mask. All parameters of a stand-in are therefore views
of one buffer of random numbers.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.dlpack import from_dlpack
from typing_extensions import override

from disttrain_runtime.errors import TaskError
from disttrain_runtime.torch_compat.modules import BatchNormBase

_PERIOD = 65521
"""The random numbers repeat after this many, which is a prime so that the rows of a matrix differ."""
_SCALE = 0.02


def copy_structure(model: nn.Module) -> nn.Module:
    """Return a copy of a model with meta parameters, from which `make_stand_in` can make stand-ins.

    Raises:
        TaskError: The model cannot be copied.
    """
    try:
        return _copy_model(model, lambda _, param: torch.empty_like(param, device="meta"), Tensor.detach)
    except (TypeError, RuntimeError) as error:
        raise TaskError(
            f"Task: a pipeline analyzes a copy of the model without its weights, but copy.deepcopy failed ({error}). "
            "Keep that object outside the model, or use parallelism.shard instead of a pipeline."
        ) from error


def make_stand_in(structure: nn.Module, device: torch.device, *, training: bool) -> nn.Module:
    """Return a stand-in for the result of `copy_structure`. All stand-ins of a model have the same weights."""
    sizes: dict[torch.dtype, int] = {}
    for param in structure.parameters():
        sizes[param.dtype] = max(sizes.get(param.dtype, 0), param.numel())
    numbers = torch.randn(_PERIOD, generator=torch.Generator().manual_seed(0)) * _SCALE
    pools = {dtype: numbers.to(device, dtype).repeat(size // _PERIOD + 1) for dtype, size in sizes.items()}

    def make_parameter(name: str, param: Tensor) -> Tensor:
        values = pools[param.dtype][: param.numel()].view(param.shape)
        if param.dim() == 1 and name.endswith("weight"):  # A small scale in each norm would make activations vanish.
            return values + 1
        return from_dlpack(values)  # The trace tells tensors apart by their storage objects.

    def make_buffer(buffer: Tensor) -> Tensor:
        if buffer.is_meta:
            return torch.full_like(buffer, buffer.is_floating_point(), device=device)
        return buffer.to(device, copy=True)

    model = _copy_model(structure, make_parameter, make_buffer)
    model.train(training)
    for module in model.modules():
        if isinstance(module, BatchNormBase):  # In training mode, it would reject a single sample.
            module.eval()
    return model


def _copy_model(
    model: nn.Module, make_parameter: Callable[[str, Tensor], Tensor], make_buffer: Callable[[Tensor], Tensor]
) -> nn.Module:
    """Copy a model with other tensors in place of its parameters and buffers. Tied ones stay tied."""
    replacements = {id(buffer): make_buffer(buffer) for buffer in model.buffers()}
    for name, param in model.named_parameters():
        replacements[id(param)] = nn.Parameter(make_parameter(name, param), param.requires_grad)
    with _DetachWhenCopied():
        return copy.deepcopy(model, replacements)


class _DetachWhenCopied(TorchFunctionMode):
    """Lets `deepcopy` pass activations that a hook or a module has kept from an earlier forward pass."""

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func is Tensor.__deepcopy__ and not args[0].is_leaf:
            return args[0].detach()
        return func(*args, **(kwargs or {}))
