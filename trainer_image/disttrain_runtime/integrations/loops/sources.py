"""`BatchSources`: the iterators and queues from which a loop's body takes batches, and the objects that own them.

```python
class Prefetcher:  # An instance is the owner of its iterator.
    def __init__(self, loader):
        self.batches = iter(loader)
        self.ahead = next(self.batches)

source = Prefetcher(loader)
for step in range(1000):
    train_step(source.take())
```

Each source is named by an expression in the variables of the open frames, such as `source.batches`. Its owners are the
objects along that expression. A new process creates its own sources by running the code before the loop, and moves them
to the position. An owner cannot be replaced by a copy, so the tracker writes its other attributes in place. These
include a batch that it has read ahead.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from queue import Queue
from types import FrameType, FunctionType, GeneratorType
from typing import Any

from torch import nn

from disttrain_runtime.errors import PositionError
from disttrain_runtime.integrations.loops import cursor, expressions, streams, threads
from disttrain_runtime.integrations.loops.cursor import Cursor, LoaderPass
from disttrain_runtime.integrations.loops.layers import Layer, list_layers
from disttrain_runtime.integrations.loops.position import CursorPosition, SourcePositions
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.tracking.classes import get_package, is_buffer, read_attributes
from disttrain_runtime.recovery.tracking.kinds import Kind, classify, classify_type, is_script_module, read_children
from disttrain_runtime.training_calls.frames import read_frame, write_frame
from disttrain_runtime.training_calls.loop_common.variables import list_live_names

_MAX_OBJECTS = 2000
_MAX_ITEMS = 16
_MAX_DEPTH = 4
_Path = tuple[tuple[str, Any], ...]
"""The expression and the value of each object from a variable down to an iterator or a queue."""


class BatchSources:
    """The sources of batches of one training call, apart from the iterators in the headers of its loops.

    Args:
        loaders: The objects that exist before the call, among them its loaders, by their path.

    Attributes:
        live: During a sync point or a load, the objects for `StateRoots.get_live`.
    """

    def __init__(self, loaders: Mapping[str, object]) -> None:
        self._loaders = loaders
        self.live: dict[str, Any] = {}
        self._held: dict[str, Any] = {}
        self._cursors: dict[str, Cursor] = {}
        self._queues: dict[str, Queue[Any]] = {}
        self._positioned: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The generators, queues and threads of the owners so far, by their ID."""
        self._held_loaders: set[int] = set()
        """An owner replaces its pass in each epoch, so all passes over these loaders count as restored."""

    def clear(self) -> None:
        """Drop the references to the program's objects, and let its threads go on."""
        self.live, self._held, self._cursors, self._queues = {}, {}, {}, {}
        threads.resume_all()

    @property
    def cursors(self) -> list[Cursor]:
        """The cursors of the iterators that `locate` has found."""
        return list(self._cursors.values())

    def is_restored(self, value: object) -> bool:
        """Return whether a value is a part of an owner that each process creates by itself."""
        return id(value.loader) in self._held_loaders if type(value) is LoaderPass else id(value) in self._positioned

    def locate(self, frames: Sequence[FrameType], loops: Sequence[Cursor]) -> None:
        """Find the sources, given the cursors of the open loops, and pause their threads until `clear`."""
        paths = list(_find_sources(frames))
        _rename_cursors(frames, paths)
        self._cursors, self._queues, self._held = dict(cursor.named), {}, {}
        for path in paths:
            if self._add_source(*path[-1], loops):
                self._held |= _list_parts(path)
        cursors = [*loops, *self._cursors.values()]
        for feed in filter(None, [*(each.feed for each in cursors), *map(threads.find_feed, self._queues.values())]):
            feed.producer.pause()
        self._collect_live(loops, {text: each.iterator for text, each in self._cursors.items()})

    def _add_source(self, text: str, source: Any, loops: Sequence[Cursor]) -> bool:
        """Include a source in the position unless a cursor does, and return whether it is included now."""
        cursors = [*loops, *self._cursors.values()]
        if (feed := threads.find_feed(source)) is not None:
            if all(each.feed is not feed for each in cursors):
                self._queues[text] = source
            return True
        if any(each.advances(source) for each in cursors):
            return True
        if type(source) is not LoaderPass or source.is_in_thread:
            return False
        if source.loader.persistent_workers and any(each.uses(source.loader) for each in cursors):
            return False  # All passes have the same iterator.
        self._cursors[text] = Cursor.from_pass(text, source)
        return True

    def _collect_live(self, loops: Sequence[Cursor], named: Mapping[str, object]) -> None:
        iterators = {f"loop {index}": each.iterator for index, each in enumerate(loops)} | dict(named)
        self.live = {
            f"{text}/{depth}/{name}": value
            for text, iterator in iterators.items()
            for depth, layer in enumerate(list_layers(iterator))
            for name, value in layer.list_shared().items()
        } | self._held
        for value in self._held.values():
            if type(value) is LoaderPass:
                self._held_loaders.add(id(value.loader))
            elif issubclass(type(value), Queue | threading.Thread | GeneratorType):
                self._positioned[id(value)] = value

    def capture(self) -> SourcePositions:
        """Return the position of the sources that `locate` has found."""
        paths = {id(loader): path for path, loader in self._loaders.items()}
        iterators = {text: each.iterator for text, each in self._cursors.items()}
        return SourcePositions(
            iterators={text: each.capture() for text, each in self._cursors.items()},
            passes={text: paths.get(id(it.loader)) for text, it in iterators.items() if type(it) is LoaderPass},
            streams={t: streams.capture_stream(c.iterator) for t, c in self._cursors.items() if not c.has_loaders},
            queues={text: threads.capture_queue(queue) for text, queue in self._queues.items()},
            held=list(self._held),
        )

    def prepare_load(self, frames: Sequence[FrameType], loops: Sequence[Cursor], target: SourcePositions) -> None:
        """Fill `live` with this process's counterparts of the objects in the result of `capture`."""
        self._held = _evaluate_all(target.held, frames)
        self._collect_live(loops, _evaluate_all(target.iterators, frames))

    def seek(
        self,
        frames: Sequence[FrameType],
        target: SourcePositions,
        checks: RecoveryChecks,
        seek_cursor: Callable[[Cursor, CursorPosition], object],
        on_item: Callable[[], None],
    ) -> None:
        """Move the sources to the result of `capture`.

        Raises:
            PositionError: One of them cannot get there.
        """
        for text, position in target.iterators.items():
            loader = self._loaders.get(target.passes.get(text) or "")
            if loader is not None and _evaluate(text, frames) is None:
                _assign(text, frames, LoaderPass(loader))
            if not isinstance(iterator := _evaluate(text, frames), Iterator):
                lost = f"the position of {text}, which is first created inside the loop"
                checks.add_not_restored(lost, Check.DATA_POSITION)
                continue
            items = cursor.rename(iterator, text)
            if type(iterator) is LoaderPass:
                items = cursor.named[text] = Cursor.from_pass(text, iterator, max_count=position.count)
            elif streams.load_stream(text, iterator, target.streams.get(text, b""), checks):
                items.count = position.count
                continue
            if needs_seek(iterator, has_loaders=position.num_loaders > 0):
                seek_cursor(items, position)
        for text, saved in target.queues.items():
            if not isinstance(queue := _evaluate(text, frames), Queue):
                raise PositionError(f"the queue {text} does not exist yet. Create it before the loop that reads it")
            threads.seek_queue(text, queue, saved, checks, on_item)


