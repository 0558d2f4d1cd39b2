"""`NestedItems`: notices and carries the changes inside the items of a container that is too large for `ObjectGraph`.

```python
records = [{"text": text, "misses": 0} for text in texts]
...
records[hardest]["misses"] += 1  # The list itself stays the same.
```

The objects inside the container are numbered in an order that is the same in every process, and are compared in blocks
by functions that run in C. Only the blocks that have changed are saved, one level deep, and they are loaded in place.
"""

from __future__ import annotations

import gc
import marshal
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, compress
from typing import Any

import xxhash
from typing_extensions import override

from disttrain_runtime.recovery.tracking.classes import list_caches, list_slots, read_attributes
from disttrain_runtime.recovery.tracking.contents import read_contents, write_contents
from disttrain_runtime.recovery.tracking.kinds import (
    SCALAR_TYPES,
    Adapter,
    Kind,
    classify,
    encode_generator,
    list_values,
)
from disttrain_runtime.recovery.tracking.watchers import list_addresses, read_versions, view_parts
from disttrain_runtime.serialization.digests import compute_checksums
from disttrain_runtime.serialization.parts import list_all_parts

_BLOCK = 256
_MAX_KEPT_CHILDREN = 16 * _BLOCK
"""A block with more numbers and strings, such as tokens, is compared by a digest, which needs no memory."""
_MAX_READ_TENSORS = 16_384
"""More tensors take seconds to read. They are data, unless one has been found to change."""
_OBJECTS = (Kind.OBJECT, Kind.FOREIGN)
_WATCHED = (Kind.CONTAINER, *_OBJECTS, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)


class _Block:
    """Some consecutive objects, and what they contained before training."""

    __slots__ = ("_children", "_holders", "_lengths", "_others", "_sized", "_summary", "_values", "tensors")

    def __init__(self, groups: dict[Kind, list[Any]]) -> None:
        objects = [each for kind in _OBJECTS for each in groups.get(kind, ())]
        containers = groups.get(Kind.CONTAINER, [])
        self._holders = [*containers, *(vars(each) for each in objects if type(each).__dictoffset__)]
        self._holders += [each for each in objects if list_slots(type(each))]
        # An item may move from the end of one list to the next list.
        self._sized = [] if set(map(type, containers)) == {dict} else containers
        self._lengths = list(map(len, self._sized))
        children = gc.get_referents(*self._holders)
        is_long = len(children) > _MAX_KEPT_CHILDREN and SCALAR_TYPES.issuperset(map(type, children))
        self._children: list[Any] | int = _digest_scalars(children) if is_long else children
        self.tensors = groups.get(Kind.TENSOR, [])
        self._others = groups.get(Kind.ARRAY, []), groups.get(Kind.GENERATOR, [])
        self._summary = self._summarize()
        self._values = self._checksum_tensors()

    def _summarize(self) -> object:
        arrays, generators = self._others
        if not (self.tensors or arrays or generators):
            return None
        digest = xxhash.xxh3_64()
        for array in arrays:
            if array.dtype.kind in "biufc" and array.flags.c_contiguous:
                digest.update(array)
            else:
                digest.update(compute_checksums([view_parts(array)])[0].encode())
        digest.update("".join(map(encode_generator, generators)).encode())
        return digest.intdigest(), hash((*read_versions(self.tensors), *list_addresses(self.tensors)))

    def _checksum_tensors(self) -> list[str]:
        return compute_checksums([list_all_parts(self.tensors)]) if self.tensors else []

    def has_changed(self) -> bool:
        """Return whether any object has changed, other than a tensor through `.data` or NumPy."""
        children = gc.get_referents(*self._holders)
        try:
            # Lists compare the identity of their items first, so this calls `__eq__` only for a replaced one.
            is_same = self._children == (_digest_scalars(children) if type(self._children) is int else children)
        except Exception:
            return True
        return not is_same or self._lengths != list(map(len, self._sized)) or self._summary != self._summarize()

    def has_other_values(self) -> bool:
        """Return whether the values of a tensor have changed."""
        return self._values != self._checksum_tensors()


def _digest_scalars(values: list[Any]) -> int:
    return xxhash.xxh3_64_intdigest(marshal.dumps(values, 2))  # That version ignores which items are shared.


