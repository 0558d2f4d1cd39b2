"""`PassTracker` follows one pass of a loader, and lets the loader of another process start in the middle of it.

It works inside the iterator of `DataLoader`, so it does not matter which framework creates that. `DataRecorder` has one
for each loader, chooses the method and verifies the result.
"""

from __future__ import annotations

import sys
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from torch import Generator
from torch.optim import Optimizer
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.weak import WeakIdKeyDictionary
from typing_extensions import override

from disttrain_contract.compat import IntEnum
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data.attributes import Values
from disttrain_runtime.recovery.data.draws import Draw, DrawLog
from disttrain_runtime.recovery.data.states import decode_state, encode_state, has_collective_state, has_state
from disttrain_runtime.recovery.data.workers import (
    LOADED_STATES,
    DatasetReader,
    WorkerBatch,
    WorkerState,
    capture_dataset,
    end_worker_pass,
    find_attributes,
    rewind_dataset,
)
from disttrain_runtime.recovery.tracking.kinds import Adapter
from disttrain_runtime.serialization.records import check_version
from disttrain_runtime.torch_compat import data as compat

STREAM_OBSTACLE = "its data is a stream without state_dict(), which may not be available a second time"
PASS_VERSION = 1
"""The version of `PassTracker.capture`. Increase it with a change to its required fields, `_Point` or `WorkerState`."""
_MAX_POINTS = 1024
"""Bounds the memory of a pass whose batches the recorder does not see."""
_expected: MutableMapping[Any, PassTracker] = WeakIdKeyDictionary()
"""The tracker of each loader's next pass, until that has yielded a batch."""
_begun: deque[tuple[int, int]] = deque([(0, 0)], maxlen=64)
"""The number of each recent pass in this process, and the `id` of its loader."""


class Method(IntEnum):
    """The ways to reach a batch, in the order in which they are tried."""

    STATE = 0
    """Load the `state_dict` of the loader."""
    SKIP = 1
    """Drop the indices of the earlier batches, or load the `state_dict` of the stream."""
    CUSTOM = 2
    """Leave it to the caller."""
    READ = 3
    """Load the earlier batches again."""


class _Point(NamedTuple):
    """The worker that loads the next batch, and the state of each worker after its last consumed batch."""

    worker: int = 0
    states: tuple[WorkerState, ...] = ()

    def to_list(self) -> list[Any]:
        """Return the fields without their names, because `read_state` may encode a point for every batch."""
        return [self.worker, *map(tuple, self.states)]

    @staticmethod
    def from_list(values: list[Any]) -> _Point:
        return _Point(values[0], tuple(WorkerState(*state) for state in values[1:]))


@dataclass(slots=True)
class _Origin:
    """How a pass began.

    Attributes:
        seed: The base seed of the workers.
        numbers: The attributes that differ in persistent workers, because the rank has changed them since their start.
        dataset: The state of a dataset that is read without workers.
        is_reused: Whether the workers had served an earlier pass.
        is_copy: Whether a framework has iterated over a copy of the loader, which leaves out the first batches.
        is_known: Whether the states of the workers are known.
    """

    seed: int | None = None
    numbers: Values = field(default_factory=dict)
    dataset: bytes = b""
    is_reused: bool = False
    is_copy: bool = False
    is_known: bool = True


@dataclass(frozen=True, slots=True)
class Shift:
    """How a new pass differs from the recorded one.

    Attributes:
        batches: How many more batches it has at its start. This is negative if it leaves some out.
        indices: The running iterator of a sampler that cannot start again.
    """

    batches: int = 0
    indices: Iterator[Any] | None = None


def unwrap_loader(loader: Any) -> Any:
    """Return the loader inside one of Accelerate, which reads one batch ahead, or else the loader itself."""
    return getattr(loader, "__dict__", {}).get("base_dataloader", loader)


def is_dispatcher(loader: object) -> bool:
    """Return whether this is a loader of Accelerate with which rank zero loads the batches of all ranks."""
    # A prepared loader reports the class of the loader that it wraps as its `__class__`.
    return issubclass(type(loader), getattr(sys.modules.get("accelerate.data_loader"), "DataLoaderDispatcher", ()))


