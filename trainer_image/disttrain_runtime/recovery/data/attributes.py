"""Finds the state that loaders, datasets, samplers and collators keep in their attributes, and puts it back.

That state consists of random generators, numbers that change, such as a count of passes, and short lists that are
shuffled in place. Each is named by its path from the loader, which is the same in every process. A number that never
changes is a setting, and is left alone. This is a guess, so `DataRecorder` verifies the batches that result from it.

The search cannot use `ObjectGraph`, which stops at loaders, datasets and most objects of libraries, and which follows
every global variable of the script. This one enters the former, and takes only generators from the latter.
"""

from __future__ import annotations

import copy
import gc
import inspect
import os
import sys
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from types import FunctionType, GeneratorType, MethodType
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from disttrain_runtime.recovery.data.digests import digest_contents
from disttrain_runtime.recovery.state.stateful import get_state
from disttrain_runtime.recovery.tracking.classes import get_table, read_closure
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, decode_generator, encode_generator

Values = dict[str, Any]
"""By path: a number, a list, the state of a generator as a string, or None for a generator that is not created yet."""

_MAX_OBJECTS = 1000
_MAX_ITEMS = 64
"""Longer containers hold samples, and are not searched."""
_MAX_LIST_ITEMS = 4096
_MAX_LIST_BYTES = 64 * 1024
"""A shuffled list is sent to the other ranks in every step."""
_MAX_GENERATORS = 16
_MAX_ITERATOR_DEPTH = 6
_NUMBERS = (int, float)
_OTHER_MODULES = (
    "accelerate.", "disttrain_runtime.", "logging.", "multiprocessing.", "concurrent.", "asyncio.", "threading.",
    "queue.", "_io.", "fsspec.", "tqdm.", "torch.optim.", "torch.utils.data.dataloader.", "transformers.trainer.",
    "transformers.trainer_callback.", "transformers.training_args.",
    *(f"{package}.{part}." for package in ("lightning.pytorch", "pytorch_lightning")
      for part in ("trainer", "callbacks", "loggers", "strategies")),
)  # fmt: skip
"""A dataset may refer to objects from these modules, but their state belongs to the training loop or the process."""


@dataclass(frozen=True, slots=True)
class _Node:
    path: str
    value: Any
    is_in_stream: bool


@dataclass(frozen=True, slots=True)
class _Slot:
    """An attribute that holds a number, a generator, a list or None."""

    owner: _Node
    attributes: dict[str, Any]
    name: str
    default: Any = None

    def read(self) -> Any:
        return self.attributes.get(self.name, self.default)

    def clear(self, value: Any) -> None:
        """Put the default back, if the attribute still has this value."""
        if self.read() is value:
            self.attributes[self.name] = self.default


