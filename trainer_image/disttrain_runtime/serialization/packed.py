"""`PackedState`: the places of the tensors of nested state in one block of memory, which ends with an index."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES

Name = tuple[str, str]
"""The top-level key under which a tensor is, and its name there."""
_ALIGNMENT = 64


class FlatState:
    """Nested state as a structure and named tensors. Raises TaskError or TypeError for unsupported values."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        self.structure, groups = flatten_state(state, merge_tied=True)
        self.tensors = {(key, name): tensor for key, named in groups.items() for name, tensor in named.items()}
        for (key, name), tensor in self.tensors.items():
            if type(tensor) is not Tensor or tensor.dtype not in DTYPE_NAMES:
                raise TypeError(f"{key}.{name} is a {type(tensor).__name__} of {tensor.dtype}")

    def add_values(self, state: Mapping[str, Any]) -> None:
        """Add top-level keys whose values have no tensors, so that the places of all tensors stay the same."""
        structure, groups = flatten_state(state)
        assert not groups
        self.structure = json.dumps(json.loads(self.structure) | json.loads(structure)).encode()


class PackedState:
    """The layout of some state. Nothing is copied.

    Args:
        state: Nested dicts and lists of tensors, numbers and strings.
        references: The tensors that are left out, each with a text by which the reader finds it elsewhere.
    """

    def __init__(self, state: Mapping[str, Any] | FlatState, references: Mapping[Name, str] | None = None) -> None:
        flat = state if isinstance(state, FlatState) else FlatState(state)
        self.tensors: list[tuple[int, Tensor]] = []
        self.tensor_bytes = 0
        entries = []
        for name, tensor in flat.tensors.items():
            reference = references and references.get(name)
            entries.append([*name, DTYPE_NAMES[tensor.dtype], tensor.shape, reference or self.tensor_bytes])
            if not reference:
                self.tensors.append((self.tensor_bytes, tensor))
                self.tensor_bytes += tensor.nbytes + -tensor.nbytes % _ALIGNMENT
        self.index = json.dumps([flat.structure.decode(), entries]).encode()
        self.total_bytes = self.tensor_bytes + len(self.index)
