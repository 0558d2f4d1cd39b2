"""`LibraryGenerators`: carries the random number generators that imported modules keep in their global variables.

    _TRACKER.states["dropout"] = torch.cuda.get_rng_state()  # As in Megatron Core and DeepSpeed.

No root leads to them, so the modules are searched. That happens only at the start and at some snapshots.

Libraries also draw names and IDs, which must not repeat. Such a generator is seeded by the system, so two processes
begin training with different states. A generator of Python with that property is left alone.
"""

from __future__ import annotations

import random
import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass
from enum import Enum
from functools import partial
from itertools import compress
from types import ModuleType, SimpleNamespace
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.adapters import get_ignored_state
from disttrain_runtime.recovery.tracking.classes import cache_by_class, get_package, is_service
from disttrain_runtime.recovery.tracking.kinds import Kind
from disttrain_runtime.system.user_code import OWN_PACKAGES

Place = tuple[Any, ...]
"""The name of a module, followed by attributes, keys and indices."""
_SKIPPED_PACKAGES = frozenset({
    *sys.stdlib_module_names, *kinds.FRAMEWORKS, *OWN_PACKAGES, "__main__", "__mp_main__", "numpy", "scipy",
    "pandas", "sympy",
})  # fmt: skip
"""They are large and train with the default generators. The tracker searches the main module."""
_OPAQUE_CLASSES = (ModuleType, nn.Module, Enum)
_MAX_DEPTH = 4
_MAX_ITEMS = 64
_SEARCH_INTERVAL = 32
"""The most reads between two searches for generators that training has created."""
_CUDA_STATE_BYTES = 16
_GENERATOR_NAME = re.compile(r"rng|random|generator", re.IGNORECASE)
_ID_NAME = re.compile(r"(?<![a-z])(name|u?u?id|te?mp)s?(?![a-z])", re.IGNORECASE)
_STATE_TENSOR = "state "


@dataclass(frozen=True, slots=True)
class _Saved:
    """A generator's state, and a digest of its state before training, which is empty if it did not exist then."""

    place: Place
    state: str
    initial: str


class LibraryGenerators:
    """The generators of this process. Create it before the first step.

    Args:
        tracked: The IDs of objects that are restored by other means.
    """

    def __init__(self, tracked: Collection[int]) -> None:
        self._tracked = tracked
        self._places = self._search()
        self._initial = {place: _digest(_read_state(place)) for place in self._places}
        self._pending: dict[Place, _Saved] = {}
        """The loaded states whose modules this process has not imported yet."""
        self._num_reads = 0

    def _search(self) -> list[Place]:
        default = getattr(random.getstate, "__self__", None)
        found = find_generators({id(default), *map(id, get_ignored_state())})
        return [place for place in found if type(v := _resolve(place)) is Tensor or id(v) not in self._tracked]

    def read(self) -> list[Any]:
        """Return the states as JSON values."""
        self._num_reads += 1
        if self._num_reads.bit_count() == 1 or self._num_reads % _SEARCH_INTERVAL == 0:
            self._places = list(dict.fromkeys([*self._places, *self._search()]))
        states = {place: state for place in self._places if (state := _read_state(place))}
        saved = [_Saved(place, state, self._initial.get(place, "")) for place, state in states.items()]
        return [astuple(each) for each in (*saved, *self._pending.values())]

    def write(self, rows: list[Any]) -> list[str]:
        """Load the result of `read`, and return the names of the generators for which this process has no place."""
        lost = []
        for place, *fields in rows:
            saved = _Saved(tuple(place), *fields)
            if self._may_draw_ids(saved):
                continue
            if place[0] not in sys.modules:
                self._pending[saved.place] = saved
                when_imported(place[0], partial(self._write_pending, saved.place))
            elif not self._write(saved) and _digest(saved.state) != saved.initial and not _is_python(saved):
                lost.append(_format_place(saved.place))
        return lost

    def _may_draw_ids(self, saved: _Saved) -> bool:
        if saved.initial == self._initial.get(saved.place):  # Any restart of the script repeats its numbers.
            return False
        return (_is_python(saved) and bool(saved.initial)) or bool(_ID_NAME.search(_format_place(saved.place)))

    def _write_pending(self, place: Place, _module: object) -> None:
        # Nothing shows whether the import has given a generator of Python a seed.
        if (saved := self._pending.pop(place, None)) and not _is_python(saved):
            self._write(saved)

    def _write(self, saved: _Saved) -> bool:
        place = saved.place
        if _read_state(place) != saved.state:
            with suppress(LookupError, TypeError, ValueError, AttributeError, RuntimeError):
                _write_state(place, saved.state)
        if place not in self._places:
            self._places.append(place)
        return _read_state(place) == saved.state


