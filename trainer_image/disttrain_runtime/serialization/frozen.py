"""Recognizes frozen parameters by their values, so that equal ones are neither written nor sent again.

`requires_grad=False` does not prove that a tensor stays the same: a moving average is updated through `.data`, which
leaves no trace, and a new process may load other pretrained weights. Every decision therefore rests on a digest of the
current values. XXH3 computes it at about the speed of a memory copy.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping

import torch
import xxhash
from torch import Tensor, nn

from disttrain_runtime.serialization.digests import split_into_chunks
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.tensors import LOCAL_TENSOR

FrozenTensors = Mapping[str, Mapping[str, Tensor]]
"""Tensors by the key of their entry, and then by their path in that entry, joined with dots."""


def find_frozen_parameters(module: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return this rank's values of the parameters that need no gradient, by `prefix` and state dict name."""
    return {
        prefix + name: getattr(value, LOCAL_TENSOR, value).detach()  # The attribute belongs to a DTensor.
        for name, value in module.state_dict(keep_vars=True).items()
        if isinstance(value, nn.Parameter) and not value.requires_grad and not value.is_meta
    }


def identify_view(tensor: Tensor) -> Hashable | None:
    """Return a key that only tensors with the same memory and layout share, or None for a tensor without memory."""
    if tensor.layout != torch.strided or not tensor.numel() or not tensor.data_ptr():
        return None
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def identify_bytes(tensor: Tensor) -> Hashable | None:
    """Return a key like `identify_view` that contiguous views of the same memory share, whatever their shape."""
    view = identify_view(tensor)
    return (tensor.device, tensor.data_ptr(), tensor.nbytes) if view and tensor.is_contiguous() else view


def digest_each(tensors: Mapping[str, Tensor], on_tensor: Callable[[], None] = lambda: None) -> dict[str, str]:
    """Return a digest of the dtype, shape and values of each tensor. `on_tensor` runs after each."""
    digests: dict[str, str] = {}
    by_view: dict[Hashable, str] = {}
    for name, tensor in tensors.items():
        view = identify_view(tensor) or name
        if view not in by_view:
            digest = xxhash.xxh3_128(f"{tensor.dtype}{list(tensor.shape)}".encode())
            for chunk in split_into_chunks(tensor.detach()):
                digest.update(view_bytes(chunk.cpu().contiguous()))
            by_view[view] = digest.hexdigest()
            on_tensor()
        digests[name] = by_view[view]
    return digests


def select_equal(tensors: Mapping[str, Tensor], digests: Mapping[str, str]) -> dict[str, Tensor] | None:
    """Return the tensors that `digests` names if all of them exist and have these digests, and otherwise None."""
    selected = {name: tensors[name] for name in digests if name in tensors}
    return selected if len(selected) == len(digests) and digest_each(selected) == digests else None
