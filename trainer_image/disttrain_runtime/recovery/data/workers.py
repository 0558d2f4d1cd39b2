"""The code that runs where a loader reads its dataset: in each worker, or in the rank if there are no workers.

Workers load ahead, so their present state belongs to no step. Each therefore sends its state along with every batch,
and `PassTracker` keeps the state of the last batch that was consumed. A new worker starts from it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from torch.utils.data import IterableDataset, get_worker_info

from disttrain_runtime.recovery.data.attributes import LoadedStates, LoaderAttributes, Values
from disttrain_runtime.recovery.data.counts import read_counts
from disttrain_runtime.recovery.data.epochs import ignore_outdated_states
from disttrain_runtime.recovery.data.states import (
    StateSchedule,
    decode_state,
    encode_state,
    has_collective_state,
    has_state,
)
from disttrain_runtime.recovery.data.waiting import WrappedStreams
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.torch_compat.data import pin_memory

LOADED_STATES = LoadedStates()
"""One for the process, because a dataset may outlive its loader."""
_MAX_MAP_STATE_BYTES = 256 * 1024
_sample_stores: set[type] = set()
"""The map-style datasets whose state is too large to be taken with every batch, as when it holds the samples."""
_reader: DatasetReader | None = None
"""The reader of this process, if it is a worker."""


class WorkerState(NamedTuple):
    """The state of a worker between two batches. The default is the state of a new worker.

    Attributes:
        process: The global generators, and the attributes of the dataset and the collator.
        dataset: The `state_dict` of the dataset and of its iterator, if they have one.
        lag: How many batches of a stream have been loaded since `process` and `dataset` were taken.
        has_begun: Whether they were taken after the first batch of the pass.
        has_ended: Whether its stream has ended.
    """

    process: bytes = b""
    dataset: bytes = b""
    lag: int = 0
    has_begun: bool = False
    has_ended: bool = False


_UNCHANGED = WorkerState(lag=1)


@dataclass(slots=True)
class WorkerBatch:
    """A batch and the state after it. A state that has not begun only adds its lag to the previous one."""

    batch: Any
    worker: int
    state: WorkerState
    is_outdated: bool = False
    """Whether the state that the loader itself takes after this batch is of no use."""
    counts: dict[str, int] = field(default_factory=dict)
    """The result of `read_counts` for the iterator of a stream."""

    def pin_memory(self) -> WorkerBatch:
        """Pin the batch. The loader calls this."""
        return replace(self, batch=pin_memory(self.batch))  # type: ignore[no-untyped-call]


def find_attributes(dataset: object, collate: object) -> LoaderAttributes:
    """Return the attributes of the objects that a worker has copies of."""
    attributes = LoaderAttributes()
    attributes.find([dataset, collate])
    return attributes


def capture_dataset(dataset: Any, iterator: Any = None) -> bytes:
    """Return the states of a dataset and of its iterator, or nothing if they have none."""
    owners: list[Any] = [dataset, None if iterator is dataset else iterator]
    # The ranks take their states at different batches, so a collective would hang.
    if not any(map(has_state, owners)) or any(map(has_collective_state, owners)) or type(dataset) in _sample_stores:
        return b""
    state = encode_state(lambda: [owner.state_dict() if has_state(owner) else None for owner in owners])
    if len(state) > _MAX_MAP_STATE_BYTES and not isinstance(dataset, IterableDataset):
        _sample_stores.add(type(dataset))
        return b""
    return state


def rewind_dataset(dataset: Any, state: bytes) -> None:
    """Return a dataset to its state before a pass, without making that pass continue the previous one."""
    if state and capture_dataset(dataset) != state:
        with suppress(Exception), ignore_outdated_states(dataset):  # The batches are verified.
            LOADED_STATES.load(dataset, decode_state(state)[0])
        LOADED_STATES.forget([dataset], keep_position=False)


def end_worker_pass() -> tuple[int, WorkerState]:
    """Return the number and the state of this persistent worker, which is about to start another pass."""
    return _reader.end_pass() if _reader else (0, WorkerState())


class DatasetReader:
    """Restores the state of one worker, and adds it to each batch.

    Args:
        states: The states from which the workers start.
        numbers: The attributes that the rank has changed since it had started the original workers, as they were then.
        is_worker: If False, `DataRecorder` restores the generators and the attributes.
        saves_stream: If False, the loader itself saves and loads the state of a stream.
    """

    def __init__(self, states: Sequence[WorkerState], numbers: Values, *, is_worker: bool, saves_stream: bool) -> None:
        self._states = states
        self._numbers = numbers
        self._is_worker = is_worker
        self._saves_stream = saves_stream
        self._worker = 0
        self._dataset: Any = None
        self._collate: Any = None
        self._is_stream = False
        self._attributes = LoaderAttributes()
        self._values: Values = {}
        self._pending = WorkerState()
        """The state that remains to be restored at the next batch."""
        self._schedule = StateSchedule()
        self._unsent = _UNCHANGED
        self._has_fetched = False
        self._streams = WrappedStreams()

    def create_fetcher(self, create: Callable[[], Any], dataset: Any, collate: Any) -> Any:
        """Begin a pass, and return a fetcher that yields a `WorkerBatch`."""
        if self._dataset is None:
            self._start(dataset, collate)
        self._schedule = StateSchedule()
        self._unsent = _UNCHANGED
        self._has_fetched = False
        fetcher = self._open_stream(create) if self._is_stream else create()
        self._streams = WrappedStreams(dataset if self._is_stream else None)
        # A reference cycle would delay the `finally` blocks of a stream.
        fetch, proxy = type(fetcher).fetch, weakref.proxy(fetcher)
        fetcher.fetch = lambda indices: self._fetch(proxy, lambda: fetch(proxy, indices))
        return fetcher

    def _start(self, dataset: Any, collate: Any) -> None:
        global _reader
        self._dataset, self._collate = dataset, collate
        self._is_stream = isinstance(dataset, IterableDataset)
        if self._is_worker and (info := get_worker_info()):
            _reader, self._worker = self, info.id
        self._pending = self._states[self._worker]
        if self._numbers:
            find_attributes(dataset, collate).restore(self._numbers)

    def _find_attributes(self) -> None:
        if self._is_worker:
            self._attributes.find([self._dataset, self._collate])

    def _open_stream(self, create: Callable[[], Any]) -> Any:
        state = self._pending
        rng, start, values = decode_state(state.process) if state.process else (b"", {}, {})
        self._find_attributes()
        if not state.has_begun:
            rewind_dataset(self._dataset, state.dataset)
        if rng and (self._saves_stream or not state.has_begun):
            self._attributes.restore_epoch_start(start)
            restore_rng(rng)
        self._attributes.start_epoch()
        self._values = self._attributes.capture()
        if not state.has_begun:
            return create()
        own, of_iterator = decode_state(state.dataset) if state.dataset else (None, None)
        if own is not None:
            LOADED_STATES.load(self._dataset, own)
            self._attributes.find_offsets(start | values)
        fetcher = create()
        if of_iterator is not None:
            fetcher.dataset_iter.load_state_dict(of_iterator)
        self._restore_process(state)
        return fetcher

    def _restore_process(self, state: WorkerState) -> None:
        if state.process:
            rng, _, self._values = decode_state(state.process)
            self._attributes.restore(self._values)
            restore_rng(rng)

    def _fetch(self, fetcher: Any, load: Callable[[], Any]) -> WorkerBatch:
        if not self._has_fetched:
            self._finish_restore(load)
        batch = load()
        if not self._has_fetched:
            # For a map-style dataset this is the first search, so an object that it has just opened is not taken for
            # state.
            self._find_attributes()
            self._has_fetched = True
        self._streams.update()
        is_outdated = self._streams.is_outdated
        counts = read_counts(fetcher.dataset_iter) if self._is_stream else {}
        return WorkerBatch(batch, self._worker, self._capture(fetcher, is_outdated), is_outdated, counts)

    def _finish_restore(self, load: Callable[[], Any]) -> None:
        state, self._pending = self._pending, WorkerState()
        if self._is_stream:
            for _ in range(state.lag):
                load()
                self._streams.update()
            if state.has_ended and not self._saves_stream:  # A `StatefulDataLoader` would start it again.
                raise StopIteration
            return
        if state.process:
            load()  # A dataset may create or seed its generators at its first sample.
            self._find_attributes()
        if state.dataset:
            LOADED_STATES.load(self._dataset, decode_state(state.dataset)[0])
        self._restore_process(state)

    def _capture(self, fetcher: Any, is_outdated: bool) -> WorkerState:
        if not self._is_stream:
            return WorkerState(self._capture_process(), capture_dataset(self._dataset), has_begun=True)
        self._attributes.find_positions(self._values)
        if not self._saves_stream:
            return WorkerState(self._capture_process(), has_begun=True, has_ended=fetcher.ended)
        state = _UNCHANGED
        capture = partial(capture_dataset, self._dataset, fetcher.dataset_iter)
        dataset = b"" if is_outdated else self._schedule.take(capture)
        if dataset is not None and not fetcher.ended:
            process = self._capture_process() if dataset else b""
            state = WorkerState(process, dataset, lag=int(self._is_worker), has_begun=True)
        if self._is_worker:  # After its last sample, the state of a stream may be the same as before its first.
            state, self._unsent = self._unsent, state
        return state

    def _capture_process(self) -> bytes:
        if not self._is_worker:
            return b""
        self._values = self._attributes.capture()
        start = self._attributes.get_epoch_start() if self._is_stream else {}
        return encode_state(lambda: (capture_rng(), start, self._values))

    def end_pass(self) -> tuple[int, WorkerState]:
        """Return the number of this worker, and the state from which it starts its next pass."""
        if self._pending.process and not self._is_stream:
            return self._worker, self._pending
        self._pending = WorkerState()
        LOADED_STATES.forget([self._dataset], keep_position=True)
        self._attributes.reset_offsets()
        self._attributes.start_epoch()
        return self._worker, WorkerState(self._capture_process(), capture_dataset(self._dataset))
