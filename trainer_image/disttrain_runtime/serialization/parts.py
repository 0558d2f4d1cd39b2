"""Divides any tensor into dense parts and chunks, which can be hashed, scanned or copied with little memory."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter

import torch
from torch import Tensor

from disttrain_runtime.torch_compat.tensors import has_storage

_CHUNK_BYTES = 16 * 1024 * 1024
"""The largest temporary copy, on the host or on a device."""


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
    # The common case is kept fast.
    if is_plain and not (tensor.is_quantized or tensor.is_meta or tensor.is_conj() or tensor.is_neg()):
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
    return [values.resolve_conj().resolve_neg()] if _has_values(values) else []


def list_parts_of_each(tensors: Iterable[Tensor]) -> list[list[Tensor]]:
    """Return the dense parts of each tensor. Ordinary tensors are examined together, which is several times faster."""
    values = list(tensors)
    if not _are_dense(values):
        return list(map(list_dense_parts, values))
    return [[each.detach() if type(each) is not Tensor or each.requires_grad else each] for each in values]


def list_all_parts(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the dense parts of all tensors in one list."""
    return list(chain(*list_parts_of_each(tensors)))


def _are_dense(tensors: Sequence[Tensor]) -> bool:
    if not {Tensor, torch.nn.Parameter}.issuperset(map(type, tensors)) or not all(map(has_storage, tensors)):
        return False
    oddities = attrgetter("is_quantized"), attrgetter("is_meta"), Tensor.is_conj, Tensor.is_neg
    if any(any(map(is_odd, tensors)) for is_odd in oddities):
        return False
    sizes = map(torch.UntypedStorage.nbytes, map(Tensor.untyped_storage, tensors))
    return all(map(Tensor.numel, tensors)) and all(sizes)


def read_layouts(tensors: Sequence[Tensor]) -> list[list[object]]:
    """Return the devices, dtypes, shapes and strides of dense tensors, for the guards of a plan."""
    readers = attrgetter("device"), attrgetter("dtype"), attrgetter("shape"), Tensor.stride
    return [list(map(read, tensors)) for read in readers]


def group_into_batches(chunks: Sequence[Tensor]) -> Iterator[list[int]]:
    """Yield the positions of chunks that can be joined: they share a device and a dtype, and fit into one chunk."""
    kinds = list(map(attrgetter("device", "dtype"), chunks))
    for kind in dict.fromkeys(kinds):
        positions = [position for position, each in enumerate(kinds) if each == kind]
        start = total = 0
        for index, position in enumerate(positions):
            total += (size := chunks[position].nbytes)
            if total > _CHUNK_BYTES and index > start:
                yield positions[start:index]
                start, total = index, size
        yield positions[start:]


def _has_values(tensor: Tensor) -> bool:
    # FSDP frees the memory of a gathered parameter, but the parameter and its views keep their shapes.
    return tensor.numel() > 0 and (type(tensor) is not Tensor or tensor.untyped_storage().nbytes() > 0)


def identify_view(tensor: Tensor) -> Hashable | None:
    """Return a key that only tensors with the same memory and layout share, or None for a tensor without memory."""
    if tensor.layout != torch.strided or not tensor.numel() or not tensor.data_ptr():
        return None
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), _read_signs(tensor)


def identify_bytes(tensor: Tensor) -> Hashable | None:
    """Return a key like `identify_view` that contiguous views of the same memory share, whatever their shape."""
    view = identify_view(tensor)
    if view and tensor.is_contiguous():
        return tensor.device, tensor.data_ptr(), tensor.nbytes, _read_signs(tensor)
    return view


def _read_signs(tensor: Tensor) -> tuple[bool, bool]:
    """Return the flags with which a lazy view, such as the result of `conj`, has other values than its memory."""
    return tensor.is_conj(), tensor.is_neg()