def needs_seek(iterator: object, *, has_loaders: bool) -> bool:
    """Return whether an iterator in a variable is advanced. The attributes of the script's own iterator are tracked."""
    return has_loaders or classify(iterator) is not Kind.OBJECT


def list_named_layers(frames: Sequence[FrameType], target: SourcePositions) -> list[Layer]:
    """Return the layers of this process's counterparts of the iterators in the result of `BatchSources.capture`."""
    return [layer for each in _evaluate_all(target.iterators, frames).values() for layer in list_layers(each)]


def _rename_cursors(frames: Sequence[FrameType], paths: Sequence[_Path]) -> None:
    """Give each named cursor a name that is valid in the frames, instead of one in a method, or drop it."""
    texts = {id(path[-1][1]): path[-1][0] for path in paths}
    earlier = dict(cursor.named)
    cursor.named.clear()
    for text, each in earlier.items():
        iterator = each.iterator
        if _evaluate(text, frames) is not iterator:
            if not each.has_loaders or id(iterator) not in texts:
                continue
            text = texts[id(iterator)]
        # A pass counts its batches wherever they are taken.
        cursor.named[text] = Cursor.from_pass(text, iterator) if type(iterator) is LoaderPass else each


def _find_sources(frames: Sequence[FrameType]) -> Iterator[_Path]:
    pending: deque[_Path] = deque()
    for frame in reversed(frames):
        names = list_live_names(frame)
        variables = {name: frame.f_globals[name] for name in sorted(names & frame.f_globals.keys())}
        pending += [(item,) for item in (variables | read_frame(frame, names)).items()]
    seen: set[int] = set()
    while pending and len(seen) < _MAX_OBJECTS:
        text, value = (path := pending.popleft())[-1]
        if id(value) in seen or classify_type(type(value)) in (Kind.VALUE, Kind.TENSOR):
            continue
        if issubclass(type(value), Iterator | Queue):
            if _evaluate(text, frames) is not value:  # A variable of an inner frame has the same name.
                continue
            yield path
        seen.add(id(value))
        with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
            pending += [(item,) for item in _list_function_variables(text, value)]
            pending += [(*path, child) for child in _list_children(text, value)] if len(path) <= _MAX_DEPTH else []