def is_stream(loader: Any) -> bool:
    """Return whether a loader reads an `IterableDataset`."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)


def has_loader_state(loader: Any) -> bool:
    """Return whether a loader has a `state_dict`. The loaders of Accelerate have the method even without a state."""
    if compat.is_torchdata_loader(loader) and has_collective_state(loader.dataset):
        return False
    return has_state(loader) and unwrap_loader(loader) is loader


def is_stream_without_state(loader: Any) -> bool:
    """Return whether the only way to a position is to read a stream again, which a message queue does not allow."""
    if isinstance(loader, Iterator):  # Lightning accepts a generator in place of a loader.
        return not has_state(loader)
    return is_stream(loader) and not (has_loader_state(loader) or has_state(loader.dataset))


def list_nested_loaders(owner: object) -> list[Any]:
    """Return the loaders among the attributes of a dataset or a wrapper."""
    return [value for value in getattr(owner, "__dict__", {}).values() if issubclass(type(value), DataLoader)]


def count_passes() -> int:
    """Return how many passes any loaders have begun since the first one was followed."""
    return _begun[-1][0]


def list_begun_loaders(count: int) -> list[int]:
    """Return the `id` of each loader that has begun a pass since `count_passes` has returned this number."""
    return [identity for number, identity in tuple(_begun) if number > count] if count_passes() > count else []


def _find_tracker(loader: Any, is_required: bool) -> PassTracker | None:
    _begun.append((count_passes() + 1, id(loader)))
    if loader in _expected:
        return _expected[loader]
    for original, tracker in list(_expected.items()):
        if tracker.origin.is_copy and original.dataset is loader.dataset:
            return tracker
    return PassTracker() if is_required else None


def _begin_pass(loader: Any, *, keep_position: bool) -> Any:
    """Prepare for a pass over a loader, which may only wrap others, and return the result of `unwrap_loader`."""
    compat.hook_iterators(_find_tracker)
    inner = unwrap_loader(loader)
    LOADED_STATES.forget([inner, getattr(inner, "dataset", inner)], keep_position=keep_position)
    return inner


def _may_split_batches(loader: Any) -> bool:
    """Return whether a loader's sampler holds an optimizer, and so may split the batch of one update into several."""
    sampler = getattr(loader, "batch_sampler", None)
    return any(issubclass(type(value), Optimizer) for value in getattr(sampler, "__dict__", {}).values())


