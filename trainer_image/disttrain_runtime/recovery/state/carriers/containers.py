"""Carries the containers, generators and adapters of the set-up, and the objects inside its large containers."""

from __future__ import annotations

from typing import Any

from typing_extensions import override

from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode, raise_if_lost
from disttrain_runtime.recovery.tracking import kinds, outputs
from disttrain_runtime.recovery.tracking.contents import read_contents, write_contents
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.items import NestedItems
from disttrain_runtime.recovery.tracking.kinds import Kind
from disttrain_runtime.recovery.tracking.watchers import ItemWatcher, have_same_items

_UNENTERED = "the further objects of libraries"


class _InPlace(Carrier):
    """Reads the contents of an object one level deep, and writes them in place, because others may refer to it."""

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        value = self.get_value(key)
        is_script = key not in self._graph.library_paths
        is_omitted = outputs.is_output if is_script and not isinstance(value, kinds.Adapter) else None
        contents = read_contents(value)
        try:
            return encoder.encode(key, contents, is_omitted=is_omitted)
        except EncodingError as error:
            raise_if_lost(contents, error, is_script=is_script)
        return None

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        write_contents(self.get_value(key), decode(key, encoded))
        self.changed.add(key)


class Containers(_InPlace):
    """Takes the path of any object that is no tensor. Generators and adapters are entries from the start."""

    def __init__(self, graph: ObjectGraph) -> None:
        super().__init__(graph)
        self.changed = {*graph.by_kind[Kind.ADAPTER], *graph.by_kind[Kind.GENERATOR]}
        containers = graph.by_kind[Kind.CONTAINER]
        self._initial = {path: kinds.copy_items(container) for path, container in containers.items()}
        self._initial |= {path: array.copy() for path, array in graph.object_arrays.items()}
        self._watcher = ItemWatcher({path: value for path, value in containers.items() if path not in graph.data})

    @override
    def takes(self, key: str) -> bool:
        return key in self._graph.objects

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        changed = self._watcher.find_changed()
        for path in self._initial.keys() & self._graph.data:
            now, before = self._graph.objects[path], self._initial[path]
            if len(now) != len(before) or (is_deep and not have_same_items(now, before)):
                changed.append(path)
        for path in self._initial.keys() & self._graph.object_arrays.keys() if is_deep else ():
            if self._graph.objects[path].tobytes() != self._initial[path].tobytes():  # These are the addresses.
                changed.append(path)
        for path in self._initial.keys() & changed:
            self._mark_changed(path, self._initial.pop(path))

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        super().write(key, encoded, decode)
        self._initial.pop(key, None)

    @override
    def reset(self) -> None:
        for path, items in self._undo.items():
            write_contents(self._graph.objects[path], items)


class Items(_InPlace):
    """Carries the `NestedItems` of each large container that is no entry itself.

    Attributes:
        nested: These by the paths of their containers.
    """

    suffix = ".items()"
    part = "items"

    def __init__(self, graph: ObjectGraph, containers: Containers) -> None:
        super().__init__(graph)
        self._containers = containers
        self.nested: dict[str, NestedItems] = {}
        large = {path: graph.objects[path] for path in sorted(graph.data)} | {_UNENTERED: graph.unentered}
        large |= {path: array.ravel() for path, array in graph.object_arrays.items()}
        known = graph.paths.keys() - set(map(id, graph.unentered))
        early = known - {id(graph.objects[path]) for path in graph.late}  # Stored states number all other objects.
        for path, items in large.items():
            if not isinstance(items, set | frozenset):  # The order of a set differs between processes.
                nested = NestedItems(kinds.list_values(items), known if path in graph.late else early)
                if not nested.is_empty:
                    self.nested[path] = nested

    @override
    def get_value(self, key: str) -> Any:
        return self.nested[key.removesuffix(self.suffix)]

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        for path, nested in list(self.nested.items()):
            if path in self._containers.changed:  # The container is copied with all that it contains.
                self.changed.discard(path + self.suffix)
                if self._num_reviews:
                    del self.nested[path]
            elif is_deep and nested.find_changes():
                self.changed.add(path + self.suffix)