def _list_function_variables(text: str, function: Any) -> Iterator[tuple[str, Any]]:
    if type(function) is FunctionType and is_script_module(function.__module__):
        table = function.__globals__
        yield from ((f"{text}.__globals__[{n!r}]", table[n]) for n in function.__code__.co_names if n in table)
        for index, cell in enumerate(function.__closure__ or ()):
            yield f"{text}.__closure__[{index}].cell_contents", cell.cell_contents


def _list_children(text: str, value: Any) -> list[tuple[str, Any]]:
    cls = type(value)
    if cls in (dict, list, tuple) and len(value) <= _MAX_ITEMS:
        return [(f"{text}[{key!r}]", item) for key, item in read_children(value).items() if type(key) in (int, str)]
    is_object = classify_type(cls) in (Kind.OBJECT, Kind.FOREIGN) or issubclass(cls, threading.Thread)
    if not is_object or (issubclass(cls, nn.Module) and get_package(cls) == "torch"):
        return []
    return [(f"{text}.{name}", item) for name, item in read_attributes(value).items() if name.isidentifier()]


def _list_parts(path: _Path) -> dict[str, Any]:
    """Return a source, its owners, and their members that belong to this process, such as a CUDA stream."""
    parts = dict(path)
    for text, value in (child for owner in path[:-1] for child in _list_children(*owner)):
        cls = type(value)
        may_have_batches = is_buffer(cls) or get_package(cls) == "concurrent"
        fills_queue = cls is LoaderPass and value.is_in_thread and isinstance(path[-1][1], Queue)
        if fills_queue or (classify_type(cls) in (Kind.RESOURCE, Kind.FUNCTION) and not may_have_batches):
            parts[text] = value
    return parts


def _evaluate_all(texts: Iterable[str], frames: Sequence[FrameType]) -> dict[str, object]:
    return {text: value for text in texts if (value := _evaluate(text, frames)) is not None}


def _get_variable(text: str) -> str:
    return text.partition(".")[0].partition("[")[0]


def _evaluate(text: str, frames: Sequence[FrameType]) -> object:
    """Return the value of a name with attributes in the innermost frame that has it, or None."""
    for frame in reversed(frames):
        with suppress(Exception):
            return expressions.evaluate(text, frame.f_globals | read_frame(frame, [_get_variable(text)]))
    return None


def _assign(text: str, frames: Sequence[FrameType], value: object) -> None:
    """Assign to a name with attributes in the innermost frame that uses it, if possible."""
    name = _get_variable(text)
    frame = next((frame for frame in reversed(frames) if name in list_live_names(frame)), None)
    if frame is not None and name == text:
        write_frame(frame, {name: value})
    elif frame is not None:
        with suppress(Exception):  # Its owner may not exist either.
            expressions.assign(text, frame.f_globals | read_frame(frame, [name]), value)