class LoaderAttributes:
    """The changing attributes of everything that is reachable from a loader.

    Args:
        excluded: Objects whose state is restored by other means.
    """

    def __init__(self, excluded: Sequence[object] = ()) -> None:
        self._excluded = excluded
        self._slots: dict[str, _Slot] = {}
        self._initial: Values = {}
        self._epoch_start: Values = {}
        self._references: dict[str, tuple[int, dict[str, int]]] = {}
        self._constant: list[tuple[str, dict[str, Any], str, Any]] = []
        self._orders: Values = {}
        """Copies of the lists. They may be long, so `capture` returns only the lists that were shuffled since."""
        self._changing: set[str] = set()
        self._positions: set[str] = set()
        """The numbers that a running iterator advances. They must not be set while it runs."""
        self._caches: set[str] = set()
        """The objects whose numbers may describe something that cannot be restored, such as the shard in memory."""
        self._offsets: Values = {}
        """The numbers that only `load_state_dict` has changed, such as the sample at which a pass starts."""

    def find(self, loader: object) -> None:
        """Search for the attributes. This is too slow to be done in every step."""
        self._slots = {}
        with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
            self._find_slots(loader)
        self._constant = [
            (path, slot.attributes, slot.name, self._initial[path])
            for path, slot in self._slots.items()
            if not isinstance(self._initial[path], list)
        ]
        self._orders = {path: list(slot.read()) for path, slot in self._slots.items() if _is_plain_list(slot.read())}

    def follow_replacements(self, loader: object) -> None:
        """Search again within an epoch, because training may have replaced an object, such as a transform."""
        orders = self._orders
        self.find(loader)
        self._orders |= {path: orders[path] for path in orders.keys() & self._orders.keys()}

    def release(self) -> None:
        """Drop the references to the loader's objects until the next `find`."""
        self._slots, self._constant, self._orders = {}, [], {}

    def _find_slots(self, loader: object) -> None:
        num_generators = 0
        for node in _walk(loader, self._excluded):
            self._detect_cache(node)
            for slot in _list_slots(node):
                path = f"{node.path}.{slot.name}"
                if _is_generator(slot.read()):
                    num_generators += 1
                    if num_generators > _MAX_GENERATORS:
                        continue
                    self._changing.add(path)
                if path not in self._initial:  # This may fail, as for a GPU's generator in a forked worker.
                    self._initial[path] = _encode(slot.read())
                self._slots[path] = slot

    def _detect_cache(self, node: _Node) -> None:
        references = _identify_references(node.value)
        identity, earlier = self._references.get(node.path, (0, {}))
        if identity == id(node.value) and earlier != references:
            self._caches.add(node.path)
        self._references[node.path] = (id(node.value), references)

    @property
    def has_generators(self) -> bool:
        """Whether any object has a random generator of its own."""
        return any(_is_generator(slot.read()) for slot in self._slots.values())

    def read_numbers(self) -> Values:
        """Return all numbers, including the numbers that have not changed."""
        return {path: slot.read() for path, slot in self._slots.items() if type(slot.read()) in _NUMBERS}

    def find_offsets(self, recorded: Values) -> None:
        """Note the changes from loading a state, given the attributes that had changed without it."""
        numbers = self.read_numbers()
        self._offsets = {
            path: numbers[path]
            for path in numbers.keys() - recorded.keys()
            if self._initial[path] == 0 != numbers[path] and _is_sequential(self._slots[path].owner.value)
        }
        self._changing.difference_update(self._offsets)

    def reset_offsets(self) -> None:
        """Keep the next pass from starting at the loaded position again."""
        offsets, self._offsets = self._offsets, {}
        for path in (offsets.keys() - self._changing) & self._slots.keys():
            if self._slots[path].read() is offsets[path]:
                self._write(path, self._initial[path])

    def start_epoch(self) -> None:
        """Remember all values, because it is not known yet which of them the epoch will change."""
        self._epoch_start = {path: _encode(slot.read()) for path, slot in self._slots.items()}
        for path, value in self._epoch_start.items():
            if _is_reordered(value, self._initial[path]):
                self._changing.add(path)

    def get_epoch_start(self) -> Values:
        """Return the values that the changing attributes had at `start_epoch`."""
        paths = sorted(self._changing & self._epoch_start.keys())
        return {path: self._epoch_start[path] for path in paths if self._is_restorable(path, self._epoch_start[path])}

    def capture(self) -> Values:
        """Return the values that can be put back in the middle of an epoch."""
        self._find_changes()
        values: Values = {}
        for path in sorted((self._changing - self._positions) & self._slots.keys()):
            slot = self._slots[path]
            if type(live := slot.read()) in _NUMBERS:
                self._detect_cache(slot.owner)
            if not isinstance(live, list) and self._is_restorable(path, value := _encode(live)):
                values[path] = value
        for path, order in self._orders.items():
            if _is_reordered(live := self._slots[path].read(), order):
                values[path] = list(live)
        return values

    def find_positions(self, before: Values) -> None:
        """Learn which numbers an iterator advances, given the result of `capture` before it loaded a batch."""
        self._find_changes()
        for path in (self._changing - self._positions) & self._slots.keys():
            slot = self._slots[path]
            has_advanced = type(slot.read()) in _NUMBERS and slot.read() != before.get(path, self._initial[path])
            if has_advanced and (slot.owner.is_in_stream or _is_sequential(slot.owner.value)):
                self._positions.add(path)
                before.pop(path, None)

    def _find_changes(self) -> None:
        for path, attributes, name, initial in self._constant:
            if (value := attributes.get(name, initial)) is not initial and path not in self._changing:
                are_numbers = type(value) in _NUMBERS and type(initial) in _NUMBERS
                if (
                    value not in (initial, os.getpid(), self._offsets.get(path))
                    if are_numbers
                    else _is_generator(value)
                ):
                    self._changing.add(path)

    def restore_epoch_start(self, values: Values) -> None:
        """Put back the result of `get_epoch_start`.

        An attribute that has changed only since then gets its initial value.
        """
        self.reset_offsets()
        self._find_changes()
        for path, initial in self._initial.items():
            if path not in values and (path in self._changing or isinstance(initial, list)):
                self._write(path, initial)
                if type(initial) in _NUMBERS:  # Only loading a state may have changed it.
                    self._changing.discard(path)
        self.restore(values)
        self.start_epoch()

    def restore(self, values: Values) -> None:
        """Put back the result of `capture`, which may come from another process."""
        self._changing.update(values)
        for path, value in values.items():
            self._write(path, value)

    def _is_restorable(self, path: str, value: Any) -> bool:
        if (slot := self._slots.get(path)) is None:
            return False
        if isinstance(value, str) or slot.owner.path not in self._caches:
            return True
        return value is not None and _is_sequential(slot.owner.value)  # A new pass rebuilds the rest.

    def _write(self, path: str, value: Any) -> None:
        if not self._is_restorable(path, value):
            return
        slot = self._slots[path]
        live = slot.read()
        if isinstance(value, str) and (live is None or _is_generator(live)):
            slot.attributes[slot.name] = decode_generator(value, live)
        elif _is_reordered(value, live):
            live[:] = value
        elif (type(value) in _NUMBERS and type(live) in _NUMBERS) or (value is None and _is_generator(live)):
            slot.attributes[slot.name] = value


