"""Reads and writes the contents of a mutable object of any kind, one level deep."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.classes import read_attributes, write_attributes
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type
from disttrain_runtime.recovery.tracking.watchers import have_same_items
from disttrain_runtime.serialization.parts import list_dense_parts


def read_contents(value: Any) -> Any:
    """Return the contents of a mutable object, one level deep. Tensors and arrays are not copied."""
    read: Callable[[Any], Any] = _READERS.get(classify_type(type(value)), read_attributes)
    return read(value)


_READERS: dict[Kind, Callable[[Any], Any]] = {
    Kind.TENSOR: list_dense_parts,
    Kind.ARRAY: lambda array: array.view(),
    Kind.CONTAINER: kinds.copy_items,
    Kind.GENERATOR: kinds.read_generator,
    Kind.ADAPTER: lambda adapter: adapter.read(),
}


def copy_values(value: Any) -> Any:
    """Return a copy of the contents of a tensor or an array."""
    return [part.clone() for part in list_dense_parts(value)] if isinstance(value, Tensor) else value.copy()


def write_contents(value: Any, contents: Any) -> None:
    """Give an object a result of `read_contents`, in place."""
    kind = classify_type(type(value))
    if kind is Kind.TENSOR:
        _write_tensor(value, contents)
    elif kind is Kind.ARRAY:
        if value.flags.writeable:
            sys.modules["numpy"].copyto(value, contents)
    elif kind is Kind.CONTAINER:
        if not have_same_items(value, contents):
            kinds.replace_items(value, contents)
    elif kind is Kind.GENERATOR:
        kinds.write_generator(value, contents)
    elif kind is Kind.ADAPTER:
        value.write(contents)
    else:
        write_attributes(value, contents)


def _write_tensor(tensor: Tensor, parts: list[Tensor]) -> None:
    targets = list_dense_parts(tensor)
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        if [(t.shape, t.dtype) for t in targets] == [(t.shape, t.dtype) for t in parts]:
            for target, part in zip(targets, parts, strict=True):
                if 0 not in target.stride() or target.numel() == 1:  # An expanded view cannot be written to.
                    target.data.copy_(part)
        elif type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided:  # It was resized.
            tensor.data = parts[0].to(tensor.device, copy=True) if parts else tensor.new_empty(0)
        else:
            raise ValueError("the tensor has another layout")


def count_bytes(value: Any) -> int:
    """Return the size of a tensor or an array."""
    return sum(part.nbytes for part in list_dense_parts(value)) if isinstance(value, Tensor) else int(value.nbytes)
