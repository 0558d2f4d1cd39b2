"""A copy of state at the last meeting, so that what came after it can be as if it had never begun."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.structure import flatten_state

Place = tuple[int, tuple[int, ...]]
"""Where a tensor's values lie in memory: the first one, and how far it is to the next ones."""
_PLAIN = (int, float, str, type(None))


class Kept:
    """One copy, on the device of the original. Memory once made is used again."""

    def __init__(self) -> None:
        self._state: dict[str, Any] | None = None

    def __bool__(self) -> bool:
        return self._state is not None

    @torch.no_grad()
    def keep(self, state: Mapping[str, Any], copies: Mapping[Place, Tensor] = MappingProxyType({})) -> None:
        """Copy all of it. `copies`: those that there are already, by the place of the original; they are ours from now on.

        Raises TaskError for what no checkpoint could hold.
        """
        if self._state is None:
            flatten_state(state)  # at the start, and not when it has to be given to somebody
        into, out_of = [], []

        def kept(value: Any, old: Any) -> Any:
            if not isinstance(value, Tensor):
                flatten_state(state)  # new since then: this says what is wrong with it
                return value
            place = copies.get(place_of(value)) if copies else None
            if place is None or not _alike(place, value):
                place = old if isinstance(old, Tensor) and _alike(old, value) else torch.empty_like(value)
                into.append(place)
                out_of.append(value)
            return place

        found = _mapped(state, self._state, kept)
        if into:
            torch._foreach_copy_(into, out_of)
        self._state = found

    def held(self) -> dict[str, Any]:
        """What was kept, itself: to be read only, until the next time."""
        return dict(_mapped(self._state or {}, None, lambda value, _: value))

    def give(self) -> dict[str, Any]:
        """What was kept, as copies: whoever loads it may hold on to it."""
        return dict(_mapped(self._state or {}, None, lambda v, _: v.clone() if isinstance(v, Tensor) else v))


def _mapped(value: Any, old: Any, leaf: Callable[[Any, Any], Any]) -> Any:
    """In new containers, with `leaf(it, what old has in its place)` for all that is not plain. It runs at every meeting, so it makes no JSON."""
    if isinstance(value, _PLAIN):
        return value
    if isinstance(value, (list, tuple)):
        olds = old if isinstance(old, (list, tuple)) and len(old) == len(value) else [None] * len(value)
        items = [_mapped(item, before, leaf) for item, before in zip(value, olds, strict=True)]
        return tuple(items) if isinstance(value, tuple) else items
    if not isinstance(value, Tensor) and isinstance(value, Mapping):
        known = old if isinstance(old, dict) else {}
        found = {key: _mapped(item, known.get(key), leaf) for key, item in value.items()}
        return Counter(found) if isinstance(value, Counter) else found
    return leaf(value, old)


def place_of(tensor: Tensor) -> Place:
    """Tensors of one place and shape have the same values."""
    return tensor.data_ptr(), tensor.stride()


def _alike(one: Tensor, other: Tensor) -> bool:
    return (one.shape, one.dtype, one.device) == (other.shape, other.dtype, other.device)