class LoadedStates:
    """Calls `load_state_dict` on loaders, and makes them forget that state when it has served its purpose.

    Many loaders only store the state, and apply it in `__iter__`. Some apply it again in the following epochs, either
    always or unless their iterator was exhausted, which a loop that knows the length never does.
    """

    def __init__(self) -> None:
        self._loads: list[tuple[Any, list[Any], list[_Slot]]] = []

    def load(self, loader: Any, state: Any, apply: Callable[[Any], None] | None = None) -> None:
        """Give a loader or a dataset a copy of a state, through `apply` if that is given."""
        state = copy.deepcopy(state)
        unset = [
            _Slot(node, vars(node.value), name, value)
            for node in _walk(loader, ())
            for name, value in _get_attributes(node.value).items()
            if value is None or value is False
        ]
        parts = [node.value for node in _walk(state, ()) if isinstance(node.value, dict)]
        (apply or loader.load_state_dict)(state)
        # A Hugging Face stream only stores its state, which a dataset may have copied or decoded for it.
        parts += [slot.read() for slot in unset if slot.name == "_starting_state_dict" and slot.read()]
        self._loads.append((loader, parts, [slot for slot in unset if slot.default is None or slot.read() is True]))

    def forget(self, loaders: Sequence[object] | None = None, *, keep_position: bool) -> None:
        """Clear the flags that loading has set, and the attributes that still hold a part of a loaded state.

        Args:
            loaders: The loaders or datasets that are about to start another pass. The default is all.
            keep_position: Whether to keep the loaded states on which the loader's current state depends.
        """
        identities = {id(load[0]) for load in self._loads} if loaders is None else set(map(id, loaders))
        identities |= {id(own) for own, *_ in self._loads if id(getattr(own, "dataset", own)) in identities}
        loads = [load for load in self._loads if id(load[0]) in identities]
        self._loads = [load for load in self._loads if id(load[0]) not in identities]
        parts = [part for _, loaded, _ in loads for part in loaded]
        for loader, _, slots in reversed(loads):
            readers = find_kept_iterators(loader, inspect.GEN_CREATED) if keep_position else {}
            for slot in slots:
                value = slot.read()
                if value is True if slot.default is False else any(value is part for part in parts):
                    if reader := readers.get(id(slot.owner.value)):  # The next pass may go on with this iterator.
                        weakref.finalize(reader, slot.clear, value)
                        continue
                    before = digest_contents(get_state(loader)) if keep_position else None
                    slot.attributes[slot.name] = slot.default
                    if before is not None and not _has_state(loader, before):
                        slot.attributes[slot.name] = value


