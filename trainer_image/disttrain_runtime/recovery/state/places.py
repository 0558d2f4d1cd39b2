"""Walks from the objects that the carriers have found to everything that those refer to, for the comparison."""

from __future__ import annotations

import gc
import math
import mmap
import random
import sys
from collections import ChainMap, deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from disttrain_runtime.recovery.state import reading, samples
from disttrain_runtime.recovery.state.exempt import is_client
from disttrain_runtime.recovery.state.reading import BODY, REDUCTION
from disttrain_runtime.recovery.tracking import holders, tables
from disttrain_runtime.recovery.tracking.adapters import get_ignored_state
from disttrain_runtime.recovery.tracking.classes import get_package, get_table, list_caches
from disttrain_runtime.recovery.tracking.graph import BASE_ATTRIBUTES, MISSING, TABLES, ObjectGraph, Scope
from disttrain_runtime.recovery.tracking.kinds import CONTAINERS, Kind, classify_type, is_script_module
from disttrain_runtime.recovery.tracking.mapped import is_mapped
from disttrain_runtime.recovery.tracking.watchers import have_same_items
from disttrain_runtime.torch_compat.modules import MODULE_TABLE, TENSOR_TABLES

PIPELINE = (DataLoader, Dataset, Sampler)
_CARRIED_KINDS = (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR, Kind.ITERATOR)
"""A carrier watches all of such an object. A reference to it would keep the script from freeing it."""
_MAX_NEW_PLACES = 10_000
_GLOBAL_GENERATOR = getattr(random.random, "__self__", None)
"""The client restores it."""
_TABLE_ENDS = tuple(f":{name}" for name in (MODULE_TABLE, *TENSOR_TABLES, "attributes"))
_SEPARATOR = [MISSING]
"""Ends the referents of a place, so that an item cannot move to the next place unnoticed."""
_MODULE_INTERNALS = BASE_ATTRIBUTES - {MODULE_TABLE, *TENSOR_TABLES}


@dataclass(slots=True, eq=False)
class Place:
    """An object of the set-up, or some variables of the script.

    Attributes:
        parent: The place through which it was found.
        read: Returns the attributes of `value`.
        scope: The attributes, if a carrier watches them.
        has_body: Whether the object has a body that no carrier watches.
        is_own: Whether the script itself holds the object, so that it is no cache of a library.
        initial: The digests of the members at the end of the set-up.
        seconds: How long its last comparison took.
        due_at: The reading of the clock before which it is not read again.
    """

    path: str
    value: Any
    parent: Place | None = None
    read: Callable[[Any], dict[str, Any]] = reading.read_attributes
    scope: Scope | None = None
    ignored: Container[str] = ()
    has_body: bool = False
    is_own: bool = False
    initial: dict[str, str] = field(default_factory=dict)
    seconds: float = 0.0
    due_at: float = 0.0

    @property
    def has_own_members(self) -> bool:
        """Whether the script itself holds the objects in this one."""
        if self.scope is not None and type(self.value) is not SimpleNamespace:
            return self.scope.is_script
        is_view = type(self.value).__name__ in ("memoryview", "managedbuffer")
        return self.is_own and (is_view or issubclass(type(self.value), (*CONTAINERS, SimpleNamespace)))

    def read_members(self) -> dict[str, Any]:
        """Return the attributes that are not ignored, and the object itself if it has a body."""
        members = {name: value for name, value in self.read(self.value).items() if name not in self.ignored}
        return members | {BODY: self.value} if self.has_body else members

    def list_children(self) -> Iterator[tuple[str, Any]]:
        """Yield the objects in the attributes and the body, each after its path."""
        yield from ((self.name(name), value) for name, value in self.read_members().items() if name != BODY)
        if self.read is reading.read_attributes:
            yield from ((self.path + label, child) for label, child in reading.list_children(self.value))

    def name(self, member: str) -> str:
        """Return the path of a member."""
        if member in (BODY, REDUCTION):
            return self.path
        return self.scope.format_path(member) if self.scope else f"{self.path}.{member}"

    def is_in_parent(self) -> bool:
        """Return whether training has left the object where it was found."""
        with suppress(Exception):  # Another thread may be changing the parent.
            return self.parent is None or any(child is self.value for _, child in self.parent.list_children())
        return True


def serves_process(value: object) -> bool:
    """Return whether an object is a library's client, a mapped file, or a way to communicate with another thread."""
    if type(value) is mmap.mmap:
        is_writable = not (value.closed or memoryview(value).readonly)
        return not is_writable or is_mapped(torch.frombuffer(value, dtype=torch.uint8), in_memory=("/dev/zero",))
    if (package := get_package(cls := type(value))) in ("queue", "_queue", "threading"):
        return holders.is_shared(value)
    return package not in sys.stdlib_module_names and not is_script_module(cls.__module__) and is_client(value)


