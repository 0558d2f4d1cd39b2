"""The objects of a user's loop that differ between ranks, such as a streaming data loader.

No survivor can recompute the state of such an object. So at each sync point every rank sends its state to all others,
and the resulting table becomes part of the replicated state: any rank that has completed a step can restore the
rank-local state of all ranks for that step. State that is too large for this is restored from checkpoints only.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import TaskError, UsageError

MAX_TABLE_BYTES = 4 * 1024 * 1024
"""The most rank-local state of all ranks together that is exchanged in every step. It takes 3 ms at 10 Gbit/s."""
_INITIAL_ROW_WORDS = 128
_TOO_LARGE = -1


class Stateful(Protocol):
    """An object that can be saved and restored, such as a module, an optimizer or a scheduler."""

    def state_dict(self) -> Mapping[str, Any]: ...

    def load_state_dict(self, state: Any, /) -> Any: ...


class RankLocalObjects:
    """Saves, loads and exchanges the rank-local objects of one rank.

    Attributes:
        objects: The objects by name.
        is_too_large: Whether an exchange in the current process group has exceeded `MAX_TABLE_BYTES`.
    """

    def __init__(self, objects: Mapping[str, Stateful]) -> None:
        self.objects = dict(objects)
        self.is_too_large = False
        self._row_words = _INITIAL_ROW_WORDS

    def join(self) -> None:
        """Forget what the ranks of the previous group had agreed on."""
        self.is_too_large, self._row_words = False, _INITIAL_ROW_WORDS

    def state_dict(self) -> dict[str, Any]:
        return {name: get_state(obj) for name, obj in self.objects.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name, obj in self.objects.items():
            load_state(obj, state[name])

    def exchange(self, group: Group) -> Tensor | None:
        """Return the current state of all ranks, or None if it is too large. Collective.

        The table has the shape (world_size, words) and the dtype int64. A row is a length followed by the packed state.
        """
        if self.is_too_large:
            return None
        packed = self._pack(group.world_size)
        length = _TOO_LARGE if packed is None else len(packed)
        while True:  # The rows grow until every state fits, so that most steps need a single message.
            row = torch.zeros(self._row_words, dtype=torch.int64)
            row[0] = length
            if packed is not None and _count_words(length) <= self._row_words:
                row[1:].view(torch.uint8)[:length] = packed
            table = group.all_gather(row)
            lengths = table[:, 0].tolist()
            if _TOO_LARGE in lengths:
                self.is_too_large = True
                return None
            if (needed := _count_words(max(lengths))) <= self._row_words:
                return table
            self._row_words = needed + needed // 4

    def matches(self, table: Tensor, rank: int) -> bool:
        """Return whether the objects still have the state that the table holds for `rank`."""
        packed = self._pack(len(table))
        return packed is not None and torch.equal(packed, _get_row(table, rank))

    def load_row(self, table: Tensor, rank: int) -> None:
        """Load the state that the table holds for `rank`."""
        self.load_state_dict(read_row(table, rank))

    def _pack(self, world_size: int) -> Tensor | None:
        try:
            return pack_state(self.state_dict(), MAX_TABLE_BYTES // world_size)
        except TaskError as error:
            raise UsageError(f"rank_local: {error}") from None


def read_row(table: Tensor, rank: int) -> dict[str, Any]:
    """Return the state that a table from `RankLocalObjects.exchange` holds for `rank`."""
    return unpack_state(_get_row(table, rank))


def is_data_loader(obj: object) -> bool:
    """Return whether a registered object is a source of data: a loader, a dataset or a sampler."""
    return isinstance(obj, Iterable) and not isinstance(obj, nn.Module | Mapping)


def get_state(obj: Stateful) -> Mapping[str, Any]:
    """Return the state of an object without starting to iterate over it.

    A `StatefulDataLoader` would start its workers to answer, and they would miss a later call of `set_epoch`.
    """
    attributes = getattr(obj, "__dict__", {})
    if "next_iter_state" in attributes and attributes.get("_iterator") is None:
        return attributes["next_iter_state"] or {}
    return obj.state_dict()


def load_state(obj: Stateful, state: Any) -> None:
    """Load a state that has lost the `_metadata` by which modules recognize the current version of their format."""
    if isinstance(obj, nn.Module):
        current = obj.state_dict()
        current.clear()
        current.update(state)
        state = current
    obj.load_state_dict(state)


def _count_words(length: int) -> int:
    return 1 + -(-length // 8)


def _get_row(table: Tensor, rank: int) -> Tensor:
    return table[rank, 1:].view(torch.uint8)[: int(table[rank, 0])]
