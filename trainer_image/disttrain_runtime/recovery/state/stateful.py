"""Reads and loads the state of any object that has `state_dict` and `load_state_dict`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

from torch import nn

from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.torch_compat.data import LOADER_ITERATOR
from disttrain_runtime.torch_compat.modules import EXTRA_STATE_SUFFIX


@runtime_checkable
class Stateful(Protocol):
    """An object that can be saved and restored, such as a module, an optimizer or a scheduler."""

    def state_dict(self) -> Mapping[str, Any]:
        """Return the state as tensors, numbers and strings, in any nesting of dicts and lists."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Load the result of `state_dict`."""


def get_state(obj: Stateful) -> Mapping[str, Any]:
    """Return the state of an object without starting to iterate over it.

    A `StatefulDataLoader` would start its workers to answer, and they would miss a later call of `set_epoch`.
    """
    attributes = getattr(obj, "__dict__", {})
    if "next_iter_state" in attributes and attributes.get(LOADER_ITERATOR) is None:
        return attributes["next_iter_state"] or {}
    return obj.state_dict()


def load_state(obj: Stateful, state: Any) -> None:
    """Load a state that was sent or saved. An object may keep its tensors, so they return to their kind of device."""
    if not isinstance(obj, nn.Module):
        obj.load_state_dict(restore_layouts(state))
        return
    current = obj.state_dict()  # It has the `_metadata` by which modules recognize the version of their format.
    copied = {key for key in current if not key.endswith(EXTRA_STATE_SUFFIX)}
    current.clear()
    current.update({key: value if key in copied else restore_layouts(value) for key, value in state.items()})
    obj.load_state_dict(current)