class NestedItems(Adapter):
    """The objects inside some items, at any depth.

    Args:
        items: The items, before training.
        known: The IDs of the objects that are tracked or excluded by other means.

    Attributes:
        is_fully_read: Whether the last `find_changes` has read the values of all tensors.
    """

    def __init__(self, items: Iterable[Any], known: Collection[int]) -> None:
        self._nodes: list[Any] = []
        self._kinds: dict[Any, Kind] = dict.fromkeys(SCALAR_TYPES, Kind.VALUE)
        self._unchanged: dict[int, _Block] = {}
        self._changed: set[int] = set()
        self._numbers: dict[int, int] = {}
        """The number of each object by its ID, once something has changed."""
        seen = set(known)
        self._add_nodes(list(items), seen)
        start = 0
        while start < len(self._nodes):
            nodes = self._nodes[start : start + _BLOCK]
            self._add_nodes(self._list_children(nodes), seen)
            if len(nodes) < len(self._nodes[start : start + _BLOCK]):  # The children have joined this block.
                continue
            if groups := self._group(nodes):
                self._unchanged[start] = _Block(groups)
            start += _BLOCK
        self._reads_tensors = sum(len(block.tensors) for block in self._unchanged.values()) <= _MAX_READ_TENSORS
        self._num_checks = 0
        self.is_fully_read = True

    def _add_nodes(self, values: list[Any], seen: set[int]) -> None:
        classes = set(map(type, values))
        for cls in classes - self._kinds.keys():  # One instance stands for all, because that test is slow.
            self._kinds[cls] = classify(next(value for value in values if type(value) is cls))
        if numbered := {cls for cls in classes if self._kinds[cls] is not Kind.VALUE}:
            values = list(compress(values, map(numbered.__contains__, map(type, values))))
            found = dict(zip(map(id, values), values, strict=True))
            for key in seen.intersection(found):
                del found[key]
            seen.update(found)
            self._nodes += found.values()

    def _list_children(self, nodes: Sequence[Any]) -> list[Any]:
        classes = set(map(type, nodes))
        if classes == {dict}:
            return list(chain.from_iterable(map(dict.values, nodes)))
        children: list[Any] = []
        for node in nodes:
            kind = self._kinds[type(node)]
            if kind is Kind.FOREIGN:
                children += self._read_contents(node).values()
            elif kind is Kind.OBJECT:
                children += read_attributes(node).values()
            elif isinstance(node, dict):
                children += dict.values(node)
            elif kind in (Kind.CONTAINER, Kind.TUPLE) and not isinstance(node, set | frozenset):
                children += list_values(node)
        return children

    def _read_caches(self, node: Any) -> dict[str, Any]:
        """Return the attributes that each process computes for itself. As in `ObjectGraph`, they are no state."""
        kind = self._kinds[type(node)]
        if kind not in _OBJECTS or not (names := list_caches(node)):
            return {}
        caches = {name: value for name, value in read_attributes(node).items() if name in names}
        if kind is Kind.FOREIGN:
            return caches
        # The script may compute with what it has cached, such as a random draw.
        return {name: value for name, value in caches.items() if classify(value) is Kind.RESOURCE}

    def _read_contents(self, node: Any) -> Any:
        if self._kinds[type(node)] not in _OBJECTS:
            return read_contents(node)
        caches = self._read_caches(node)
        return {name: value for name, value in read_attributes(node).items() if name not in caches}

    def _group(self, nodes: list[Any]) -> dict[Kind, list[Any]]:
        kinds = {self._kinds[cls] for cls in set(map(type, nodes))}
        if len(kinds) == 1 and kinds.isdisjoint([Kind.ARRAY]):
            return {kind: nodes for kind in kinds if kind in _WATCHED}
        groups: dict[Kind, list[Any]] = {}
        for node in filter(self._is_watched, nodes):
            groups.setdefault(self._kinds[type(node)], []).append(node)
        return groups

    def _is_watched(self, node: Any) -> bool:
        kind = self._kinds[type(node)]
        return kind in _WATCHED and (kind is not Kind.ARRAY or node.dtype.kind not in "OVT")

    @property
    def is_empty(self) -> bool:
        """Whether the items contain nothing that can change."""
        return not (self._unchanged or self._changed)

    def find_changes(self) -> bool:
        """Compare all objects, and return whether any has ever changed."""
        self._num_checks += 1
        self.is_fully_read = self._reads_tensors or self._num_checks.bit_count() == 1
        for start, block in list(self._unchanged.items()):
            is_changed = block.has_changed()
            if not is_changed and self.is_fully_read and block.has_other_values():
                is_changed = self._reads_tensors = True
            if is_changed:
                del self._unchanged[start]
                self._changed.add(start)
        return bool(self._changed)

    @override
    def read(self) -> Any:
        self._numbers = self._numbers or {id(node): number for number, node in enumerate(self._nodes)}
        numbers = [number for start in sorted(self._changed) for number in range(start, start + _BLOCK)]
        numbers = [number for number in numbers if number < len(self._nodes) and self._is_watched(self._nodes[number])]
        contents = [self._read_contents(self._nodes[number]) for number in numbers]
        links = []
        for position, (number, parts) in enumerate(zip(numbers, contents, strict=True)):
            if self._kinds[type(self._nodes[number])] not in (Kind.CONTAINER, *_OBJECTS):
                continue
            for key, part in list(parts.items() if isinstance(parts, dict) else enumerate(parts)):
                if (target := self._numbers.get(id(part))) is not None:  # The other process has this object too.
                    parts[key] = None
                    links.append((position, key, target))
        return len(self._nodes), self._reads_tensors, numbers, contents, links

    @override
    def write(self, state: Any) -> None:
        num_nodes, reads_tensors, numbers, contents, links = state
        if num_nodes != len(self._nodes):
            raise ValueError("the set-up has built other items")
        self._reads_tensors |= reads_tensors
        for position, key, target in links:
            contents[position][key] = self._nodes[target]
        for number, parts in zip(numbers, contents, strict=True):
            if caches := self._read_caches(self._nodes[number]):
                parts.update(caches)
            write_contents(self._nodes[number], parts)
            self._changed.add(start := number - number % _BLOCK)
            self._unchanged.pop(start, None)
