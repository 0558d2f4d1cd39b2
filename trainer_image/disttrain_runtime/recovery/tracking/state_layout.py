"""`StateLayout`: encodes the `state` of optimizers again only when more than the values of its tensors has changed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.recovery.dtensors import get_local_tensor
from disttrain_runtime.recovery.tracking.encoding import Encoded, view_storage
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Kind
from disttrain_runtime.recovery.tracking.watchers import list_addresses

_ANCHORED = '"storage of"'
"""Occurs in the text of a value that is a view of a weight."""


@dataclass(slots=True)
class _Description:
    """Everything on which the encoding of some state depends.

    Attributes:
        signature: The names, numbers, shapes and identities.
        ids: The IDs of the dicts, tensors and storages.
        storages: The memory of the tensors, by its ID.
    """

    signature: list[object] = field(default_factory=list)
    ids: set[int] = field(default_factory=set)
    storages: dict[int, torch.UntypedStorage] = field(default_factory=dict)

    def add_tensor(self, value: Any) -> bool:
        """Add a tensor or a DTensor, and return False for any other value."""
        local = get_local_tensor(value)
        if type(local) is not Tensor or local.layout is not torch.strided or local.is_nested or vars(local):
            return False
        storage = local.untyped_storage()
        identities = id(value), id(local), id(storage)
        self.storages[identities[2]] = storage
        self.ids.update(identities)
        flags = local.requires_grad, local.is_conj(), local.is_neg()
        memory = local.device, storage.nbytes(), local.data_ptr(), local.storage_offset()
        self.signature += identities, flags, memory, local.dtype, local.shape, local.stride()
        if local is not value:
            self.signature += id(value.device_mesh), value.placements, value.shape, value.stride()
        return True


class StateLayout:
    """Remembers the last encoding as text. It refers to no tensor, so that a script can free its state."""

    def __init__(self) -> None:
        self._signature: list[object] | None = None
        self._rows: list[tuple[str, list[int]]] = []
        """The text of each item, and the IDs of the storages that are its tensors."""

    def encode(
        self,
        items: Sequence[Mapping[Any, Any]],
        first_index: int,
        graph: ObjectGraph,
        encoded_ids: Collection[int],
        encode_all: Callable[[], list[Encoded]],
    ) -> list[Encoded]:
        """Return the result of `encode_all`, which is called only if it may differ from the last one.

        Args:
            items: Each item of the state, as `{parameter: state}`.
            first_index: The number of values that the encoder has had before, after which it names the next ones.
            graph: The objects that are encoded as references.
            encoded_ids: The IDs of the objects in those earlier values.
            encode_all: Encodes the items.
        """
        found = _describe(items, graph)
        if found is None or not found.ids.isdisjoint(encoded_ids):
            return encode_all()
        signature = [first_index, *found.signature]
        if signature == self._signature:
            return [Encoded(text, [view_storage(found.storages[key]) for key in keys]) for text, keys in self._rows]
        encoded = encode_all()
        self._rows = [(each.text, [id(tensor.untyped_storage()) for tensor in each.tensors]) for each in encoded]
        is_plain = all(text and _ANCHORED not in text and found.storages.keys() >= {*keys} for text, keys in self._rows)
        self._signature = signature if is_plain else None
        return encoded


def _describe(items: Sequence[Mapping[Any, Any]], graph: ObjectGraph) -> _Description | None:
    """Return None unless each item is a dict of scalars and ordinary tensors that belongs to a known parameter."""
    found = _Description()
    known = graph.by_kind[Kind.TENSOR]
    try:
        # The script can make a weight a view of the state, by assigning to its `.data`.
        found.signature += list(known), list(map(id, known.values())), list_addresses(known.values())
        for ((parameter, state),) in (item.items() for item in items):
            if type(state) is not dict or (path := graph.paths.get(id(parameter))) is None:
                return None
            found.ids.add(identity := id(state))
            found.signature += path, identity
            for name, value in state.items():
                is_scalar = type(value) in SCALAR_TYPES
                found.signature += name, repr(value) if is_scalar else None
                if type(name) is not str or not (is_scalar or found.add_tensor(value)):
                    return None
    except RuntimeError:  # A sparse or lazy tensor has no address.
        return None
    return found
