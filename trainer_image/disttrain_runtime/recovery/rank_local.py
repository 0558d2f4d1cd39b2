"""The objects of a user's loop that differ between ranks, such as a streaming data loader.

No survivor can recompute the state of such an object. So at each sync point every rank sends its state to all others,
and the resulting table becomes part of the replicated state: any rank that has completed a step can restore the
rank-local state of all ranks for that step. State that is too large for this is restored from checkpoints only.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import TaskError, UsageError
from disttrain_runtime.recovery.rank_state import from_bytes, to_bytes
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.torch_compat.data import LOADER_ITERATOR
from disttrain_runtime.torch_compat.modules import EXTRA_STATE_SUFFIX

MAX_TABLE_BYTES = 4 * 1024 * 1024
"""The most rank-local state of all ranks together that is exchanged in every step. It takes 3 ms at 10 Gbit/s."""


@runtime_checkable
class Stateful(Protocol):
    """An object that can be saved and restored, such as a module, an optimizer or a scheduler."""

    def state_dict(self) -> Mapping[str, Any]:
        """Return the state as tensors, numbers and strings, in any nesting of dicts and lists."""

    def load_state_dict(self, state: Any, /) -> Any:
        """Load the result of `state_dict`."""


class RankLocalObjects:
    """Saves, loads and exchanges the rank-local objects of one rank.

    Attributes:
        objects: The objects by name.
        is_too_large: Whether an exchange in the current process group has exceeded `MAX_TABLE_BYTES`.
    """

    def __init__(self, objects: Mapping[str, Stateful], load_loader: Callable[[Any, Any], None]) -> None:
        """`load_loader` gives a source of data its state."""
        self.objects = dict(objects)
        self.is_too_large = False
        self._load_loader = load_loader

    def join(self) -> None:
        """Forget what the ranks of the previous group had agreed on."""
        self.is_too_large = False

    def state_dict(self) -> dict[str, Any]:
        return {name: get_state(obj) for name, obj in self.objects.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name, obj in self.objects.items():
            load = self._load_loader if is_data_loader(obj) else load_state
            load(obj, state[name])

    def exchange(self, group: Group) -> list[Tensor] | None:
        """Return the packed state of each rank as a uint8 tensor, or None if it is too large. Collective."""
        if self.is_too_large:
            return None
        packed = self._pack(group.world_size)
        rows = group.all_gather_bytes(b"" if packed is None else to_bytes(packed), "rank-local")
        self.is_too_large = not all(rows)
        return None if self.is_too_large else [from_bytes(row) for row in rows]

    def matches(self, table: list[Tensor], rank: int) -> bool:
        """Return whether the objects still have the state that the table holds for `rank`."""
        packed = self._pack(len(table))
        return packed is not None and torch.equal(packed, table[rank])

    def load_row(self, table: list[Tensor], rank: int) -> None:
        """Load the state that the table holds for `rank`."""
        self.load_state_dict(read_row(table, rank))

    def _pack(self, world_size: int) -> Tensor | None:
        try:
            return pack_state(self.state_dict(), MAX_TABLE_BYTES // world_size)
        except TaskError as error:
            raise UsageError(f"rank_local: {error}") from None


def read_row(table: list[Tensor], rank: int) -> dict[str, Any]:
    """Return the state that a table from `RankLocalObjects.exchange` holds for `rank`."""
    return unpack_state(table[rank])


def is_data_loader(obj: object) -> bool:
    """Return whether a registered object is a source of data: a loader, a dataset or a sampler."""
    return isinstance(obj, Iterable) and not isinstance(obj, nn.Module | Mapping)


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
