"""Digests of live state, which show whether a load or a transfer has really reached the objects that train."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.system.buffers import view_bytes

_CHUNK_BYTES = 16 * 1024 * 1024
"""The largest temporary copy, on the host or on a device."""
_MAX_LISTED_NAMES = 3


def digest_tensor(tensor: Tensor) -> str:
    """Return a digest of this rank's bytes of a tensor, in their order. It does not depend on the device."""
    digest = xxhash.xxh3_64()
    for part in list_dense_parts(tensor):
        for chunk in split_into_chunks(part):
            digest.update(view_bytes(chunk.cpu().contiguous()))
    return digest.hexdigest()


def split_into_chunks(tensor: Tensor, max_bytes: int = _CHUNK_BYTES) -> list[Tensor]:
    """Return views of bounded size with the elements of a dense tensor in order. They do not depend on its strides."""
    if tensor.nbytes <= max_bytes:
        return [tensor]
    if num_rows := max_bytes // tensor[0].nbytes:
        return list(torch.split(tensor, num_rows))
    return [chunk for row in tensor for chunk in split_into_chunks(row, max_bytes)]


def flatten_to_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a dense tensor with the shape (nbytes,), as a view if the tensor is contiguous."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def list_dense_parts(tensor: Tensor) -> list[Tensor]:
    """Return the ordinary, non-empty tensors that hold the values of a sharded, quantized, sparse or ordinary one."""
    if type(tensor) is torch.nn.Parameter:
        tensor = tensor.detach()
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.requires_grad
    if is_plain and not (tensor.is_quantized or tensor.is_meta or tensor.is_conj()):  # The common case is kept fast.
        return [tensor] if _has_values(tensor) else []
    if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
        return []
    if hasattr(tensor, "__tensor_flatten__"):
        inner = (getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        return [part for value in inner if isinstance(value, Tensor) for part in list_dense_parts(value)]
    values = tensor.detach()
    if values.layout != torch.strided:
        values = values.to_sparse().coalesce()
        return [*list_dense_parts(values.indices()), *list_dense_parts(values.values())]
    if values.is_quantized:
        values = values.int_repr()
    return [values.resolve_conj()] if _has_values(values) else []


def _has_values(tensor: Tensor) -> bool:
    # FSDP frees the memory of a gathered parameter, but the parameter and its views keep their shapes.
    return tensor.numel() > 0 and (type(tensor) is not Tensor or tensor.untyped_storage().nbytes() > 0)


def digest_state(state: Any) -> dict[str, str]:
    """Return a digest of each tensor and number in nested dicts, lists and tuples, by its dotted path."""
    leaves = iterate_leaves(state)
    return {path: digest_tensor(leaf) if isinstance(leaf, Tensor) else repr(float(leaf)) for path, leaf in leaves}


def iterate_leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each tensor and number in nested dicts, lists and tuples, with its dotted path."""
    if isinstance(value, Tensor | int | float):
        yield path, value
    elif isinstance(value, Mapping | list | tuple):
        items: Iterable[tuple[Any, Any]] = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, item in items:
            yield from iterate_leaves(item, f"{path}.{key}" if path else str(key))


def find_differences(recorded: Mapping[str, str], live: Mapping[str, str]) -> list[str]:
    """Return the recorded paths whose live digest differs or is missing."""
    return [path for path, digest in recorded.items() if live.get(path) != digest]


def summarize_names(names: Sequence[str]) -> str:
    """Return the first few names for a message, as in "a, b, c and 12 more"."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    return listed if len(names) <= _MAX_LISTED_NAMES else f"{listed} and {len(names) - _MAX_LISTED_NAMES} more"