def find_generators(ignored: Collection[int]) -> list[Place]:
    """Return the places of generators and of their state tensors, without entering the objects with `ignored` IDs."""
    modules = [item for item in list(sys.modules.items()) if item[0].partition(".")[0] not in _SKIPPED_PACKAGES]
    tables = {name: _read_members(module) for name, module in modules if issubclass(type(module), ModuleType)}
    sources = _list_source_ids()
    users = {name for name, table in tables.items() if not sources.isdisjoint(map(id, table.values()))}
    found: list[Place] = []
    seen = set(ignored)

    @cache_by_class
    def is_holder(cls: type) -> bool:
        if cls is Tensor or kinds.classify_type(cls) is Kind.GENERATOR:
            return True
        return _is_searched(cls) and cls.__module__ in users

    for name in sorted(tables):
        with suppress(Exception):
            # Most modules cannot create a generator, and their classes and tables would take most of the time.
            found.extend(_search_members((name,), tables[name], _is_searched if name in users else is_holder, seen))
    return found


def _search_members(
    place: Place, members: Mapping[Any, Any], accepts: Callable[[type], bool], seen: set[int]
) -> Iterator[Place]:
    for key, value in compress(members.items(), map(accepts, map(type, members.values()))):
        if id(value) in seen or type(key) not in (str, int) or str(key).endswith("__"):
            continue
        if issubclass(type(value), type) and vars(value).get("__module__") != place[0]:
            continue
        if _is_generator(value) or _is_state_tensor(value, (*place, key)):
            yield (*place, key)
        elif len(place) < _MAX_DEPTH:
            seen.add(id(value))
            with suppress(Exception):  # A proxy can raise anything when it is read.
                yield from _search_members((*place, key), _read_members(value), _is_searched, seen)


def _list_source_ids() -> set[int]:
    """Return the IDs of the modules, classes and functions that a module imports in order to create a generator."""
    sources = [random, random.Random, torch, torch.cuda, torch.Generator]
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        sources += [sys.modules["numpy"], numpy_random]
        sources += [numpy_random.default_rng, numpy_random.Generator, numpy_random.RandomState]
    return set(map(id, sources))


@cache_by_class
def _is_searched(cls: type) -> bool:
    if cls in (Tensor, SimpleNamespace) or issubclass(cls, dict | list | tuple | type):
        return True
    if kinds.classify_type(cls) is Kind.GENERATOR:
        return True
    return not (get_package(cls) in _SKIPPED_PACKAGES or is_service(cls) or issubclass(cls, _OPAQUE_CLASSES))


def _read_members(owner: Any) -> Mapping[Any, Any]:
    members = kinds.read_children(owner, _MAX_ITEMS + 1)
    return {} if issubclass(type(owner), dict | list | tuple) and len(members) > _MAX_ITEMS else members


def _is_generator(value: object) -> bool:
    return kinds.classify_type(type(value)) is Kind.GENERATOR


def _is_state_tensor(value: object, place: Place) -> bool:
    if type(value) is not Tensor or value.dtype is not torch.uint8 or not value.is_cpu:
        return False
    if value.shape == (_CUDA_STATE_BYTES,):  # A lookup table may have this size too.
        return bool(_GENERATOR_NAME.search(_format_place(place)))
    return value.shape == torch.default_generator.get_state().shape


def _resolve(place: Place) -> Any:
    value: Any = sys.modules.get(place[0])
    for key in place[1:]:
        value = dict.get(value, key) if issubclass(type(value), dict) else _read_members(value).get(key)
    return value


def _read_state(place: Place) -> str:
    """Return the state at a place, or an empty string if there is none."""
    value = _resolve(place)
    if _is_state_tensor(value, place):
        return _STATE_TENSOR + to_bytes(value).hex()
    with suppress(Exception):  # A library's subclass may have no state.
        return kinds.encode_generator(value) if _is_generator(value) else ""
    return ""


def _write_state(place: Place, state: str) -> None:
    owner, current = _resolve(place[:-1]), _resolve(place)
    if state.startswith(_STATE_TENSOR):
        value = from_bytes(bytes.fromhex(state.removeprefix(_STATE_TENSOR)))
    elif (value := kinds.decode_generator(state, current)) is current:
        return
    if isinstance(owner, dict | list):
        owner[place[-1]] = value
    else:
        setattr(owner, place[-1], value)


def _is_python(saved: _Saved) -> bool:
    return saved.state.startswith("python ")


def _digest(state: str) -> str:
    return xxhash.xxh3_64_hexdigest(state.encode())


def _format_place(place: Place) -> str:
    return ".".join(map(str, place))
