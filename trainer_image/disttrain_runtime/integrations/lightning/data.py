"""Records one rank's position in its training data, and returns a new iterator to that position.

Lightning starts the data from the beginning when it resumes within an epoch, and gives a stateful loader the state of
rank zero. Here a stateful loader gets the state that this rank's loader had before the batch. Any other loader, and
one whose state proves incomplete, starts the epoch again and skips the consumed batches. `DataRecorder` verifies both.
"""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from types import ModuleType
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.recovery.data.attributes import LoadedStates
from disttrain_runtime.recovery.data.recorder import DataRecorder, ResumeMethod, order_methods
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.torch_compat.data import can_skip_batches, skip_batch


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochStart:
    """How an iterator was created.

    Attributes:
        is_new_loader: Whether Lightning created the iterator along with the loader, before any `set_epoch`.
        datamodule: The state of the data module.
    """

    is_new_loader: bool = False
    datamodule: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchPosition:
    """Where a batch is.

    Attributes:
        index: How many batches came before it from its iterator.
        loader_states: The state of stateful loaders before it.
        record: The result of `DataRecorder.capture`, or empty if the data is now divided in another way.
    """

    start: EpochStart
    index: int
    loader_states: list[Any] | None = None
    record: bytes = b""


class DataTracker:
    """Follows the fetcher of the training loop while `attach` is active."""

    def __init__(self, package: ModuleType, trainer: Any, session: TrainingSession) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._session = session
        self._fetcher_type = sys.modules[f"{package.__name__}.loops.fetchers"]._DataFetcher
        self._start_fetcher = self._fetcher_type.__iter__
        self._fetch = self._fetcher_type.__next__
        self._recorder = DataRecorder(session.checks)
        self._loaded_states = LoadedStates()
        self._start = EpochStart()
        self._states: dict[int, list[Any]] = {}
        self._reloaded: list[Any] = []
        """The batches that `resume_epoch` has verified, and that the fetcher returns next."""
        self._is_starting_epoch = False
        self._is_resuming = False

    @contextmanager
    def attach(self, *, is_resuming: bool) -> Iterator[None]:
        """Observe iterators and batches inside the block. With `is_resuming`, none is loaded before `resume_epoch`."""
        self._is_resuming = is_resuming
        kind = self._fetcher_type
        with ExitStack() as patches:
            for name, hook in {"__iter__": self._create_iterator, "__next__": self._load_batch}.items():
                patches.callback(setattr, kind, name, getattr(kind, name))
                setattr(kind, name, self._intercept(getattr(kind, name), hook))
            yield

    def _intercept(self, method: Callable[[Any], Any], hook: Callable[[Any], Any]) -> Callable[[Any], Any]:
        return lambda fetcher: hook(fetcher) if fetcher is self._loop._data_fetcher else method(fetcher)

    def _create_iterator(self, fetcher: Any) -> Any:
        if self._is_resuming:  # Lightning needs one iterator to find the length.
            self._recorder.watch(self._loaders)
            return self._start_fetcher(fetcher) if fetcher.iterator is None else fetcher
        datamodule = self._trainer.datamodule
        self._states = {}
        self._start = EpochStart(
            is_new_loader=not self._is_starting_epoch,
            datamodule=copy.deepcopy(datamodule.state_dict()) if datamodule is not None else {},
        )
        self._loaded_states.forget(keep_position=True)
        self._recorder.start_epoch(self._loaders)
        self._start_fetcher(fetcher)
        if fetcher.length == 0:
            self._recorder.end_data(self._trainer.current_epoch, 0)
        return fetcher

    def _load_batch(self, fetcher: Any) -> Any:
        if self._is_resuming:
            raise StopIteration
        if self._reloaded:
            fetcher.iterator = iter([(self._reloaded.pop(0), fetcher.fetched, 0)])
            result = self._fetch(fetcher)
            fetcher.iterator = self._loop._combined_loader
            return result
        self._record_states(self._recorder.batches)
        self._recorder.begin_load()
        try:
            result = self._fetch(fetcher)
        except StopIteration:
            self._recorder.end_data(self._trainer.current_epoch, fetcher.length)
            raise
        self._recorder.end_load(result[0])
        return result

    def _record_states(self, index: int) -> None:
        if all(hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") for loader in self._loaders):
            # The fetcher reads one batch ahead in a stream, so the state before that one is needed too.
            self._states.pop(index - 2, None)
            self._states[index] = [copy.deepcopy(loader.state_dict()) for loader in self._loaders]

    def capture(self) -> BatchPosition:
        """Return the position of the batch that is being trained on."""
        index = self._recorder.batches - len(self._loop._data_fetcher.batches) - 1
        return BatchPosition(
            start=self._start, index=index, loader_states=self._states.get(index), record=self._recorder.capture()
        )

    def start_epoch(self, on_run_start: Callable[[], None]) -> None:
        """Let the epoch loop start, which creates an iterator in every epoch but the first."""
        self._is_starting_epoch = True
        try:
            on_run_start()
        finally:
            self._is_starting_epoch = False

    def resume_epoch(self, on_run_start: Callable[[], None], position: BatchPosition) -> None:
        """Let the epoch loop start, with an iterator whose next batch is that of `position`. Collective."""
        recorder = self._recorder
        fetcher = self._loop._data_fetcher
        on_run_start()
        self._start = position.start
        recorder.load(position.record)
        if not position.record:
            recorder.move_to(position.index + 1)
        methods = [ResumeMethod(0, partial(self._open, position))]
        if position.loader_states is not None:
            from_state = ResumeMethod(position.index, partial(self._open, position, loads_states=True))
            methods = order_methods(from_state, methods[0], self._loaders)
        elif position.index and self._can_skip_indices():
            methods.insert(0, ResumeMethod(0, partial(self._open, position, skips_indices=True)))
        on_batch = partial(self._session.status.enter_phase, Phase.STARTING)
        resumed = recorder.resume(self._session.group, self._loaders, methods, on_batch=on_batch)
        self._reloaded = resumed.batches[position.index - recorder.batches :]
        self._is_resuming = False
        if fetcher.length is None and self._reloaded:
            fetcher.batches.append(self._load_batch(fetcher))

    def finish_resume(self) -> None:
        """Undo what the repeated hooks have changed in the loaders. Call this after the batch of `resume_epoch`."""
        self._recorder.finish_resume()

    def check_step_count(self) -> None:
        """Record whether an epoch has lacked batches. Nothing else ends Lightning's loop early, except the script."""
        self._recorder.check_step_count(self._trainer.global_step, None)

    def _open(
        self, position: BatchPosition, *, loads_states: bool = False, skips_indices: bool = False
    ) -> Iterator[Any]:
        if position.start.is_new_loader:
            self._loop._combined_loader.reset()  # Persistent workers draw their seed only when they are created.
            self._set_epoch(0)
        self.load_datamodule(position)
        self._loaded_states.forget(keep_position=False)
        self._states = {position.index: position.loader_states} if position.loader_states is not None else {}
        if loads_states:
            for loader, state in zip(self._loaders, self._states[position.index], strict=True):
                self._loaded_states.load(loader, state)
        self._start_fetcher(self._loop._data_fetcher)
        return self._generate_batches(position, position.index if loads_states else 0, skips_indices=skips_indices)

    def _generate_batches(self, position: BatchPosition, first: int, *, skips_indices: bool) -> Iterator[Any]:
        combined = self._loop._combined_loader
        # Lightning sets the epoch after it has created an iterator, and has read ahead in a stream.
        first_in_epoch = first + (self._loop._data_fetcher.length is None)
        with suppress(StopIteration):
            for index in itertools.count(first):
                if index == first_in_epoch:
                    self._set_epoch(self._loop.epoch_progress.current.processed)
                if index > position.index:
                    self._record_states(index)
                if skips_indices and index < position.index:
                    yield skip_batch(combined._iterator.iterators[0])
                else:
                    yield next(combined)[0]

    def _can_skip_indices(self) -> bool:
        """Return whether batches can be skipped without loading them. The random state of workers depends on them."""
        iterators = self._loop._combined_loader._iterator.iterators
        return len(iterators) == 1 and can_skip_batches(iterators[0])

    def load_datamodule(self, position: BatchPosition) -> None:
        """Give the data module the state that it had at the start of the epoch."""
        if position.start.datamodule and self._trainer.datamodule is not None:
            self._trainer.datamodule.load_state_dict(copy.deepcopy(position.start.datamodule))

    def _set_epoch(self, epoch: int) -> None:
        for loader in self._loaders:
            sys.modules[type(self._loop).__module__]._set_sampler_epoch(loader, epoch)

    @property
    def _loaders(self) -> list[Any]:
        return list(self._loop._combined_loader.flattened)
