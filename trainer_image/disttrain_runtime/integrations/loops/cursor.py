"""`Cursor`: the position of any iterator, to which the same iterator of another process can be advanced.

```python
for epoch in range(10):
    # At batch 500, a recovery takes 500 items from `enumerate`, but the loader loads only the last two.
    for index, batch in enumerate(tqdm(loader)):
        train_step(batch)
```

The iterator is advanced by its own code, so `enumerate`, a progress bar or a framework's wrapper all get to the same
state. That is fast, because the data loaders behind it do not load anything meanwhile. Each jumps to its recorded batch
through its `DataRecorder`, which verifies it, and until then yields a placeholder.
"""

from __future__ import annotations

import copy
import gc
import itertools
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from types import GeneratorType
from typing import Any, cast

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.errors import PositionError
from disttrain_runtime.integrations.loops import threads
from disttrain_runtime.integrations.loops.position import CursorPosition, LoaderPosition
from disttrain_runtime.rank.checks import Check, Deviation, RecoveryChecks
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.recovery.data.digests import BatchDigests
from disttrain_runtime.recovery.data.passes import Method, Shift, is_stream_without_state
from disttrain_runtime.recovery.data.recorder import (
    DataRecorder,
    EpochSource,
    Match,
    Resumed,
    compare_batches,
    find_length,
)
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.compiler import disable_dynamo
from disttrain_runtime.torch_compat.data import (
    LOADER_ITERATOR,
    NEXT_DATA,
    count_yielded,
    get_indices,
    has_own_iterators,
    is_standard_class,
    is_torchdata_loader,
)
from disttrain_runtime.torch_compat.pytree import tree_leaves, tree_map
from disttrain_runtime.training_calls.loop_common.recording import is_recording_suspended, suspend_recording

_MAX_RECORDED_ITEMS = 16
"""If a step takes more items without tensors from one iterator, they are tokens or samples and are only counted."""
_MAX_HELD_BATCHES = 512
_WATCHED_PLACEHOLDERS = 16
_STALE_PLACEHOLDERS = 2
"""How many may outlive a seek without being used, as in the tuple that `enumerate` reuses."""
_LOADER_INPUTS = ("dataset", "sampler", "batch_sampler", "collate_fn", "worker_init_fn")
"""The attributes that a loader passes to its iterator."""
KEEP_FIX = "Iterate over the loader again instead of storing its batches, as itertools.cycle does"
_SEED_FIX = "The likely cause is data that is split or shuffled without a seed, so set one before the data is created"
_ALONE = SoloGroup(0, 1, torch.device("cpu"))
_UNUSED_CHECKS = RecoveryChecks(Reporter(None, time.monotonic), require_exact=False)
"""A loader may be older than any training call, and only a recorder that resumes has outcomes."""

is_training = False
"""Whether a training call is open."""
step_counts: dict[str, int] = {}
"""How often the current step has passed each name to `next`."""
named: dict[str, Cursor] = {}
"""The cursors of the iterators that the program passes to `next`, by the text of that argument."""
inherited: dict[str, list[tuple[bytes, RecoveryChecks]]] = {}
"""After a position was lost, the arguments of `LoaderPass.inherit` for the loaders of the next cursor with each key."""
_active: list[Cursor] = []
"""The cursors that are inside `next`, innermost last."""
_recorders: dict[int, DataRecorder] = {}
"""The latest recorder of each loader that a cursor has used, which knows the changes of earlier epochs."""
_main_thread: int | None = None
"""The ID of the main thread, or None in a child process."""

_ITERATE = Patch("torch.utils.data:DataLoader.__iter__", feature=Feature.LOOPS, scope=Scope.PROCESS)
_CREATE_SUBCLASS = Patch("torch.utils.data:DataLoader.__init_subclass__", feature=Feature.LOOPS, scope=Scope.PROCESS)