class PassTracker:
    """The recent positions of one pass. It keeps neither the loader nor its iterator alive.

    Attributes:
        stride: How many batches of the inner loader make one batch of the outer one.
        prefix: Batches to yield before the batches of the pass.
        indices: The samples of the last batch, if the sampler yields lists of integers.
        counts: The result of `read_counts` after the last batch of a stream.
    """

    def __init__(self) -> None:
        self.origin = _Origin()
        self.stride = 1
        self.prefix: list[Any] = []
        self.indices: tuple[int, ...] = ()
        self.counts: dict[str, int] = {}
        self._requested: deque[tuple[int, ...]] = deque(maxlen=_MAX_POINTS)
        self._start = self._point = _Point()
        self._points: dict[int, _Point] = {}
        self._count = 0
        self._get_iterator: Callable[[], Any] = lambda: None
        self._get_loader: Callable[[], Any] | None = None
        self._numbers: Values = {}
        """All numbers of the dataset, as persistent workers have got them."""
        self._skip: Callable[[Any], None] | None = None
        self._draws: DrawLog | None = None
        self._saves_stream = True
        self._is_ordered_stream = False
        self._is_random = False
        self._is_resumed = False
        self._outdated: set[int] = set()
        """The workers whose `WorkerBatch.is_outdated` was set in their last consumed batch."""
        self._is_idle = False
        """Whether it holds the restored state of `IdleWorkers`."""

    # Recording

    def start(self, loader: Any, batches: int) -> None:
        """Follow the next pass of a loader, of which the framework skips `batches` by itself."""
        inner = _begin_pass(loader, keep_position=True)
        if not isinstance(inner, DataLoader):
            return
        if (idle := _expected.get(inner)) and idle._is_idle:
            self.origin, self._start, self._point = replace(idle.origin), idle._start, idle._start
        elif (earlier := _get_tracker(inner)) and earlier.origin.is_copy:
            compat.reset_loader(inner)
        self._expect(loader)
        self.origin.is_copy = batches > 0
        # Asking a nested loader for its state would start its pass early, with another seed.
        is_nested = any(map(compat.is_torchdata_loader, list_nested_loaders(inner.dataset)))
        self.origin.dataset = b"" if inner.num_workers or is_nested else capture_dataset(inner.dataset)
        self._count = 0 if is_stream(inner) else batches * self.stride

    def _expect(self, loader: Any) -> None:
        compat.hook_iterators(_find_tracker)
        _expected[inner := unwrap_loader(loader)] = self
        self._get_loader = weakref.ref(inner)
        self._get_iterator = lambda: None
        self._saves_stream = not has_loader_state(loader)
        self._draws = DrawLog() if _may_split_batches(inner) else None
        self._is_ordered_stream = is_stream(inner) and getattr(inner, "in_order", True)
        self.stride = loader.state.num_processes if is_dispatcher(loader) and not loader.split_batches else 1

    def set_index(self, index: int) -> None:
        """Give the next batch its index, if the iterator exists. It may have dropped batches while it was opened."""
        if self._get_iterator() is not None:
            self._count = index * self.stride

    @property
    def has_outdated_state(self) -> bool:
        """Whether the loader's own `state_dict` holds the outdated position of a stream. See `WrappedStreams`."""
        return bool(self._outdated)

    def read_state(self, loader: Any) -> Any:
        """Return the `state_dict` of a loader and the states of its workers. Raises LookupError if it is of no use."""
        if not compat.is_torchdata_loader(loader):
            return loader.state_dict(), self._point.to_list()
        iterator = self._get_iterator()  # The method of a subclass may communicate.
        state = (vars(loader)[compat.LOADER_ITERATOR] if iterator is None else iterator).state_dict()
        if not compat.has_position(loader, state):
            raise LookupError("the state does not hold the position")
        return state, self._point.to_list()

    def drop_before(self, index: int) -> None:
        """Forget the positions before a batch."""
        while self._points and (count := next(iter(self._points))) < index * self.stride:
            del self._points[count]
        if self._draws:
            self._draws.drop_before(index * self.stride)

    def capture(self, index: int) -> dict[str, Any]:
        """Return the state with which `load` goes to a batch, as values for `encode_state`."""
        count = index * self.stride
        point = self._points.get(count)
        return {
            "version": PASS_VERSION,
            "origin": asdict(self.origin),
            "first_point": self._start.to_list(),
            "stride": self.stride,
            "inner_batches": count,
            "point": point and point.to_list(),
            **({"draws": list(map(tuple, self._draws.list_draws(count)))} if self._draws else {}),
        }

    # The hooks of the iterator

    @property
    def reuses_workers(self) -> bool:
        """Whether new workers have to continue the workers of an earlier pass."""
        return self.origin.is_reused

    def on_create(self, iterator: Any, loader: Any, seed: int) -> tuple[int, DatasetReader | None]:
        """Return the base seed of a new iterator's workers, and their reader if they have any state."""
        if self.origin.seed is None or not (self._is_resumed or self.reuses_workers):
            self.origin.seed = seed
        self._get_iterator = weakref.ref(iterator)
        has_reader = loader.num_workers or is_stream(loader) or has_state(loader.dataset)
        if not has_reader or compat.reads_own_batches(iterator):
            return self.origin.seed, None
        if len(self._point.states) != (count := max(1, loader.num_workers)):
            self._point = _Point(self._point.worker % count, (WorkerState(),) * count)
        if loader.persistent_workers:
            self._numbers = find_attributes(loader.dataset, loader.collate_fn).read_numbers() | self.origin.numbers
        return self.origin.seed, DatasetReader(
            self._point.states, self.origin.numbers, is_worker=loader.num_workers > 0, saves_stream=self._saves_stream
        )

    def on_reuse(self, iterator: Any, loader: Any, earlier: PassTracker | None) -> None:
        """Ask persistent workers for their states. They may have loaded batches that the last pass has not consumed."""
        self._get_iterator = weakref.ref(iterator)
        self.origin.is_reused = loader.num_workers > 0
        if earlier is None or not earlier._point.states or not loader.num_workers:
            self.origin.is_known = not loader.num_workers
            self._point = _Point(0, earlier._point.states if earlier else ())
            return
        states = [WorkerState()] * loader.num_workers
        self._point = _Point(0, tuple(states))

        def set_state(result: tuple[int, WorkerState]) -> None:
            states[result[0]] = result[1]
            self._start = self._point = _Point(0, tuple(states))

        self._numbers, self._is_random, self.origin.seed = earlier._numbers, earlier._is_random, earlier.origin.seed
        live = find_attributes(loader.dataset, loader.collate_fn).read_numbers()
        self.origin.numbers = {path: value for path, value in self._numbers.items() if live.get(path, value) != value}
        self.origin.is_known = compat.call_in_workers(iterator, end_worker_pass, set_state)

    def skip(self) -> None:
        """Drop the indices that `prepare` has asked for, once the iterator exists."""
        if self._skip is not None and (iterator := self._get_iterator()) is not None:
            skip, self._skip = self._skip, None
            skip(iterator)
            self._requested.clear()

    def take_indices(self, sample: Callable[[], Any]) -> Any:
        """Return the sampler's next indices."""
        self.skip()
        indices = self._draws.take_indices(sample) if self._draws else sample()
        is_plain = type(indices) is list and indices and type(indices[0]) is int
        self._requested.append(tuple(indices) if is_plain else ())
        return indices

    def take_batch(self, load: Callable[[], Any]) -> Any:
        """Return the next batch, and keep the state of its worker."""
        if self._get_loader is not None:
            loader, self._get_loader = self._get_loader(), None
            if loader is not None and _expected.get(loader) is self:
                del _expected[loader]
        if self.prefix:
            return self.prefix.pop(0)
        point = self._point
        batch = load()
        self.indices = self._requested.popleft() if self._requested else ()
        self._points[self._count] = point
        self._points.pop(self._count - _MAX_POINTS * self.stride, None)
        self._count += 1
        if not isinstance(batch, WorkerBatch):
            return batch
        self.counts = batch.counts
        (self._outdated.add if batch.is_outdated else self._outdated.discard)(batch.worker)
        worker, states = point.worker, list(point.states)
        while self._is_ordered_stream and worker != batch.worker and states[worker].has_begun:
            states[worker] = states[worker]._replace(has_ended=True)
            worker = (worker + 1) % len(states)
        old = states[batch.worker]
        states[batch.worker] = batch.state if batch.state.has_begun else old._replace(lag=old.lag + 1)
        self._is_random = self._is_random or old.process not in (b"", batch.state.process)
        self._point = _Point((batch.worker + 1) % len(states), tuple(states))
        return batch.batch

    # Resuming

    @classmethod
    def load(cls, saved: Mapping[str, Any]) -> PassTracker:
        """Return a tracker with the result of `capture`.

        Raises:
            StateVersionError: Another release has saved it.
        """
        check_version("the state of a data loader's workers", saved, PASS_VERSION)
        tracker = cls()
        tracker.origin, tracker.stride = _Origin(**saved["origin"]), saved["stride"]
        tracker._start = _Point.from_list(saved["first_point"])
        tracker._points = {saved["inner_batches"]: _Point.from_list(saved["point"])} if saved["point"] else {}
        tracker._draws = DrawLog(Draw(*draw) for draw in saved["draws"]) if "draws" in saved else None
        return tracker

    def can_skip(self, loader: Any, index: int, *, is_recorded: bool) -> bool:
        """Return whether `Method.SKIP` reaches a batch. Without a record, there are no states to restore."""
        if not isinstance(inner := unwrap_loader(loader), DataLoader):
            return False
        needs_state = is_stream(inner) or has_state(inner.dataset)
        if not needs_state and not (inner.num_workers and is_recorded):
            return True
        states = self._points.get(index * self.stride, _Point()).states
        # The state of a stream's worker is one batch old, and only one that is past its start shows a lost count.
        if len(states) != max(1, inner.num_workers) or (is_stream(inner) and index < 2 * inner.num_workers):
            return False
        return not needs_state or all(state.dataset for state in states if state.has_begun)

    def prepare(
        self, loader: Any, method: Method, index: int, shift: Shift, on_skip: Callable[[], None]
    ) -> PassTracker:
        """Return a tracker with which the next pass of a loader starts at a batch."""
        new = PassTracker()
        new.origin, new._start, new._point, new._is_resumed = replace(self.origin), self._start, self._start, True
        inner = _begin_pass(loader, keep_position=False)
        if not isinstance(inner, DataLoader) or method is Method.CUSTOM:
            return new
        compat.reset_loader(inner)
        new._expect(loader)
        new.origin.is_reused &= inner.persistent_workers
        new._count = count = index * new.stride
        if method is Method.READ or not index:
            rewind_dataset(inner.dataset, self.origin.dataset)

        def skip(iterator: Any) -> None:
            if shift.indices is not None:
                compat.set_indices(iterator, shift.indices, -shift.batches)
            compat.set_first_worker(iterator, new._point.worker if inner.num_workers else 0)
            skips: Iterable[object] = range(count + shift.batches)
            if self._draws and new._draws and shift == Shift():
                new._draws.repeat(self._draws.list_draws(count))
                skips = iter(partial(new._draws.is_before, count), False)
            with suppress(StopIteration):
                for _ in skips:
                    compat.skip_batch(iterator)
                    on_skip()

        if method is Method.SKIP:
            new._point, new._skip = self._points.get(count, _Point(count)), skip
        return new

    def load_state(self, loader: Any, saved: Any) -> None:
        """Let the next pass start from the result of `read_state`."""
        state, point = saved
        self._point = _Point.from_list(point)
        if compat.is_torchdata_loader(loader):
            LOADED_STATES.load(loader, state, partial(compat.reset_loader, loader))
        else:  # Such a loader starts with its first worker, and may give it the data of another one.
            worker, states = self._point
            self._point = _Point() if is_stream(loader) else _Point(0, states[worker:] + states[:worker])
            LOADED_STATES.load(loader, state)

    @property
    def is_skip_pending(self) -> bool:
        """Whether the sampler has yet to be advanced."""
        return self._skip is not None

    def is_complete(self, loader: Any) -> bool:
        """Return whether the workers are in the state that they had after their last consumed batches."""
        return not is_stream(loader) and compat.has_consumed_all(self._get_iterator())