def _may_hold_iterator(value: Any) -> bool:
    return issubclass(type(value), Iterator) or (type(value) is tuple and len(value) <= _MAX_ITEMS)


def find_kept_iterators(root: object, state: str) -> dict[int, Any]:
    """Return the Python generators that a dataset keeps, by the `id` of each of their variables, such as `self`.

    Args:
        state: Only those are returned for which `inspect.getgeneratorstate` gives this.
    """
    children: list[Any] = []
    with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
        children.extend(child for part in list_parts(root).values() for child in _list_children(part).values())
        inner = children
        for _ in range(_MAX_ITERATOR_DEPTH):  # An iterator such as `map` has no attributes, but refers to its source.
            inner = gc.get_referents(*(each for each in inner if _may_hold_iterator(each)))
            children = children + inner
    return {
        id(argument): child
        for child in children
        if type(child) is GeneratorType and inspect.getgeneratorstate(child) == state
        for argument in inspect.getgeneratorlocals(child).values()
    }


def _has_state(loader: Any, digest: int) -> bool:
    with suppress(Exception):  # `state_dict` may need the attribute that was cleared.
        return digest_contents(get_state(loader)) == digest
    return False


def list_parts(root: object, is_leaf: Callable[[Any], bool] | None = None) -> dict[str, Any]:
    """Return a loader or a dataset, and the objects that it consists of, by their paths.

    With `is_leaf`, it enters neither those objects nor functions, which may lead to unrelated ones.
    """
    is_closed = None if is_leaf is None else lambda value: type(value) in (FunctionType, MethodType) or is_leaf(value)
    parts: dict[str, Any] = {}
    with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
        parts.update((node.path, node.value) for node in _walk(root, (), is_closed))
    return parts


def _walk(root: object, excluded: Sequence[object], is_leaf: Callable[[Any], bool] | None = None) -> Iterator[_Node]:
    queue = deque([_Node("", root, is_in_stream=False)])
    visited = {id(value) for value in (root, *excluded)}
    while queue:
        yield (node := queue.popleft())
        if is_leaf and is_leaf(node.value):
            continue
        is_in_stream = node.is_in_stream or IterableDataset in type(node.value).__mro__
        for name, child in _list_children(node.value).items():
            if len(visited) < _MAX_OBJECTS and id(child) not in visited and _is_searched(child):
                visited.add(id(child))
                queue.append(_Node(f"{node.path}.{name}", child, is_in_stream))


def _is_searched(value: Any) -> bool:
    kind: type = type(value)
    if issubclass(kind, nn.Module):  # A transform has no parameters.
        return next(value.parameters(), None) is None
    if kind in (list, tuple, dict):
        return bool(value)
    is_loader = DataLoader in value.__class__.__mro__  # A wrapper may report another class.
    return is_loader or _is_searched_type(cast(type, kind))