def install() -> None:
    """Record each pass over a `DataLoader` in this process."""
    global _main_thread
    if _main_thread is None:
        threads.install(lambda feed: bool(_active) and _active[0].claim(feed))
    _main_thread = threading.main_thread().ident
    os.register_at_fork(after_in_child=_forget_main_thread)
    classes: list[type[DataLoader[Any]]] = [DataLoader]
    for cls in classes:
        classes += [each for each in cls.__subclasses__() if each not in classes]
        _record_passes(cls)

    def init_subclass(cls: type[DataLoader[Any]], /, **options: Any) -> None:
        super(DataLoader, cls).__init_subclass__(**options)
        _record_passes(cls)

    _CREATE_SUBCLASS.replace(lambda _: classmethod(init_subclass))


def _record_passes(cls: type[DataLoader[Any]]) -> None:
    if not has_own_iterators(cls):
        return

    def begin_pass(iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        # A subclass's generator calls its base class only at the first batch, when the pass has long been opened.
        if _main_thread is None or is_recording_suspended(loader) or cls is not _find_iterating_class(loader):
            return iterate(loader)
        if _is_main_thread():
            return LoaderPass(loader)
        with threads.call_loader(_create_thread_cursor):
            return LoaderPass(loader)

    _ITERATE.install(begin_pass, owner=cls)


def open_loader(loader: Any) -> Iterator[Any]:
    """Return the real iterator of a loader, without the wrapper that a subclass may add."""
    with suspend_recording(loader):
        return _find_iterating_class(loader).__iter__(loader)


def _find_iterating_class(loader: Any) -> type[DataLoader[Any]]:
    return next(filter(has_own_iterators, type(loader).__mro__))


def _is_main_thread() -> bool:
    return threading.get_ident() == _main_thread


def _create_thread_cursor() -> Cursor:
    return Cursor("a thread that loads batches", iter(()))


def _get_reader() -> Cursor | None:
    """Return the cursor for which the current thread takes batches."""
    if _is_main_thread():
        return _active[0] if _active else None
    return cast("Cursor | None", threads.get_positions())


def _exclude_time(reader: Cursor | None, began: float) -> None:
    if reader is not None:
        reader.seek_seconds -= time.perf_counter() - began


def _forget_main_thread() -> None:
    global _main_thread
    _main_thread = None


def inherit_now(key: str, iterable: Iterable[Any]) -> None:
    """Apply `inherited` to a loop that will not run, because the code before its next run may build on that."""
    if inherited.get(key):
        rng = capture_rng()
        next(Cursor(key, iter(iterable)), None)  # Only a batch shows which loaders are behind it.
        restore_rng(rng)


def advance_named(next_: Callable[..., Any], text: str, iterator: Any, *default: Any) -> Any:
    """Do as `next`, and count the item. An iterator that another cursor advances is part of that one."""
    advance = _advance_uncompiled if torch.compiler.is_dynamo_compiling() else _advance
    return advance(next_, text, iterator, default)


def _advance(next_: Callable[..., Any], text: str, iterator: Any, default: tuple[Any, ...]) -> Any:
    if next_ is not next or _active or not _is_main_thread():
        return next_(iterator, *default)
    if (cursor := named.get(text)) is None or cursor.iterator is not iterator:
        if not isinstance(iterator, Iterator):
            return next_(iterator, *default)
        cursor = _find_named(iterator) or rename(iterator, text)
    if is_training:
        count = step_counts[text] = step_counts.get(text, 0) + 1
        if count <= _MAX_RECORDED_ITEMS or cursor.has_batches:
            return next(cursor, *default)
    try:
        return cursor.count_next()
    except StopIteration:
        if not default:
            raise
        return default[0]


_advance_uncompiled = disable_dynamo(_advance)


def rename(iterator: Iterator[Any], text: str) -> Cursor:
    """Return the cursor of an iterator, which is new if it had none, and keep it in `named` under this name."""
    cursor = _find_named(iterator) or Cursor(text, iterator, is_owner=False)
    for name in [name for name, each in named.items() if each is cursor or each.is_dropped]:
        del named[name]
    other = named.get(text)
    if other is not None and other.has_loaders and type(other.iterator).__weakrefoffset__:
        named[f"{text} {id(other)}"] = other  # Several owners of one class use the same name.
    named[text] = cursor
    return cursor


def _find_named(iterator: object) -> Cursor | None:
    return next((cursor for cursor in named.values() if cursor.iterator is iterator), None)


@dataclass(slots=True)
class _LoaderUse:
    """The passes that one cursor has made over one loader, and the passes that a seek has yet to replay."""

    get_current: Callable[[], Any]
    lengths: list[int] = field(default_factory=list)
    """The number of batches of each earlier pass."""
    replay: _Replay | None = None
    items: deque[int] = field(default_factory=lambda: deque(maxlen=_MAX_HELD_BATCHES))
    """For each batch of the cursor's last two items, the index of that item. The iterator may still hold these."""

    def count_batch(self, item: int) -> int:
        """Note that a batch is taken for an item, and return how many of the last batches a seek has to load."""
        self.items.append(item)
        while self.items[0] < item - 1:
            self.items.popleft()
        return max(2, len(self.items))

    @property
    def current(self) -> LoaderPass:
        return cast(LoaderPass, self.get_current())


@dataclass(slots=True)
class _Replay:
    lengths: list[int]
    recorder: DataRecorder
    iterator: Iterator[Any]
    batches: list[Any]
    rngs: list[bytes]
    """The global generators after the load of each of `batches`."""
    offset: int
    start: int
    first_batches: Sequence[Any]
    placeholders: list[list[weakref.ref[Any]]] = field(default_factory=list)
    """The parts of each recent placeholder."""

    def create_placeholder(self) -> Any:
        parts = []

        def copy_part(part: Any) -> Any:
            if hasattr(part, "__dict__") and hasattr(part, "__weakref__") and not callable(part):
                part = part.detach() if isinstance(part, torch.Tensor) else copy.copy(part)
                parts.append(weakref.ref(part))
            return part

        self.placeholders = [*self.placeholders[-_WATCHED_PLACEHOLDERS:], parts]
        return tree_map(copy_part, self.batches[0])


def _list_alive(placeholders: Sequence[Sequence[weakref.ref[Any]]]) -> list[Any]:
    return [part for parts in placeholders for reference in parts if (part := reference()) is not None]


class LoaderPass:
    """Stands for the iterator of a `DataLoader`."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader
        self.length = find_length(loader)
        self.count = 0
        self.is_in_thread = False
        self.start = 0
        """How many batches the loader has left out by itself, because the program has loaded its state."""
        self._inputs = {name: vars(loader)[name] for name in _LOADER_INPUTS if name in vars(loader)}
        earlier = _recorders.get(id(loader))
        self.recorder = earlier.fork() if earlier else DataRecorder(_UNUSED_CHECKS)
        self.iterator: Iterator[Any] | None = None
        if (reader := _get_reader()) is None or not reader.is_replaying(loader):
            began = time.perf_counter()
            self.recorder.start_epoch(loader)
            self.iterator = open_loader(loader)
            _exclude_time(reader, began)
            self.start = count_yielded(self.iterator)

    def reopen(self) -> Iterator[Any]:
        """Return a new real iterator. A subclass may have replaced the loader's inputs just for this pass."""
        attributes = vars(self.loader)
        replaced = {name: attributes.get(name) for name, old in self._inputs.items() if attributes.get(name) is not old}
        attributes.update(self._inputs)
        try:
            return open_loader(self.loader)
        finally:
            attributes.update(replaced)

    def inherit(self, record: bytes, checks: RecoveryChecks) -> None:
        """Give the loader what training had assigned to it in a record, which the sampler and the workers must see."""
        if self.recorder.inherit(self.loader, record, checks) and not self.count:
            self.iterator = None  # This ends its workers, unless they are persistent.
            self.recorder.start_epoch(self.loader)
            self.iterator, self.length = self.reopen(), find_length(self.loader)

    def remember(self) -> None:
        """Keep the recorder for the loader's next pass."""
        key = id(self.loader)
        if key not in _recorders:
            weakref.finalize(self.loader, _recorders.pop, key, None)
        _recorders[key] = self.recorder

    def __del__(self) -> None:
        if "recorder" in vars(self):  # `_recorders` must not keep the dataset and the persistent workers alive.
            self.recorder.release()

    def __iter__(self) -> LoaderPass:
        return self

    def __len__(self) -> int:
        return len(self.loader)

    def __getattr__(self, name: str) -> Any:
        return self.__next__ if name == NEXT_DATA else getattr(vars(self).get("iterator"), name)

    def __next__(self) -> Any:
        if _is_main_thread() or _main_thread is None:
            return self._take()
        self.is_in_thread = True
        with threads.call_loader(_create_thread_cursor):
            return self._take()

    def _take(self) -> Any:
        reader = _get_reader()
        use = reader.find_use(self) if reader is not None else None
        num_kept = use.count_batch(_active[0].count) if use is not None and _is_main_thread() else 2
        if use is not None and use.replay is not None:
            return self._replay(use, use.replay)
        assert self.iterator is not None
        began = time.perf_counter()
        self.recorder.begin_load()
        try:
            batch = next(self.iterator)
            self.recorder.num_kept = num_kept
            self.recorder.end_load(batch)
        finally:
            _exclude_time(reader, began)
        if reader is not None:
            reader.note_load()
        self.count += 1
        if use is not None:
            self.remember()
        return batch

    def _replay(self, use: _LoaderUse, replay: _Replay) -> Any:
        is_last_pass = len(use.lengths) >= len(replay.lengths)
        remaining = (
            replay.recorder.batches - replay.offset if is_last_pass else replay.lengths[len(use.lengths)]
        ) - self.count
        if remaining <= 0 and is_last_pass:
            self.finish_replay(use, replay)
            return next(self)
        if remaining <= 0:
            raise StopIteration
        self.count += 1
        if remaining <= len(replay.rngs):  # An iterator that reads ahead may augment the batch that it holds back.
            restore_rng(replay.rngs[-remaining])
        if remaining <= len(replay.batches):
            return replay.batches[-remaining]
        is_first = is_last_pass and self.count <= len(replay.first_batches)
        return replay.first_batches[self.count - 1] if is_first else replay.create_placeholder()

    def finish_replay(self, use: _LoaderUse, replay: _Replay) -> None:
        """Continue with the iterator that is at the recorded batch."""
        use.replay = None
        self.iterator = replay.iterator
        self.recorder = replay.recorder
        self.start = replay.start
        self.length = None if self.length is None else self.length + replay.offset
        self.recorder.finish_resume()
        self.remember()


class Cursor:
    """An iterator that counts its items.

    Args:
        is_owner: If False, the iterator ends when the program drops it, provided that it supports weak references.
        key: Identifies the cursor in `inherited`, if its name does not.

    Attributes:
        name: The iterator, as messages name it.
        count: The number of items so far.
        has_batches: Whether the items come from a loader, or the last one had tensors.
        has_optimizers: Whether the last item had an optimizer and no batch.
        has_advanced: Whether an item has been taken during a training call.
        seek_seconds: The time that the items so far have taken, without the time of loaders that a seek skips.
        starts_late: Whether a seek has found that the program has left out items that cannot be put back.
        feed: The queue from which the iterator has last taken a batch of another thread.
    """

    def __init__(self, name: str, iterator: Iterator[Any], *, is_owner: bool = True, key: str = "") -> None:
        self.name, self._key = name, key or name
        self.count = 0
        uses: dict[int, _LoaderUse] = {}
        self._uses = uses
        is_weak = not is_owner and type(iterator).__weakrefoffset__
        self._get_iterator = weakref.ref(iterator, lambda _: uses.clear()) if is_weak else lambda: iterator
        self._number: int | None = None
        """The last item, if the items count upward. A program that resumes by itself starts such a loop elsewhere."""
        self._stride = 0
        self.has_batches = self.has_optimizers = self.has_advanced = self.starts_late = False
        self.seek_seconds = 0.0
        self._counters = _read_counters(iterator)
        """The initial attributes of an iterator that only counts. The attributes that change are its position."""
        self._digests: BatchDigests | None = None
        self._unrecorded: Any = None
        """The last item, if `count_next` has taken it during training."""
        self._first_rng = self._last_rng = b""
        self._unread: list[LoaderPosition] = []
        """During a seek, the records of the loaders that the iterator has not asked for a batch yet."""
        self._start_replay: Callable[[LoaderPass, LoaderPosition], _Replay] | None = None
        self._offset = 0
        self._must_match = False
        self._has_passed = False
        """Whether a seek has loaded a batch that follows the recorded ones."""
        self._put_back: list[Any] = []
        self._placeholders: list[list[weakref.ref[Any]]] = []
        self.feed: threads.Feed | None = None
        self._num_feeds = 0

    @classmethod
    def from_pass(cls, name: str, batches: LoaderPass, max_count: int | None = None) -> Cursor:
        """Return a cursor that has counted the batches of a pass. Before a seek, give its goal as the maximum."""
        cursor = cls(name, batches, is_owner=False)
        cursor.count = batches.count = batches.count if max_count is None else min(batches.count, max_count)
        cursor.has_batches = True
        cursor.find_use(batches)
        return cursor

    @property
    def is_dropped(self) -> bool:
        """Whether the program has dropped the iterator."""
        return self._get_iterator() is None

    @property
    def has_loaders(self) -> bool:
        """Whether the items come from data loaders."""
        return bool(self._uses or self.feed)

    def advances(self, iterator: object) -> bool:
        """Return whether this is the cursor's iterator, or the pass of a loader behind it."""
        return iterator is self.iterator or any(use.current is iterator for use in self._uses.values())

    def claim(self, feed: threads.Feed) -> bool:
        """Note that the iterator has taken an item from a feed, and return True."""
        self._num_feeds += feed is not self.feed
        self.feed = feed
        return True

    @property
    def iterator(self) -> Iterator[Any]:
        """The program's iterator, or an empty one after the program has dropped it."""
        iterator = self._get_iterator()
        return iter(()) if iterator is None else iterator

    def __iter__(self) -> Cursor:
        return self

    def __next__(self) -> Any:
        is_plain = not self._uses and self._number is None
        rng = capture_rng() if is_plain else b""
        item = self._take()
        self._first_rng = self._first_rng if self.count > 1 else rng
        self._last_rng = rng
        self._unrecorded = None
        self._count_number(item)
        if self._placeholders:
            alive = set(map(id, _list_alive(self._placeholders)))
            self._refuse_placeholders([part for part in tree_leaves(item) if id(part) in alive])
            self._placeholders = self._placeholders if alive else []
        parts = [] if self._uses else tree_leaves(item)
        self.has_batches = bool(self._uses) or any(isinstance(part, torch.Tensor) for part in parts)
        self.has_optimizers = not self.has_batches and any(issubclass(type(part), Optimizer) for part in parts)
        self._digests = BatchDigests(item) if not self._uses and self._number is None else None
        if self._digests is not None:
            self.note_load()
        return item

    def count_next(self) -> Any:
        """Return the next item without recording the generators or a digest, which may take longer than the item."""
        item = self._take()
        self._digests = None
        self._last_rng = b""
        if not is_training:  # Each process takes this item again before its loop.
            self._number = self._unrecorded = None
        else:
            self._count_number(item)
            self._unrecorded = item
        return item

    def _refuse_placeholders(self, kept: Sequence[object]) -> None:
        if kept:
            raise PositionError(f"{self.name} keeps batches for later, and these cannot be restored. {KEEP_FIX}")

    def _count_number(self, item: object) -> None:
        last, self._number = self._number, None
        if type(item) is int and self.count == 1:
            self._number = item
        elif type(item) is int and last is not None and item > last and self._stride in (0, item - last):
            self._number, self._stride = item, item - last

    def _take(self) -> Any:
        _active.append(self)
        began = time.perf_counter()
        try:
            item = self._put_back.pop() if self._put_back else next(self.iterator)
        finally:
            _active.pop()
        self.seek_seconds += time.perf_counter() - began
        self.has_advanced |= is_training
        self.count += 1
        return item

    def note_load(self) -> None:
        """Note that a new batch has been loaded, which a seek should not do."""
        self._has_passed |= self._start_replay is not None

    def uses(self, loader: object) -> bool:
        """Return whether the iterator has taken a batch from a loader."""
        return id(loader) in self._uses

    @property
    def keeps_batches(self) -> bool:
        """Whether the iterator is known to yield stored batches, which a seek cannot restore."""
        return bool(self._uses) and isinstance(self.iterator, itertools.cycle)

    @property
    def reads_stream_again(self) -> bool:
        """Whether a seek must read a stream from the start of its pass, because nothing else holds its position."""
        return any(is_stream_without_state(use.current.loader) for use in self._uses.values())

    @property
    def counts_upward(self) -> bool:
        """Whether the items are increasing integers."""
        return self._number is not None

    def is_replaying(self, loader: object) -> bool:
        """Return whether a new pass over a loader only has to yield placeholders."""
        use = self._uses.get(id(loader))
        return use is not None and use.replay is not None

    def find_use(self, current: LoaderPass) -> _LoaderUse:
        """Note that the iterator takes a batch from this pass."""
        get_current = weakref.ref(current) if current is self.iterator else lambda: current
        if (use := self._uses.get(id(current.loader))) is None:
            use = self._uses[id(current.loader)] = _LoaderUse(get_current)
            if self._unread and self._start_replay is not None:
                use.replay = self._start_replay(current, self._unread.pop(0))
            elif records := inherited.get(self._key):
                current.inherit(*records.pop(0))
        elif use.current is not current:
            use.lengths.append(use.current.count)
            use.get_current = get_current
        return use

    def capture_loaders(self) -> list[LoaderPosition]:
        """Return the position of each loader, or nothing while one of them yields placeholders."""
        if any(use.replay is not None for use in self._uses.values()):
            return []
        return [
            LoaderPosition(
                lengths=list(use.lengths),
                length=use.current.length,
                record=use.current.recorder.capture(),
                start=use.current.start,
            )
            for use in self._uses.values()
        ]

    def replay_loaders(self, saved: list[LoaderPosition], checks: RecoveryChecks, on_item: Callable[[], None]) -> None:
        """Let the loaders yield placeholders up to the result of `capture_loaders`, if all of them are in use."""
        if len(saved) == len(self._uses):
            for use, record in zip(self._uses.values(), saved, strict=True):
                use.replay = self._resume_loader(use.current, record, checks, on_item)

    def capture(self) -> CursorPosition:
        """Return the position of the iterator."""
        if self._unrecorded is not None and not self._uses:
            self._digests = BatchDigests(self._unrecorded)
        self._unrecorded = None
        return CursorPosition(
            count=self.count,
            number=self._number,
            stride=self._stride,
            counters={n: v for n, v in _read_counters(self.iterator).items() if v != self._counters.get(n)},
            digests=self._digests.read() if self._digests is not None else {},
            first_rng=self._first_rng,
            last_rng=b"" if self.has_loaders else self._last_rng,
            loaders=self.capture_loaders(),
            feed=None if self.feed is None else self.feed.capture(),
            num_feeds=self._num_feeds,
        )

    def seek(
        self,
        position: CursorPosition,
        checks: RecoveryChecks,
        on_item: Callable[[], None],
        *,
        must_match: bool,
        on_first_item: Callable[[], None] = lambda: None,
    ) -> Any:
        """Advance to the result of `capture`, and return the item that was last taken there. This draws random numbers.

        Args:
            position: The result of `capture`.
            checks: Receives the outcome.
            on_item: Runs after each item, to show that the rank is not hung.
            must_match: Whether the program has resumed by itself. Its iterator may then start anywhere, and its own
                state is better than a position that no item proves.
            on_first_item: Runs after the first item if more follow, where the loop's body had run.

        Raises:
            PositionError: The iterator ends before that position, keeps earlier batches, or `must_match` and its item
                there differs.
        """
        self._first_rng, self._last_rng = position.first_rng, position.last_rng
        if position.number is not None and not position.loaders:
            item = self._seek_number(position.number, position.count, position.stride, on_first_item)
            if counters := position.counters:  # The program may read them, and its own resume may be ahead.
                vars(self.iterator).update(counters)
                self._counters = {name: value for name, value in self._counters.items() if name not in counters}
                self._put_back = []
                self.starts_late = False
            checks.add_passed(Check.DATA_POSITION)
        else:
            self._must_match = must_match
            replays: list[_Replay] = []

            def start_replay(current: LoaderPass, record: LoaderPosition) -> _Replay:
                replays.append(self._resume_loader(current, record, checks, on_item))
                return replays[-1]

            self._start_replay = start_replay
            self._unread = list(position.loaders)
            for use in self._uses.values():
                use.replay = self._start_replay(use.current, self._unread.pop(0)) if self._unread else None
            item = self._seek_count(position, checks, on_item, on_first_item)
            self.starts_late = bool(self._offset) or (item is None and self.count > position.count)
            older = [parts for replay in replays for parts in replay.placeholders[:-_STALE_PLACEHOLDERS]]
            if _list_alive(older):
                gc.collect()
            self._refuse_placeholders(_list_alive(older))
            self._placeholders = [parts for replay in replays for parts in replay.placeholders]
            self._finish_seek(position, item, checks)
        self.count = position.count
        self._number, self._stride = position.number, position.stride
        return item

    def _seek_number(self, number: int, count: int, stride: int, on_first_item: Callable[[], None]) -> int:
        if self._first_rng and not self.count:
            restore_rng(self._first_rng)
        for item in itertools.islice(self.iterator, max(count, number + 1)):
            if item == number:
                return number
            if not self.count and type(item) is int and item > number:  # The program has resumed at a later number.
                following = [] if stride else list(itertools.islice(self.iterator, 1))
                stride = stride or (following[0] if following else item + 1) - item
                if stride <= 0 or (item - number) % stride:
                    raise PositionError(f"{self.name} begins at {item} and skips {number}, where training had stopped")
                self._put_back = [*following, *range(item, number, -stride)]
                return number
            self.count += 1
            if self.count == 1:
                on_first_item()
        if self.count:
            raise PositionError(f"{self.name} does not yield {number} again, where training had stopped. {_SEED_FIX}")
        self.starts_late = True
        return number

    def _seek_count(
        self,
        position: CursorPosition,
        checks: RecoveryChecks,
        on_item: Callable[[], None],
        on_first_item: Callable[[], None],
    ) -> Any:
        item = feed = None
        self._digests = None if position.digests else self._digests  # It becomes that of the item before the last.
        first = max(self.count, 1)
        while self.count < position.count - self._offset:
            if self.count == first:
                on_first_item()
            if not feed and self.feed and position.feed and position.num_feeds == self._num_feeds:
                feed = self.feed
                feed.begin_seek(position.feed, checks, on_item)
            rng = self._last_rng if self.count == position.count - 1 else b"" if self.count else self._first_rng
            if rng:
                restore_rng(rng)
            if position.digests and item is not None and self.count == position.count - 1:
                self._digests = BatchDigests(item)
            try:
                item = self._take()
            except StopIteration:
                raise PositionError(
                    f"{self.name} ends after {self.count} items, but training had stopped at item "
                    f"{position.count}. It must yield the same items each time the script runs. {_SEED_FIX}"
                ) from None
            on_item()
        if self.feed and position.feed:
            if not feed:
                self.feed.begin_seek(replace(position.feed, mark=None), checks, on_item)
            self.feed.end_seek(position.feed, checks, on_item)
        if self.count > position.count - self._offset and item is not None:  # The program had skipped them all.
            self._put_back = [item]
        return item

    def _finish_seek(self, position: CursorPosition, item: Any, checks: RecoveryChecks) -> None:
        is_exact = not self._unread and (not self._has_passed or bool(self._put_back))
        for use in self._uses.values():
            if (replay := use.replay) is not None:
                is_exact &= (use.lengths, use.current.count + replay.offset) == (
                    replay.lengths,
                    replay.recorder.batches,
                )
                use.current.finish_replay(use, replay)
        self._start_replay = None
        if position.digests and item is not None:
            previous = [] if self._digests is None else [self._digests.read()]
            self._digests = BatchDigests(item)
            match = compare_batches(position.digests, self._digests.read(), previous)
            if is_exact := match is not Match.DIFFERENT:
                checks.add_passed(Check.DATA_POSITION)
            if match is Match.SAME_SAMPLES:
                checks.add_not_restored(f"the random augmentation of the items of {self.name}", kind=Deviation.RANDOM)
        elif position.count and not position.loaders:
            self._require_match(is_proven=False)
        self._require_match(is_proven=is_exact)
        if not is_exact:
            checks.add_not_restored(
                f"the position of {self.name} (item {position.count} differs when it is repeated)",
                Check.DATA_POSITION,
            )

    def _require_match(self, *, is_proven: bool) -> None:
        if self._must_match and not is_proven:
            raise PositionError(
                f"{self.name} does not yield the item again at which training had stopped. {_SEED_FIX}. If it has "
                "one, remove the script's own resume, so that its data starts at the beginning"
            )

    def _resume_loader(
        self, current: LoaderPass, saved: LoaderPosition, checks: RecoveryChecks, on_item: Callable[[], None]
    ) -> _Replay:
        loader = current.loader
        recorder = DataRecorder(checks)
        recorder.load(saved.record)
        rngs: deque[bytes] = deque(maxlen=recorder.num_kept)

        def end_batch() -> None:
            rngs.append(capture_rng())
            on_item()

        def build_replay(resumed: Resumed, offset: int) -> _Replay:
            self._require_match(is_proven=resumed.match is not Match.DIFFERENT)
            lengths, batches = list(saved.lengths), resumed.batches or [None]
            return _Replay(
                lengths, recorder, resumed.iterator, batches, [*rngs], offset, saved.start, resumed.first_batches
            )

        source = EpochSource(current.reopen, _list_methods(loader), on_batch=end_batch, on_skip=on_item)
        if current.iterator is not None and not saved.lengths and _has_one_pass(loader):
            return build_replay(_continue_pass(current, current.iterator, recorder, source), 0)
        current.iterator = None  # This ends its workers, unless they are persistent.
        # A program that resumes by itself may have made a shorter loader, which leaves out the first batches.
        offset = self._offset = max(0, (saved.length or 0) - (current.length or saved.length or 0))
        if offset >= recorder.batches:
            recorder.move_to(offset)
        source = replace(source, shift=Shift(saved.start - offset))
        # A subclass may keep its pass in the attribute that resuming clears, and would then begin another one.
        holds_pass = vars(loader).get(LOADER_ITERATOR) is current
        resumed = recorder.resume(_ALONE, loader, source)
        if holds_pass:
            vars(loader)[LOADER_ITERATOR] = current
        return build_replay(resumed, offset)


def _list_methods(loader: Any) -> list[Method]:
    """Return the methods that apply to the result of `open_loader`."""
    iterating = _find_iterating_class(loader)
    # A subclass's wrapper around the iterator counts the placeholders, so it must not also load its count.
    has_state = is_torchdata_loader(loader) or type(loader).__iter__ is iterating.__iter__
    return [Method.STATE] * has_state + [Method.SKIP] * is_standard_class(iterating) + [Method.READ]


def _has_one_pass(loader: Any) -> bool:
    """Return whether a sampler holds a running generator, which a new pass does not rewind."""
    samplers = (loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None))
    return any(type(value) is GeneratorType for each in samplers for value in getattr(each, "__dict__", {}).values())


def _continue_pass(current: LoaderPass, batches: Iterator[Any], recorder: DataRecorder, source: EpochSource) -> Resumed:
    if current.count and current.count >= recorder.batches:
        resumed = recorder.resume_in_place(current.loader, batches, current.recorder)
    else:
        methods, shift = [Method.CUSTOM], Shift()
        if Method.SKIP in source.methods:
            indices, count = get_indices(batches)
            methods, shift = [Method.SKIP, Method.CUSTOM], Shift(-count, indices)
        custom = (current.count, lambda: batches)
        source = replace(source, methods=methods, shift=shift, custom=custom, can_reopen=False)
        resumed = recorder.resume(_ALONE, current.loader, source)
    if resumed.iterator is batches:
        recorder.continue_pass(current.recorder)
    return resumed


def _read_counters(iterator: object) -> dict[str, int]:
    """Return the attributes of an iterator that consists of integers."""
    attributes = getattr(iterator, "__dict__", {})
    return dict(attributes) if all(isinstance(value, int) for value in attributes.values()) else {}