class IdleWorkers:
    """The persistent workers of a loader between two passes, as in an evaluation."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._restored: tuple[object, bytes] = None, b""
        self._numbers: Values = {}
        """The dataset's numbers in the dropped workers. The original ones had started at the same point."""

    def capture(self) -> bytes:
        """Return their state, or nothing if none have started."""
        loader = self._loader
        if self._restored[0] == self._identify_position():
            return self._restored[1]
        if not vars(loader).get("persistent_workers"):
            return b""
        if vars(loader).get(compat.LOADER_ITERATOR) is None:
            idle = _expected.get(loader)
            return encode_state(partial(idle.capture, 0)) if idle and idle._is_idle else b""
        last, idle = _get_tracker(loader) or PassTracker(), PassTracker()
        is_complete = last.is_complete(loader)
        idle.origin = replace(last.origin, is_reused=True, is_known=is_complete or not last._is_random)
        idle._start = _Point(0, last._point.states if is_complete else ())
        return encode_state(partial(idle.capture, 0))

    def restore(self, state: bytes) -> None:
        """Let the next pass continue from the result of `capture`, unless a pass is under way."""
        loader = self._loader
        last = _get_tracker(loader)
        idle = PassTracker.load(decode_state(state))
        is_started = vars(loader).get(compat.LOADER_ITERATOR) is not None
        if not is_started or (last and not last._is_resumed and last.is_complete(loader)):
            vars(loader)[compat.LOADER_ITERATOR] = None
            idle._point, idle._is_idle = idle._start, True
            idle.origin.numbers = self._numbers | idle.origin.numbers
            idle._expect(loader)
        elif last and not last._is_resumed:
            last.origin.is_known = idle.origin.is_known and not last._is_random
        self._restored = self._identify_position(), state

    def reset(self) -> None:
        """Drop the running workers, whose unfinished pass would prevent `restore`, and follow the next ones."""
        if last := _get_tracker(self._loader):
            self._numbers = last._numbers
        vars(self._loader)[compat.LOADER_ITERATOR] = None
        PassTracker()._expect(self._loader)

    def _identify_position(self) -> object:
        return _get_tracker(self._loader), compat.count_yielded(vars(self._loader).get(compat.LOADER_ITERATOR))


