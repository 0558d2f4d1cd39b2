"""Digests of samples and batches. Whatever may differ between processes, such as an address, is left out."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from itertools import islice
from pathlib import PurePath
from typing import Any

import torch
import xxhash
from torch import Tensor
from torch.optim import Optimizer

from disttrain_runtime.serialization.digests import digest_tensor
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import list_dense_parts

_MAX_DEPTH = 8
"""How deep a digest looks into a sample, which may refer to anything."""
_MAX_FIELDS = 16
_MAX_FIELD_DEPTH = 3
_MAX_VALUES = 16
"""How many tensors, strings and lists of numbers are read from one field of a batch."""
_MAX_ELEMENTS = 4096
"""How many evenly spaced elements are read from each of them."""

batch_listeners: list[Callable[[BatchDigests], None]] = []
"""Receive each batch that a `DataRecorder` records, in the thread that has loaded it."""


def digest_contents(value: Any) -> int:
    """Return a 64-bit hash of everything in nested containers, tensors, arrays and plain objects."""
    digest = xxhash.xxh3_64()
    for leaf in _list_leaves(value, _MAX_DEPTH):
        digest.update(_encode(leaf))
    return digest.intdigest()


class BatchDigests:
    """A digest of each field of a batch, at a cost that does not grow with its size.

    Elements on a device are copied in the background and hashed by `read`, so that loading does not wait.
    """

    def __init__(self, batch: Any) -> None:
        self._parts: dict[str, list[Any]] = {}
        try:
            for name, field in islice(_list_fields(batch, "batch", _MAX_FIELD_DEPTH), _MAX_FIELDS):
                for leaf in islice(_list_leaves(field, _MAX_DEPTH), _MAX_VALUES):
                    self._parts.setdefault(name, []).append(_copy_elements(leaf))
        except Exception:  # A batch that cannot be read must not end training. Its position is reported as unchecked.
            self._parts = {}
        self._copy = HostCopy([part for parts in self._parts.values() for part in parts if isinstance(part, Tensor)])

    @property
    def is_complete(self) -> bool:
        """Whether `read` would return without a wait."""
        return self._copy.is_complete

    def read(self) -> dict[str, int]:
        """Return the digests by the name of their field, such as "batch['labels']"."""
        tensors = map(_encode, self._copy.read())
        return {
            name: xxhash.xxh3_64_intdigest(b"".join([next(tensors) if isinstance(p, Tensor) else p for p in parts]))
            for name, parts in self._parts.items()
        }


def _list_fields(value: Any, name: str, depth: int) -> Iterator[tuple[str, Any]]:
    is_long = isinstance(value, list | tuple) and len(value) > _MAX_FIELDS // 2
    if not depth or is_long or _is_leaf(value):
        yield name, value
    else:
        for key, item in _list_items(value):
            yield from _list_fields(item, f"{name}[{key!r}]", depth - 1)


def _is_leaf(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and set(map(type, value)) <= {int, float}
    is_plain = isinstance(value, Tensor | bytes | bytearray | str | int | float | PurePath)
    return is_plain or hasattr(type(value), "tobytes")  # An array or an image.


def _list_leaves(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, Tensor):
        yield from value.unbind() if value.is_nested else list_dense_parts(value)
    elif _is_leaf(value):
        has_objects = getattr(getattr(value, "dtype", None), "hasobject", False)
        yield from _list_leaves(value.tolist(), depth - 1) if has_objects else [value]
    elif depth > 0:
        for _, item in _list_items(value):
            yield from _list_leaves(item, depth - 1)


def _list_items(value: Any) -> Iterator[tuple[Any, Any]]:
    if issubclass(type(value), Optimizer):  # A loop may iterate over optimizers, whose contents are state and not data.
        return iter([("class", type(value).__name__)])
    if isinstance(value, Mapping):
        return ((key, value[key]) for key in sorted(value, key=str))  # The order may come from a set.
    if isinstance(value, list | tuple):
        return enumerate(value)
    if is_dataclass(value):
        return ((field.name, getattr(value, field.name, None)) for field in fields(value))
    return ((name, item) for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_"))


def _copy_elements(leaf: Any) -> Tensor | bytes:
    """Copy some of the elements, because the training step may change the batch in place."""
    if isinstance(leaf, Tensor):
        stride = _choose_stride(leaf.numel())
        if stride == 1:
            return leaf.clone(memory_format=torch.contiguous_format)
        if leaf.is_contiguous():
            return leaf.view(-1)[::stride].clone()
        indices = torch.arange(0, leaf.numel(), stride, device=leaf.device)
        # `torch.unravel_index` would wait for the device.
        return leaf[tuple(indices // math.prod(leaf.shape[dim + 1 :]) % size for dim, size in enumerate(leaf.shape))]
    if isinstance(leaf, Sequence):
        return _encode(leaf[:: _choose_stride(len(leaf))])
    return _encode(leaf.flat[:: _choose_stride(leaf.size)] if hasattr(leaf, "flat") else leaf)


def _choose_stride(size: int) -> int:
    """Return an odd number, because an even one tends to select the same columns in every row."""
    return -(-size // _MAX_ELEMENTS) | 1


def _encode(leaf: Any) -> bytes:
    if isinstance(leaf, Tensor):
        return digest_tensor(leaf).encode()
    if isinstance(leaf, bytes | bytearray):
        return bytes(leaf)
    return bytes(leaf.tobytes()) if hasattr(leaf, "tobytes") else repr(leaf).encode()
