"""`PackedState`: the places of the tensors of nested state in one block of memory, which ends with an index.

Describing each tensor for that index costs far more than copying a small one. So a full walk gives a `PackingPlan`,
which holds for any state with the same containers, keys and kinds of tensors.
"""

from __future__ import annotations

import json
import math
import re
import secrets
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import accumulate, chain, compress, count, islice
from operator import attrgetter, methodcaller
from typing import Any

from torch import Tensor, UntypedStorage

from disttrain_runtime.serialization.parts import identify_view, read_layouts
from disttrain_runtime.serialization.structure import LAYOUTS, MAX_DEPTH, TensorSlice, flatten_state
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES

Name = tuple[str, str]
"""The top-level key under which a tensor is, and its name there."""
ALIGNMENT = 64
"""Each tensor starts at a multiple of this many bytes."""
_USUAL_DEPTH = 7


class _Nodes:
    """All values in nested state, level by level, with the children of mappings before those of sequences.

    Attributes:
        guards: Everything on which the index depends, other than the scalars.
    """

    def __init__(self, root: object) -> None:
        self.levels: list[list[Any]] = []
        self.tensors: list[Tensor] = []
        self.scalars: list[Any] = []
        self.guards: list[object] = []
        level = [root]
        while level:
            if len(self.levels) == _USUAL_DEPTH:  # With a cycle, the levels would grow without end.
                _check_depth(root)
            self.levels.append(level)
            level = self._add_level(level)
        # Tied tensors are stored once. Which addresses are equal shows that, also if all tensors are new ones.
        first_users = list(map({0: -1}.setdefault, map(Tensor.data_ptr, self.tensors), count()))
        has_memory = list(map(bool, map(UntypedStorage.nbytes, map(Tensor.untyped_storage, self.tensors))))
        self.guards += first_users, has_memory, read_layouts(self.tensors), list(map(Tensor.is_conj, self.tensors))
        if LAYOUTS:
            loaded = {id(tensor): layout for tensor, layout in LAYOUTS.items()}
            self.guards.append(list(map(loaded.get, map(id, self.tensors))))

    def _add_level(self, level: list[Any]) -> list[Any]:
        """Record the values of one level, and return their children."""
        classes = list(map(type, level))
        distinct = set(classes)

        def select(bases: Any) -> list[Any]:
            wanted = {cls for cls in distinct if issubclass(cls, bases)}
            return list(compress(level, map(wanted.__contains__, classes))) if wanted else []

        mappings, sequences, slices = select(Mapping), select(list | tuple), select(TensorSlice)
        keys = list(chain(*mappings))
        self.tensors += select(Tensor) + [each.values for each in slices]
        self.scalars += select(int | float | str | None)
        self.guards += classes, keys, set(map(type, keys)), list(map(len, mappings + sequences))
        self.guards += [(each.offsets, each.shape) for each in slices]
        return list(chain(*map(methodcaller("values"), mappings), *sequences))

    def replace_scalars(self, marker: str) -> Any:
        """Return a copy of the state with the marker and the position of each scalar in its place."""
        positions = count()

        def replace(value: Any) -> Any:
            if not isinstance(value, int | float | str | None):
                return value
            placeholder = f"{marker}{next(positions)}"
            is_unsupported = isinstance(value, int) and type(value) not in (int, bool)  # The walk must refuse it.
            return value if is_unsupported else placeholder

        levels = [list(map(replace, level)) for level in self.levels]
        for level, below in reversed(list(zip(levels, [*levels[1:], []], strict=True))):
            children = iter(below)
            for index, value in enumerate(level):
                if isinstance(value, Mapping):
                    items = {key: next(children) for key in value}
                    level[index] = Counter(items) if isinstance(value, Counter) else items
            for index, value in enumerate(level):
                if isinstance(value, list | tuple):
                    level[index] = (tuple if isinstance(value, tuple) else list)(islice(children, len(value)))
        return levels[0][0]


def _check_depth(value: object, depth: int = 0) -> None:
    if depth > MAX_DEPTH:
        raise TypeError(f"the state contains itself, or is nested more than {MAX_DEPTH} levels deep")
    if isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            _check_depth(item, depth + 1)