class OtherLoaders(Adapter):
    """The state between two passes of the loaders that a framework does not train on, such as a callback's.

    Starting persistent workers draws a seed from the rank's generator. A new process must not draw it a second time.

    Args:
        list_excluded: Returns the loaders whose workers the client restores itself.
    """

    def __init__(self, list_excluded: Callable[[], Iterable[Any]] = tuple) -> None:
        self._list_excluded = list_excluded
        self._workers: dict[str, IdleWorkers] = {}
        self._pending: dict[str, bytes] = {}
        """The restored states of the loaders that this process has not created yet."""
        self._unknown: list[str] = []

    def add(self, name: str, loader: Any) -> None:
        """Follow a loader if it has persistent workers. Its name must be the same in every process."""
        loader = unwrap_loader(loader)
        if not isinstance(loader, DataLoader) or not vars(loader).get("persistent_workers"):
            return
        if name in self._workers and self._workers[name]._loader is loader:
            return
        self._workers[name] = IdleWorkers(loader)
        if name in self._pending:
            self._workers[name].restore(self._pending.pop(name))
        elif vars(loader).get(compat.LOADER_ITERATOR) is None and loader not in _expected:
            PassTracker()._expect(loader)

    def track(self, loaders: Mapping[str, Any]) -> dict[str, object]:
        """Add loaders, and return the objects that hold their state, as in `StateRoots.track_loaders`."""
        for path, loader in loaders.items():
            self.add(path, loader)
        return find_generators(loaders) | ({"the persistent workers": self} if self._workers else {})

    def release(self) -> None:
        """Stop following the loaders, and drop the restored states that no pass has used."""
        for workers in self._workers.values():
            _expected.pop(workers._loader, None)
        self._workers, self._pending = {}, {}

    def report_unknown(self, checks: RecoveryChecks) -> None:
        """Report the workers whose random state the last `write` has lacked, as after a pass that has ended early."""
        while self._unknown:
            checks.add_unchecked(f"the random state of the persistent workers of {self._unknown.pop()}")

    @override
    def read(self) -> Any:
        excluded = {id(unwrap_loader(loader)) for loader in self._list_excluded()}
        live = {name: each.capture() for name, each in self._workers.items() if id(each._loader) not in excluded}
        return [[name, state] for name, state in sorted((self._pending | live).items()) if state]

    @override
    def write(self, state: Any) -> None:
        self._pending = dict(state)
        self._unknown = [name for name, saved in state if not PassTracker.load(decode_state(saved)).origin.is_known]
        for name in self._pending.keys() & self._workers.keys():
            self._workers[name].restore(self._pending.pop(name))


def find_generators(loaders: Mapping[str, Any]) -> dict[str, object]:
    """Return the generators of loaders and of their samplers, by their paths."""
    objects: dict[str, object] = {}
    for path, loader in loaders.items():
        attributes = getattr(unwrap_loader(loader), "__dict__", {})
        objects[f"{path}.generator"] = attributes.get("generator")
        objects[f"{path}.sampler.generator"] = getattr(attributes.get("sampler"), "generator", None)
    return {path: value for path, value in objects.items() if isinstance(value, Generator)}


def has_unknown_workers(loader: Any) -> bool:
    """Return whether `IdleWorkers` has lacked the state of workers that draw random numbers."""
    tracker = _get_tracker(loader) or _expected.get(loader)
    return tracker is not None and not tracker.origin.is_known


def _get_tracker(loader: Any) -> PassTracker | None:
    tracker: PassTracker | None = compat.get_hooks(vars(loader).get(compat.LOADER_ITERATOR))
    return tracker
