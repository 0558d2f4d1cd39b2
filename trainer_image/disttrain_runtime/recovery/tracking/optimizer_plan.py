"""`OptimizerPlan`: the encoding of the optimizers' `state`, for as long as only its values change.

Most optimizers keep a dict of tensors and numbers for each parameter. Any other state has no guards, so each snapshot
encodes it in full.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.recovery.state.dtensors import list_local_tensors
from disttrain_runtime.recovery.tracking.encoding import Encoded
from disttrain_runtime.recovery.tracking.exact_encoding import MIN_ADDRESS, view_storage
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Kind
from disttrain_runtime.recovery.tracking.watchers import list_addresses
from disttrain_runtime.serialization.parts import read_layouts
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES

_ANCHORED = '"storage of"'
"""Occurs in the text of a value that is a view of a weight."""
_GAP = "\0"


@dataclass(frozen=True, slots=True)
class StateValues:
    """The live values of the state, in order.

    Attributes:
        states: The dict of each parameter.
        tensors: The tensors, or this rank's shards of them.
        ids: The IDs of the dicts, the tensors and their storages.
        guards: Everything on which the encoding depends, other than the scalars.
    """

    states: list[dict[str, Any]]
    tensors: list[Tensor]
    scalars: list[Any]
    ids: list[int]
    guards: list[object]


def read_state_values(items: Sequence[dict[Any, Any]], graph: ObjectGraph) -> StateValues | None:
    """Return None unless each item maps a known parameter to a dict of tensors and scalars."""
    paths = list(map(graph.paths.get, map(id, chain(*items))))
    states: list[Any] = list(chain(*map(dict.values, items)))
    if not all(paths) or not {dict}.issuperset(map(type, states)):
        return None
    names, values = list(chain(*states)), list(chain(*map(dict.values, states)))
    classes = list(map(type, values))
    scalars = list(compress(values, map(SCALAR_TYPES.__contains__, classes)))
    wholes = [value for value, cls in zip(values, classes, strict=True) if cls not in SCALAR_TYPES]
    tensors = list_local_tensors(wholes)
    is_plain = {str}.issuperset(map(type, names)) and {Tensor}.issuperset(map(type, tensors))
    may_have_address = any(type(each) is int and (each >= MIN_ADDRESS or each in graph.paths) for each in set(scalars))
    if not is_plain or may_have_address or any(map(vars, tensors)):
        return None
    known = graph.by_kind[Kind.TENSOR]
    try:
        storages = list(map(Tensor.untyped_storage, tensors))
        ids = list(map(id, chain(states, wholes, tensors, storages)))
        guards: list[object] = [paths, names, classes, ids, list(map(len, states)), read_layouts(tensors)]
        readers = Tensor.data_ptr, Tensor.storage_offset, Tensor.is_conj, Tensor.is_neg, attrgetter("requires_grad")
        guards += [list(map(read, tensors)) for read in readers]
        guards.append(list(map(torch.UntypedStorage.nbytes, storages)))
        # The script can make a weight a view of the state, by assigning to its `.data`.
        guards += list(known), list(map(id, known.values())), list_addresses(known.values())
    except RuntimeError:  # A sparse, nested or lazy tensor has no address or no shape.
        return None
    sharded = [whole for whole, local in zip(wholes, tensors, strict=True) if whole is not local]
    guards += [(id(each.device_mesh), each.placements, each.shape, each.stride()) for each in sharded]
    return StateValues(states, tensors, scalars, ids, guards)


class OptimizerPlan:
    """The texts of a full encoding with gaps for the scalars. It refers to no tensor, so a script can free its state.

    Args:
        values: The state that was encoded.
        encoded: The encoding of each item.
        first_index: The number of values that the encoder had before, after which it has named the items.

    Raises:
        LookupError: The encoding refers to other objects than `values`, so the guards would not cover it.
    """

    def __init__(self, values: StateValues, encoded: Sequence[Encoded], first_index: int) -> None:
        if not all(each.text and _ANCHORED not in each.text for each in encoded):
            raise LookupError("an item is missing, or is a view of a weight")
        self._guards = first_index, values.guards
        positions = {id(tensor.untyped_storage()): position for position, tensor in enumerate(values.tensors)}
        self._positions = [positions[id(data.untyped_storage())] for each in encoded for data in each.tensors]
        self._counts = [len(each.tensors) for each in encoded]
        self._partial = [i for i, at in enumerate(self._positions) if not _fills_storage(values.tensors[at])]
        texts = [_leave_gaps(each.text, state) for each, state in zip(encoded, values.states, strict=True)]
        self._pieces = "\n".join(texts).split(json.dumps(_GAP))
        if len(self._pieces) != len(values.scalars) + 1:
            raise LookupError("a key looks like a gap")

    def is_valid_for(self, values: StateValues, first_index: int) -> bool:
        """Return whether a full encoding would differ only in the scalars and in the values of the tensors."""
        return self._guards == (first_index, values.guards)

    def execute(self, values: StateValues) -> tuple[list[str], list[list[Tensor]]]:
        """Return the text of each item, and the live tensors that have the bytes of its storages."""
        tensors = [values.tensors[position] for position in self._positions]
        for index in self._partial:
            tensors[index] = view_storage(tensors[index].untyped_storage())
        scalars = json.dumps(values.scalars, separators=("\n", ":"))[1:-1].splitlines()
        texts = "".join(chain(*zip(self._pieces, [*scalars, ""], strict=True))).splitlines()
        end = 0
        return texts, [tensors[end : (end := end + size)] for size in self._counts]


def _fills_storage(tensor: Tensor) -> bool:
    """Return whether a copy of the tensor has the very bytes of its storage."""
    is_plain = tensor.dtype in DTYPE_NAMES and not (tensor.is_conj() or tensor.requires_grad)
    return is_plain and tensor.is_contiguous() and tensor.nbytes == tensor.untyped_storage().nbytes()


def _leave_gaps(text: str, state: Mapping[str, Any]) -> str:
    """Replace the scalars in the text of `{parameter: state}`."""
    if SCALAR_TYPES.isdisjoint(map(type, state.values())):
        return text
    outer = json.loads(text)
    (inner,) = outer[-1]["values"]
    if inner[0] != "new":
        raise LookupError("another object has the same dict")
    inner[-1]["values"] = [node if isinstance(node, list) else _GAP for node in inner[-1]["values"]]
    return json.dumps(outer)