class Walk:
    """Finds the places when it is created.

    Args:
        graph: The objects that the carriers have found, whose paths the places keep.
        is_restored: Returns whether the client restores an object.

    Attributes:
        places: All of them, in an order that is the same in every process.
        paths: The path of each object of the set-up, by its ID.
    """

    def __init__(self, graph: ObjectGraph, is_restored: Callable[[object], bool]) -> None:
        self._graph = graph
        self._is_restored = is_restored
        self.places: list[Place] = []
        self.paths: ChainMap[int, str] = ChainMap({}, graph.paths)
        self._scopes = {id(scope.owner): scope for scope in graph.scopes.values() if TABLES not in scope.path}
        self._kinds = {id(value): kind for kind, objects in graph.by_kind.items() for value in objects.values()}
        self._queue: deque[tuple[str, Any, Place | None]] = deque()
        self._untouched: dict[Place, tuple[tuple[Any, ...], list[Any]]] = {}
        """The objects to give to `gc.get_referents` for each place, and its first result."""
        self._datasets = set(map(id, get_ignored_state()))
        seen = {id(MISSING), *self._datasets}
        for scope in graph.scopes.values():  # The other scopes are the attributes of objects that get a place.
            owner = graph.find_owner(scope)
            if scope.path.endswith(TABLES) or (scope.names is not None and isinstance(scope.owner, dict | type)):
                self._add(Place(scope.path, scope, read=Scope.read, scope=scope))
            elif (
                scope.names is None and scope.path.endswith(_TABLE_ENDS) and issubclass(type(owner), nn.Module | Tensor)
            ):
                self._add_object(Place(scope.path, scope.owner, read=dict, scope=scope, ignored=scope.ignored))
        limit = len(graph.objects) + len(graph.scopes) + _MAX_NEW_PLACES
        for root in graph.objects.items():
            self._queue.append((*root, None))
            while self._queue and len(self.places) < limit:
                path, value, parent = self._queue.popleft()
                if id(value) not in seen and not reading.is_constant(value):
                    seen.add(id(value))
                    if id(value) not in graph.paths:
                        self.paths[id(value)] = path
                    with suppress(Exception):  # An object may fail in any way when it is read.
                        self._visit(self.paths[id(value)], value, parent)
        self.touch(())

    def _add(self, place: Place) -> None:
        children = list(place.list_children())
        if place.path in self._graph.data:  # A carrier has its items, unless they are from an extension module.
            children = [each for each in children if _is_opaque(type(each[1]))]
        self._queue.extend((*each, place) for each in children)
        self.places.append(place)

    def _visit(self, path: str, value: Any, parent: Place | None) -> None:
        cls: Any = type(value)
        kind = self._kinds.get(id(value))
        if issubclass(cls, PIPELINE) or tables.is_table(value):
            self._visit_data(path, value, parent)
            return
        scope = self._scopes.get(id(get_table(value))) or self._scopes.get(id(value))
        is_carried = kind in _CARRIED_KINDS or (kind is not None and holders.holds_data(value))
        if is_carried or (kind is None and id(value) in self._graph.paths) or self._is_restored(value):
            return
        if issubclass(cls, nn.Module) and classify_type(cls) is Kind.RESOURCE:  # Each process has its own DDP wrapper.
            return
        if scope is None and (value is _GLOBAL_GENERATOR or reading.may_differ(value) or serves_process(value)):
            return
        ignored: Container[str] = _MODULE_INTERNALS if issubclass(cls, nn.Module) else ()
        if scope is not None:
            ignored = scope.ignored
        elif not is_script_module(cls.__module__):
            ignored = list_caches(value).union(_MODULE_INTERNALS if ignored else ())
        may_be_left_out = kind is Kind.CONTAINER and path in self._graph.library_paths and path not in self._graph.data
        has_body = may_be_left_out or kind not in (Kind.CONTAINER, Kind.TUPLE)
        has_body = has_body and reading.find_native_base(cls) is not None and not reading.may_differ(value)
        has_body = has_body and cls is not memoryview  # The object that it shows has a place.
        is_own = parent.has_own_members if parent else path not in self._graph.library_paths
        self._add_object(Place(path, value, parent, scope=scope, ignored=ignored, has_body=has_body, is_own=is_own))

    def _visit_data(self, path: str, value: Any, parent: Place | None) -> None:
        # Among the tables, only a frame can change in place. Loading may change one that no scope has.
        is_watched = id(value) in self._kinds or (parent is not None and parent.path.endswith(TABLES))
        if tables.is_frame(value) and is_watched:
            self.places.append(Place(path, value, parent, read=lambda _: {}, has_body=True, is_own=True))
        for name, dataset in samples.list_datasets(path, value):
            if id(dataset) not in self._datasets:
                self._datasets.add(id(dataset))
                self.places += [Place(name, dataset, read=f) for f in (samples.read_numbers, samples.read_records)]

    def _add_object(self, place: Place) -> None:
        is_container, table = issubclass(type(place.value), CONTAINERS), get_table(place.value)
        if is_container and not place.has_body and place.read is not dict and table is None:
            place.due_at = math.inf  # A carrier has all of it.
        elif not place.has_body or (is_container and len(place.value) <= reading.MAX_ITEMS):
            self._untouched[place] = (place.value, table, _SEPARATOR), gc.get_referents(place.value, table, _SEPARATOR)
        self._add(place)

    def touch(self, places: Iterable[Place]) -> None:
        """Let `list_touched` return these places from now on, and drop the references to what they have held."""
        for place in places:
            self._untouched.pop(place, None)
        self._touched = [place for place in self.places if place not in self._untouched]
        self._holders = [each for holders, _ in self._untouched.values() for each in holders]
        self._referents = [each for _, referents in self._untouched.values() for each in referents]

    def list_touched(self) -> list[Place]:
        """Return the places that may have changed, without those that still refer to the very same objects."""
        if not have_same_items(gc.get_referents(*self._holders), self._referents):
            pairs = self._untouched.items()
            self.touch([place for place, (own, old) in pairs if not have_same_items(gc.get_referents(*own), old)])
        return self._touched


def _is_opaque(cls: type) -> bool:
    is_known = issubclass(cls, (*CONTAINERS, Tensor)) or get_package(cls) == "numpy"
    return not is_known and reading.find_native_base(cls) is not None