@cache
def _is_searched_type(kind: type) -> bool:
    if issubclass(kind, FunctionType | MethodType) or {Dataset, Sampler} & set(kind.__mro__):
        return True
    if (
        kind.__module__ == "builtins"
        or issubclass(kind, type | type(sys) | Tensor)
        or _is_generator_type(cast(type, kind))
    ):
        return False
    return not any(f"{base.__module__}.".startswith(_OTHER_MODULES) for base in kind.__mro__)


def _list_children(value: Any) -> dict[str, Any]:
    if type(value) in (list, tuple, dict):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {str(key): item for key, item in items} if len(value) <= _MAX_ITEMS else {}
    if isinstance(value, MethodType):
        return {"self": value.__self__, "function": value.__func__}
    if isinstance(value, partial):
        return {"function": value.func, "args": value.args, "keywords": value.keywords}
    if isinstance(value, FunctionType):
        return _list_global_generators(value) | read_closure(value)
    children = dict(_get_attributes(value))
    for name in ("__getitem__", "__iter__", "__call__"):
        if isinstance(method := getattr(type(value), name, None), FunctionType):
            children = _list_global_generators(method) | children
    return children


def _list_global_generators(function: FunctionType) -> dict[str, Any]:
    scope = function.__globals__
    return {name: scope[name] for name in function.__code__.co_names if _is_generator(scope.get(name))}


def _get_attributes(value: Any) -> dict[str, Any]:
    return table if isinstance(table := get_table(value), dict) else {}


def _list_slots(node: _Node) -> Iterator[_Slot]:
    attributes = _get_attributes(node.value)
    defaults = {name: value for name, value in vars(type(node.value)).items() if type(value) in _NUMBERS}
    for name, value in (defaults | attributes).items():
        if value is None or type(value) in _NUMBERS or _is_generator(value) or _is_plain_list(value):
            yield _Slot(node, attributes, name, defaults.get(name))
    for name, value in (children := _list_children(node.value)).items():
        if name not in attributes and _is_generator(value):  # A generator is restored in place, wherever it is.
            yield _Slot(node, children, name)


def _identify_references(value: Any) -> dict[str, int]:
    """Return something that changes when an object replaces or fills one of its other attributes."""
    return {
        name: hash((id(item), len(item) if isinstance(item, list | dict | deque) else 0))
        for name, item in _get_attributes(value).items()
        if item is not None and type(item) not in _NUMBERS and not _is_generator(item)
    }


def _is_sequential(value: Any) -> bool:
    kind = type(value)
    return IterableDataset in kind.__mro__ or (hasattr(kind, "__iter__") and not hasattr(kind, "__getitem__"))


def _is_plain_list(value: Any) -> bool:
    if type(value) is not list or not 1 < len(value) <= _MAX_LIST_ITEMS:
        return False
    return set(map(type, value)) <= {int, str} and len(repr(value)) <= _MAX_LIST_BYTES


def _is_reordered(first: Any, second: Any) -> bool:
    if type(first) is not list or type(second) is not list or len(first) != len(second):
        return False
    with suppress(Exception):  # A list may have been filled with arrays, which cannot be compared.
        return first != second and _is_plain_list(first) and Counter(first) == Counter(second)
    return False


def _is_generator(value: Any) -> bool:
    kind: type = type(value)
    return _is_generator_type(kind) and value is not torch.default_generator


@cache
def _is_generator_type(kind: type) -> bool:
    # A script's subclass could not be created again from its state.
    package = str(kind.__module__).partition(".")[0]
    return package in ("random", "torch", "numpy") and classify_type(kind) is Kind.GENERATOR


def _encode(value: Any) -> Any:
    if _is_generator(value):
        return encode_generator(value)
    return copy.copy(value) if type(value) in _NUMBERS or _is_plain_list(value) else None
