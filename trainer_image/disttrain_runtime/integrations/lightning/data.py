"""Records one rank's position in its training data, and returns a new iterator to that position.

Lightning starts the data from the beginning when it resumes within an epoch, and gives a stateful loader the state of
rank zero. Here a stateful loader gets the state that this rank's loader had before the batch. Any other loader is
started with the random state that it had at the start of the epoch, and the consumed batches are skipped.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import IterableDataset
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter

from disttrain_runtime.recovery.rank_state import capture_rng, from_bytes, restore_rng, to_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochStart:
    """What determines the batches of one iterator.

    Attributes:
        is_new_loader: Whether Lightning created the iterator along with the loader, before any `set_epoch`.
        rng: The global random state when the iterator was created, from which the workers get their seeds.
        first_batch_rng: The same at the first batch, where a `RandomSampler` draws its seed if there are no workers.
        generators: The states of the loaders' own generators.
        datamodule: The state of the data module.
    """

    is_new_loader: bool = False
    rng: bytes = b""
    first_batch_rng: bytes = b""
    generators: list[bytes] = field(default_factory=list)
    datamodule: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchPosition:
    """Where a batch is: how many came before it from its iterator, and the state of stateful loaders before it."""

    start: EpochStart
    index: int
    loader_states: list[Any] | None = None


class DataTracker:
    """Follows the fetcher of the training loop while `attach` is active."""

    def __init__(self, package: ModuleType, trainer: Any) -> None:
        self._package, self._trainer, self._loop = package, trainer, trainer.fit_loop
        self._start = EpochStart()
        self._num_fetched = self._num_iterators = 0
        self._states: dict[int, list[Any]] = {}
        self._is_starting_epoch = False
        self._first_batch_rng = b""

    @contextmanager
    def attach(self) -> Iterator[None]:
        """Observe the creation of iterators and the loading of batches inside the block."""
        kind = sys.modules[f"{self._package.__name__}.loops.fetchers"]._DataFetcher
        hooks = {"__iter__": self._before_iterator, "__next__": self._before_batch}
        with ExitStack() as patches:
            for name, hook in hooks.items():
                patches.callback(setattr, kind, name, getattr(kind, name))
                setattr(kind, name, self._precede(getattr(kind, name), hook))
            yield

    def _precede(self, method: Callable[[Any], Any], hook: Callable[[], None]) -> Callable[[Any], Any]:
        def call(fetcher: Any) -> Any:
            if fetcher is self._loop._data_fetcher:
                hook()
            result = method(fetcher)
            if fetcher is self._loop._data_fetcher and result is not fetcher:
                self._num_fetched += 1
            return result

        return call

    def _before_iterator(self) -> None:
        datamodule = self._trainer.datamodule
        self._num_fetched, self._num_iterators, self._states = 0, self._num_iterators + 1, {}
        self._start = EpochStart(
            is_new_loader=not self._is_starting_epoch,
            datamodule=copy.deepcopy(datamodule.state_dict()) if datamodule is not None else {},
            rng=capture_rng(),
            generators=[to_bytes(generator.get_state()) for generator in self._list_generators()],
        )

    def _before_batch(self) -> None:
        if self._num_fetched == 0:
            self._begin_batches()
        if all(hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict") for loader in self._loaders):
            # The fetcher reads one batch ahead in a stream, so the state before that one is needed too.
            self._states.pop(self._num_fetched - 2, None)
            self._states[self._num_fetched] = [copy.deepcopy(loader.state_dict()) for loader in self._loaders]

    def _begin_batches(self) -> None:
        if self._first_batch_rng:
            restore_rng(self._first_batch_rng)
        self._start, self._first_batch_rng = replace(self._start, first_batch_rng=capture_rng()), b""

    def capture(self) -> BatchPosition:
        """Return the position of the batch that is being trained on."""
        index = self._num_fetched - len(self._loop._data_fetcher.batches) - 1
        return BatchPosition(start=self._start, index=index, loader_states=self._states.get(index))

    def start_epoch(self, on_run_start: Callable[[], None]) -> None:
        """Let the epoch loop start, which creates an iterator in every epoch but the first."""
        self._is_starting_epoch = True
        try:
            on_run_start()
        finally:
            self._is_starting_epoch = False

    def resume_epoch(self, on_run_start: Callable[[], None], position: BatchPosition) -> None:
        """Let the epoch loop start, with an iterator whose next batch is that of `position`."""
        start, fetcher, num_iterators = position.start, self._loop._data_fetcher, self._num_iterators
        if start.is_new_loader:
            self._loop._combined_loader.reset()  # Persistent workers draw their seed only when they are created.
            self._set_epoch(0)
        self.load_datamodule(position)
        for loader, state in zip(self._loaders, position.loader_states or (), strict=False):
            loader.load_state_dict(copy.deepcopy(state))
        for generator, generator_state in zip(self._list_generators(), start.generators, strict=False):
            generator.set_state(from_bytes(generator_state))
        if start.rng:
            restore_rng(start.rng)
        self._first_batch_rng = start.first_batch_rng
        on_run_start()
        if self._num_iterators == num_iterators:
            iter(fetcher)
        self._set_epoch(self._loop.epoch_progress.current.processed)
        self._start = replace(self._start, is_new_loader=start.is_new_loader)
        if position.loader_states is None:
            self._skip_batches(position.index)

    def load_datamodule(self, position: BatchPosition) -> None:
        """Give the data module the state that it had at the start of the epoch."""
        if position.start.datamodule and self._trainer.datamodule is not None:
            self._trainer.datamodule.load_state_dict(copy.deepcopy(position.start.datamodule))

    def _skip_batches(self, count: int) -> None:
        """Skip batches. Workers must load them, because their random state depends on it."""
        iterators = self._loop._combined_loader._iterator.iterators
        is_plain = len(iterators) == 1 and type(iterators[0]) is _SingleProcessDataLoaderIter
        if count and is_plain and self._num_fetched == 0 and not isinstance(iterators[0]._dataset, IterableDataset):
            self._begin_batches()
            for _ in range(count):
                iterators[0]._next_index()
            self._num_fetched = count
        else:
            for _ in range(count):
                next(self._loop._data_fetcher, None)

    def _set_epoch(self, epoch: int) -> None:
        for loader in self._loaders:
            sys.modules[type(self._loop).__module__]._set_sampler_epoch(loader, epoch)

    @property
    def _loaders(self) -> list[Any]:
        return list(self._loop._combined_loader.flattened)

    def _list_generators(self) -> list[torch.Generator]:
        """Return the generators of the loaders and of their samplers, which may wrap other samplers."""
        generators, owners = [], self._loaders
        while owners:
            generators += [g for o in owners if isinstance(g := getattr(o, "generator", None), torch.Generator)]
            inner = (
                getattr(o, "__dict__", {}).get(n) for o in owners for n in ("batch_sampler", "sampler", "_sampler")
            )
            wrapped = (o.dataset for o in owners if type(o).__name__ == "DistributedSamplerWrapper")
            owners = [owner for owner in (*inner, *wrapped) if owner is not None]
        return generators
