"""Records one rank's position in its training data, and returns a new iterator to that position.

Lightning starts the data from the beginning when it resumes within an epoch, and gives a stateful loader the state of
rank zero. Here `DataRecorder` returns each rank's loaders to their own position, and verifies it.
"""

from __future__ import annotations

import copy
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from types import ModuleType
from typing import Any

from disttrain_contract.stall import Phase
from disttrain_runtime.recovery.data.passes import Method
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.data import is_standard_class

_FETCHER = Patch(
    "lightning.pytorch.loops.fetchers:_DataFetcher.{__iter__, __next__}", feature=Feature.LIGHTNING, scope=Scope.BLOCK
)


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
        record: The result of `DataRecorder.capture`, or empty if the data is now divided in another way.
    """

    start: EpochStart
    index: int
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
        self._start = EpochStart()
        self._reloaded: list[Any] = []
        """The batches that `resume_epoch` has verified, and that the fetcher returns next."""
        self._is_starting_epoch = False
        self._is_resuming = False

    @contextmanager
    def attach(self, *, is_resuming: bool) -> Iterator[None]:
        """Observe iterators and batches inside the block. With `is_resuming`, none is loaded before `resume_epoch`."""
        self._is_resuming = is_resuming
        hooks = {"__iter__": self._intercept(self._create_iterator), "__next__": self._intercept(self._load_batch)}
        with _FETCHER.apply_each(hooks, owner=self._fetcher_type):
            yield

    def _intercept(self, hook: Callable[[Any], Any]) -> Handler:
        return lambda method, fetcher: hook(fetcher) if fetcher is self._loop._data_fetcher else method(fetcher)

    def _create_iterator(self, fetcher: Any) -> Any:
        if self._is_resuming:  # Lightning needs one iterator to find the length.
            self._recorder.watch(self._loaders)
            return self._start_fetcher(fetcher) if fetcher.iterator is None else fetcher
        datamodule = self._trainer.datamodule
        self._start = EpochStart(
            is_new_loader=not self._is_starting_epoch,
            datamodule=copy.deepcopy(datamodule.state_dict()) if datamodule is not None else {},
        )
        self._recorder.start_epoch(self._loaders)
        self._start_fetcher(fetcher)
        return fetcher

    def _load_batch(self, fetcher: Any) -> Any:
        if self._is_resuming:
            raise StopIteration
        if self._reloaded:
            fetcher.iterator = iter([(self._reloaded.pop(0), fetcher.fetched, 0)])
            result = self._fetch(fetcher)
            fetcher.iterator = self._loop._combined_loader
            return result
        self._recorder.begin_load()
        result = self._fetch(fetcher)
        self._recorder.end_load(result[0])
        return result

    def capture(self) -> BatchPosition:
        """Return the position of the batch that is being trained on."""
        index = self._recorder.batches - len(self._loop._data_fetcher.batches) - 1
        return BatchPosition(start=self._start, index=index, record=self._recorder.capture())

    def start_epoch(self, on_run_start: Callable[[], None]) -> None:
        """Let the epoch loop start, which creates an iterator in every epoch but the first."""
        self._is_starting_epoch = True
        try:
            on_run_start()
        finally:
            self._is_starting_epoch = False

    def resume_epoch(self, on_run_start: Callable[[], None], position: BatchPosition, *, is_regrouped: bool) -> None:
        """Let the epoch loop start, with an iterator whose next batch is the batch at `position`. Collective.

        If the samples are regrouped into batches of another size, only their order is taken from the record.
        """
        recorder = self._recorder
        fetcher = self._loop._data_fetcher
        on_run_start()
        self._start = position.start
        recorder.load(position.record)
        if is_regrouped or not position.record:
            recorder.move_to(position.index + 1)
        can_skip = all(is_standard_class(type(loader)) for loader in self._loaders)
        methods = [method for method in Method if can_skip or method is not Method.SKIP]
        on_batch = partial(self._session.status.enter_phase, Phase.STARTING)
        source = EpochSource(
            self._open, methods, rewind=partial(self._rewind, position), on_batch=on_batch, on_skip=on_batch
        )
        resumed = recorder.resume(self._session.group, self._loaders, source)
        self._reloaded = resumed.batches[position.index - recorder.batches :]
        self._is_resuming = False
        if fetcher.length is None and self._reloaded:
            fetcher.batches.append(self._load_batch(fetcher))

    def finish_resume(self) -> None:
        """Undo the repeated hooks' changes to the loaders. Call this after the batch of `resume_epoch`."""
        self._recorder.finish_resume()

    def _rewind(self, position: BatchPosition) -> None:
        if position.start.is_new_loader:
            self._loop._combined_loader.reset()  # Persistent workers draw their seed only when they are created.
            self._set_epoch(0)
        self.load_datamodule(position)

    def _open(self) -> Iterator[Any]:
        fetcher = self._loop._data_fetcher
        self._start_fetcher(fetcher)
        # Lightning sets the epoch after it has created an iterator, and has read ahead in a stream.
        set_epoch = partial(self._set_epoch, self._loop.epoch_progress.current.processed)
        if fetcher.length is not None:
            set_epoch()

        def generate_batches() -> Iterator[Any]:
            with suppress(StopIteration):
                for count in itertools.count():
                    if count == 1 and fetcher.length is None:
                        set_epoch()
                    yield next(self._loop._combined_loader)[0]

        return generate_batches()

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