class PackingPlan:
    """The index of the value under one top-level key, with gaps for its scalars. It refers to no tensor.

    Attributes:
        guards: The guards of the value that was walked.
        headers: The start of each tensor's entry in the index, by its name.
        positions: Where each of these tensors is among the tensors of the value.
    """

    def __init__(self, key: str, nodes: _Nodes) -> None:
        marker = secrets.token_hex(8)
        structure, groups = flatten_state({key: nodes.replace_scalars(marker)}, merge_tied=True)
        self._pieces = re.split(rf'"{marker}(\d+)"', structure.decode()[1:-1])
        self._gaps = list(map(int, self._pieces[1::2]))
        self.guards = nodes.guards
        self.headers: dict[Name, str] = {}
        self.positions: list[int] = []
        positions = {_identify(tensor): position for position, tensor in enumerate(nodes.tensors)}
        for name, tensor in groups.get(key, {}).items():
            if type(tensor) is not Tensor or tensor.dtype not in DTYPE_NAMES:
                raise TypeError(f"{key}.{name} is a {type(tensor).__name__} of {tensor.dtype}")
            if tensor.numel() and not tensor.untyped_storage().nbytes():
                raise TypeError(f"the memory of {key}.{name} has been freed")
            self.headers[key, name] = json.dumps([key, name, DTYPE_NAMES[tensor.dtype], tensor.shape])[:-1]
            self.positions.append(positions[_identify(tensor)])

    def format_structure(self, scalars: Sequence[Any]) -> str:
        """Return the key and the structure of its value, as one member of a JSON object."""
        values = [scalars[position] for position in self._gaps]
        if any(issubclass(cls, float) for cls in set(map(type, values))):
            values = [{"float": str(float(v))} if isinstance(v, float) and not math.isfinite(v) else v for v in values]
        pieces = self._pieces.copy()
        if values:  # JSON escapes the line breaks inside strings, so one call can encode all values.
            pieces[1::2] = json.dumps(values, separators=("\n", ": "))[1:-1].split("\n")
        return "".join(pieces)


def _identify(tensor: Tensor) -> object:
    """Return a key that a tensor shares with its detached form, and otherwise only with tensors of the same values."""
    return type(tensor.detach()), identify_view(tensor) or (tensor.device, tensor.dtype, tensor.shape)


class FlatState:
    """Nested state as a structure and named tensors. Raises TaskError or TypeError for unsupported values.

    Args:
        state: Nested dicts and lists of tensors, numbers and strings.
        plans: The plans of an earlier state by top-level key. Those whose guards fail are replaced.
    """

    def __init__(self, state: Mapping[str, Any], plans: dict[str, PackingPlan] | None = None) -> None:
        self.tensors: dict[Name, Tensor] = {}
        self.headers: dict[Name, str] = {}
        self._plans = {} if plans is None else plans
        self._members: list[str] = []
        self.add_values(state)

    def add_values(self, state: Mapping[str, Any]) -> None:
        """Add top-level keys. The places of the earlier tensors stay the same."""
        for key, value in state.items():
            try:
                nodes = _Nodes(value)
            except RuntimeError as error:
                raise TypeError(f"{key} has a tensor without memory of its own, such as a sparse one") from error
            if key not in self._plans or self._plans[key].guards != nodes.guards:
                self._plans[key] = PackingPlan(key, nodes)
            plan = self._plans[key]
            tensors = map(Tensor.detach, map(nodes.tensors.__getitem__, plan.positions))
            # The memory of a lazy view, such as the result of `conj`, does not hold its values.
            tensors = map(Tensor.resolve_neg, map(Tensor.resolve_conj, tensors))
            self.tensors.update(zip(plan.headers, tensors, strict=True))
            self.headers |= plan.headers
            self._members.append(json.dumps(plan.format_structure(nodes.scalars))[1:-1])

    @property
    def structure(self) -> str:
        """The structure that `flatten_state` returns, quoted as a JSON string."""
        return f'"{{{", ".join(self._members)}}}"'


class PackedState:
    """The layout of some state. Nothing is copied.

    Args:
        state: Nested dicts and lists of tensors, numbers and strings. Values without tensors may still be added to it.
        references: The tensors that are left out, each with a text by which the reader finds it elsewhere.
    """

    def __init__(self, state: Mapping[str, Any] | FlatState, references: Mapping[Name, str] | None = None) -> None:
        flat = self._state = state if isinstance(state, FlatState) else FlatState(state)
        references = references or {}
        own = {name: tensor for name, tensor in flat.tensors.items() if name not in references}
        sizes = [size + -size % ALIGNMENT for size in map(attrgetter("nbytes"), own.values())]
        *offsets, self.tensor_bytes = accumulate(sizes, initial=0)
        self.tensors = list(zip(offsets, own.values(), strict=True))
        places = [*offsets, *map(json.encoder.encode_basestring_ascii, references.values())]
        headers = map(flat.headers.__getitem__, chain(own, references))
        self._entries = ", ".join([f"{header}, {place}]" for header, place in zip(headers, places, strict=True)])

    @property
    def index(self) -> bytes:
        """The structure and the entries of the tensors, as JSON."""
        return f"[{self._state.structure}, [{self._entries}]]".encode()

    @property
    def total_bytes(self) -> int:
        """The size of the tensors and the index."""
        return self.tensor_bytes + len(self.index)
