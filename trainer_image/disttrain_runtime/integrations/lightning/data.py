"""Records one rank's position in its training data, and returns a new iterator to that position.

Lightning starts the data from the beginning when it resumes within an epoch, and gives a stateful loader the state of
rank zero. Here `DataRecorder` returns each rank's loaders to their own position, and verifies it.
"""

from __future__ import annotations

import copy
import itertools
import math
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
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value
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
class Reload:
    """The state with which `reload_dataloaders_every_n_epochs` has last called `train_dataloader`.

    Attributes:
        datamodule: The state of the data module.
        scalars: The attributes that had changed since the first call, of the module and of the data module.
        counters: The result of `StateRestorer.pack_counters`, which has any other state, such as a new `Subset`.
    """

    epoch: int
    rng: bytes
    datamodule: dict[str, Any]
    scalars: list[dict[str, Any]]
    counters: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class ReloadedEpochStart(EpochStart):
    """The same for a loader that is not the first. Stored pickles of `EpochStart` could not take another field."""

    reload: Reload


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
        self._reload: Reload | None = None
        self._initial_scalars: list[dict[str, Any]] = []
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

    def set_up(self, set_up: Callable[[], None], position: BatchPosition | None, *, is_tracked: bool) -> None:
        """Let Lightning build its loaders if that is due, on the way to a position as it had built them there.

        Lightning needs them before the session tracks the script's state, so they are built again once `is_tracked`.
        """
        trainer, loop, earlier = self._trainer, self._loop, self._loop._combined_loader
        interval = trainer.reload_dataloaders_every_n_epochs
        self._initial_scalars = self._initial_scalars or self._read_scalars()
        if position is not None:
            reload = position.start.reload if isinstance(position.start, ReloadedEpochStart) else None
            # A set-up hook that asks for the length of an epoch has got that of the first one.
            if reload is None or (reload is self._reload and not is_tracked) or trainer.current_epoch < reload.epoch:
                set_up()
            else:
                if is_tracked:
                    self._session.restorer.preview(reload.counters)
                self._repeat_reload(set_up, reload)
        elif earlier is None or not 0 < interval <= trainer.current_epoch - loop._last_train_dl_reload_epoch:
            set_up()
        else:
            pairs = zip(self._read_scalars(), self._initial_scalars, strict=True)
            scalars = [dict(now.items() - initial.items()) for now, initial in pairs]
            self._reload = Reload(  # Lightning creates an iterator along with the loader, which records this.
                epoch=trainer.current_epoch,
                rng=capture_rng(),
                datamodule=self._copy_datamodule(),
                scalars=scalars,
                counters=self._session.restorer.pack_counters(),
            )
            set_up()

    def _repeat_reload(self, set_up: Callable[[], None], reload: Reload) -> None:
        self._reload = reload
        self._load_datamodule(reload.datamodule)
        for owner, scalars in zip(self._owners, reload.scalars, strict=True):
            getattr(owner, "__dict__", {}).update(scalars)
        restore_rng(reload.rng)
        self._loop._last_train_dl_reload_epoch = -math.inf
        epochs = self._loop.epoch_progress.current  # `current_epoch` is one of these, depending on the release.
        with override_value(epochs, "processed", reload.epoch), override_value(epochs, "completed", reload.epoch):
            set_up()

    @property
    def _owners(self) -> tuple[object, object]:
        return self._trainer.lightning_module, self._trainer.datamodule

    def _read_scalars(self) -> list[dict[str, Any]]:
        tables = (getattr(owner, "__dict__", {}).items() for owner in self._owners)
        return [{n: v for n, v in items if type(v) in SCALAR_TYPES and not _is_internal(n)} for items in tables]

    def _copy_datamodule(self) -> dict[str, Any]:
        datamodule = self._trainer.datamodule
        return copy.deepcopy(datamodule.state_dict()) if datamodule is not None else {}

    def _create_iterator(self, fetcher: Any) -> Any:
        if self._is_resuming:  # Lightning needs one iterator to find the length.
            self._recorder.watch(self._loaders)
            return self._start_fetcher(fetcher) if fetcher.iterator is None else fetcher
        create = EpochStart if self._reload is None else partial(ReloadedEpochStart, reload=self._reload)
        self._start = create(is_new_loader=not self._is_starting_epoch, datamodule=self._copy_datamodule())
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

    def resume_epoch(
        self,
        on_run_start: Callable[[], None],
        position: BatchPosition,
        *,
        is_regrouped: bool,
        assigned: bytes,
        is_shared: bool,
    ) -> None:
        """Let the epoch loop start, with an iterator whose next batch is the batch at `position`. Collective.

        If the samples are regrouped into batches of another size, only their order is taken from the record.
        See `DataRecorder.move_to` for `assigned` and `is_shared`.
        """
        recorder = self._recorder
        fetcher = self._loop._data_fetcher
        on_run_start()
        self._start = position.start
        recorder.load(position.record)
        if is_regrouped or not position.record:
            recorder.move_to(position.index + 1, assigned=assigned, is_shared=is_shared)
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
        self._load_datamodule(position.start.datamodule)

    def _load_datamodule(self, state: dict[str, Any]) -> None:
        if state and self._trainer.datamodule is not None:
            self._trainer.datamodule.load_state_dict(copy.deepcopy(state))

    def _set_epoch(self, epoch: int) -> None:
        for loader in self._loaders:
            sys.modules[type(self._loop).__module__]._set_sampler_epoch(loader, epoch)

    @property
    def _loaders(self) -> list[Any]:
        return list(self._loop._combined_loader.flattened)


def _is_internal(name: str) -> bool:
    return name.startswith("_") or name == "training"
