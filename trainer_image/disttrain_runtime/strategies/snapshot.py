"""`StateSnapshot`: an in-memory copy of the state at the last sync point, which a survivor leaves behind.

Snapshots are taken at every sync point, so they avoid allocations and copies. Buffers are reused from one snapshot to
the next, and a caller that already has a copy of a tensor can hand it over instead of having it copied again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.serialization.frozen import identify_view
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.torch_compat.tensors import foreach_copy_

StorageKey = tuple[int, tuple[int, ...]]
"""The address and strides of a tensor. Tensors with equal keys and shapes have the same values."""
_SCALARS = (int, float, str, type(None))


class StateSnapshot:
    """A copy of a nested state, on the same devices as the original. It is false until the first `save`."""

    def __init__(self) -> None:
        self._state: dict[str, Any] | None = None
        self._borrowed: set[int] = set()

    def __bool__(self) -> bool:
        return self._state is not None

    @torch.no_grad()
    def save(self, state: Mapping[str, Any], copies: Mapping[StorageKey, Tensor] = MappingProxyType({})) -> None:
        """Replace the snapshot with a copy of `state`.

        Args:
            state: Nested dicts, lists and tuples of tensors and scalars.
            copies: Existing copies of tensors in `state`, by the key of the original. The snapshot refers to them, so
                they must not change until the next call.

        Raises:
            TaskError: The state contains a value that a checkpoint could not hold.
        """
        if self._state is None:
            flatten_state(state)  # Fail at the start of training rather than during a recovery.
        targets = []
        sources = []
        borrowed = set()
        tied: dict[Hashable, Tensor] = {}  # Tied tensors share a copy, so that a checkpoint stores them once.
        reused: set[int] = set()

        def copy_leaf(value: Any, previous: Any) -> Any:
            if not isinstance(value, Tensor):
                flatten_state(state)  # This raises the error that names the value.
                return value
            target = copies.get(storage_key(value)) if copies else None
            if target is not None and _is_compatible(target, value):
                borrowed.add(id(target))
                return target
            view = identify_view(value)
            if view in tied:
                return tied[view]
            target = (
                previous if id(previous) not in reused and self._can_reuse(previous, value) else torch.empty_like(value)
            )
            reused.add(id(target))
            if view is not None:
                tied[view] = target
            targets.append(target)
            sources.append(value)
            return target

        saved = _map_leaves(state, self._state, copy_leaf)
        if targets:
            foreach_copy_(targets, sources)
        self._state = saved
        self._borrowed = borrowed

    def view(self) -> dict[str, Any]:
        """Return the snapshot without copying its tensors. They are read-only and valid until the next `save`."""
        return dict(_map_leaves(self._state or {}, None, lambda value, _: value))

    def _can_reuse(self, buffer: Any, value: Tensor) -> bool:
        return isinstance(buffer, Tensor) and id(buffer) not in self._borrowed and _is_compatible(buffer, value)


def storage_key(tensor: Tensor) -> StorageKey:
    """Return the key that identifies a tensor's values."""
    return tensor.data_ptr(), tensor.stride()


def _map_leaves(value: Any, previous: Any, function: Callable[[Any, Any], Any]) -> Any:
    """Rebuild the containers, replacing each non-scalar leaf with `function(leaf, the same entry of previous)`."""
    if isinstance(value, _SCALARS):
        return value
    if isinstance(value, (list, tuple)):
        matches = isinstance(previous, (list, tuple)) and len(previous) == len(value)
        pairs = zip(value, previous if matches else [None] * len(value), strict=True)
        items = [_map_leaves(item, before, function) for item, before in pairs]
        return tuple(items) if isinstance(value, tuple) else items
    if not isinstance(value, Tensor) and isinstance(value, Mapping):
        known = previous if isinstance(previous, dict) else {}
        mapped = {key: _map_leaves(item, known.get(key), function) for key, item in value.items()}
        return Counter(mapped) if isinstance(value, Counter) else mapped
    return function(value, previous)


def _is_compatible(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)
