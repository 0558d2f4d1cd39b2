"""`TrainingLoader` follows the passes over the loader of `protect`, and continues a pass after a recovery.

```python
with protect(model=model, optimizer=optimizer, loader=loader) as session:
    trainer.fit(model, loader)  # Only the library iterates over the loader.
```

A snapshot is taken when a batch is requested in a pass that has had a step. The state at that moment includes all of
the last step, whatever the order of a library's callbacks. The same request in a new process loads the state again, and
so undoes what the library has reset or repeated on its way there.

A resumed pass yields only the remaining batches. Some trainers instead expect the whole pass, and discard the batches
that are done. They request more batches in a row than any step has, and then get placeholders up to the position.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import PositionError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource, find_length
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.training_calls.loop_common.recording import suspend_recording

T = TypeVar("T")

_MAX_PEEKED_BATCHES = 2
_ITERATE = Patch("torch.utils.data:DataLoader.__iter__", feature=Feature.PROTECT, scope=Scope.BLOCK)
"""It is applied to the class of the loader, which need not be torch's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochPosition:
    """Where training is in its data.

    Attributes:
        epoch: The number of earlier passes that have had a step.
        batches: How many batches of the current pass have been taken, or 0 between two passes.
        record: The result of `DataRecorder.capture`.
        max_requests: The most batches that were requested in a row, without a backward pass or the end of a step.
    """

    epoch: int = 0
    batches: int = 0
    record: bytes = b""
    max_requests: int = 1


class LoaderListener(Protocol):
    """The training call, as its loader sees it."""

    def begin_load(self, *, has_steps: bool, is_at_end: bool) -> None:
        """Handle the request for a batch, given whether its pass has had a step, and has yielded all its batches."""

    def end_pass(self) -> None:
        """Handle the end of a pass."""

    def signal_progress(self) -> None:
        """Show that a rank which returns to its position is not hung."""

    def restore_around(self, seek: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Call `seek`, which changes the global generators, and put the state back that the next load needs."""


@dataclass(slots=True, eq=False)
class PassState:
    """What is known about one pass. It does not keep the iterator or its workers alive.

    Attributes:
        target: The position at which the pass starts, until its batches are trained on.
        first_index: The number of batches before that position.
        num_requests: How many batches were taken since training last used one.
        num_steps: How many steps have ended in it.
        is_over: Whether its iterator is exhausted, or the script has dropped it.
        is_discarding: Whether the trainer is discarding the batches that are done.
        is_requesting: Whether the listener is handling the request for a batch.
    """

    recorder: DataRecorder
    length: int | None
    target: EpochPosition | None
    first_index: int
    num_requests: int = 0
    num_steps: int = 0
    is_over: bool = False
    is_discarding: bool = False
    is_requesting: bool = False

    @property
    def is_at_end(self) -> bool:
        """Whether the pass has yielded as many batches as the loader has announced."""
        return self.recorder.batches == self.length


class TrainingLoader:
    """The loader of one training call.

    Args:
        loader: Any iterable object.
        checks: Receives the outcome of returning to a position.
        group: The ranks that read the loader together.

    Attributes:
        target: The position at which each new pass starts, until one of them is trained on.
        current: The last pass in which a step has ended.
        latest: The last pass from which a batch was taken since the previous step.
        has_early_pass: Whether several batches of a pass were read, and not trained on, before the first step.
        has_parallel_passes: Whether a step has taken batches from two passes that both go on.
        is_loading: Whether the loader's own code runs, which may iterate over further loaders.
    """

    def __init__(self, loader: Any, checks: RecoveryChecks, group: Group) -> None:
        self.loader = loader
        self._group = group
        self._recorder = DataRecorder(checks, opens_lazily=True)
        self._thread = os.getpid(), threading.get_ident()
        self._num_epochs = 0
        self._max_requests = 1
        self.target: EpochPosition | None = None
        self._used: PassState | None = None
        """The first pass whose batches this step has used. A later one may only show a sample."""
        self.current: PassState | None = None
        self.latest: PassState | None = None
        self._read: dict[PassState, None] = {}
        """The passes from which a batch was taken since the previous step."""
        self.is_loading = self.has_early_pass = self.has_parallel_passes = False

    @contextmanager
    def follow(self, listener: LoaderListener) -> Iterator[None]:
        """Record the passes that begin inside the block."""

        def begin_pass(iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
            if loader is not self.loader or self.is_loading or not self.is_own_thread():
                return iterate(loader)
            target = self.target
            state = PassState(self._recorder.fork(), find_length(loader), target, target.batches if target else 0)
            return _Pass(self, listener, state, partial(iterate, loader))

        try:
            # With resumeLoops, a second recorder would get the states of the workers instead of this one.
            with suspend_recording(self.loader), _ITERATE.apply(begin_pass, owner=type(self.loader)):
                yield
        finally:
            self._thread = (0, 0)  # The script may go on with an iterator after the block.

    def is_own_thread(self) -> bool:
        """Return whether the caller is the thread that trains, inside the block."""
        return self._thread == (os.getpid(), threading.get_ident())

    def call_loader(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function while `is_loading` is set."""
        self.is_loading = True
        try:
            return function(*arguments)
        finally:
            self.is_loading = False

    def note_batch(self, state: PassState) -> None:
        """Record that a pass has yielded a batch or a placeholder."""
        state.num_requests += 1
        self.latest, self._read[state] = state, None

    def note_use(self) -> None:
        """Record that training has used the latest batches, in a backward pass or a whole step."""
        if (latest := self.latest) is None or not latest.num_requests:
            return
        if latest.is_discarding:
            raise PositionError(
                "the trainer has discarded the first batch of the resumed epoch, but not all batches that were done"
            )
        self._max_requests = max(self._max_requests, latest.num_requests)
        latest.num_requests = 0
        self.target = latest.target = None
        if self._used is None or self._used.is_over:
            self._used = latest

    def end_step(self) -> None:
        """Record the end of a step."""
        self.note_use()
        used, self._used, self.latest = self._used, None, None
        read, self._read = self._read, {}
        self.has_parallel_passes |= sum(not (each.is_over or each.is_at_end) for each in read) > 1
        if self.current is None:  # A library may look at a batch or two to learn their shape.
            self.has_early_pass = any(each.num_requests > _MAX_PEEKED_BATCHES for each in read)
        if used is not None and used is not self.current:
            self._num_epochs += 1
            self.current, self._recorder = used, used.recorder
        if self.current is not None:
            self.current.num_steps += 1

    @property
    def is_left_early(self) -> bool:
        """Whether the last pass with a step is over, although it had further batches."""
        current = self.current
        return current is not None and current.is_over and current.recorder.batches < (current.length or 0)

    def capture(self) -> EpochPosition:
        """Return the position. A pass that is over counts as an epoch that is done."""
        current = self.current
        if current is None:
            return self.target or EpochPosition(epoch=self._num_epochs, record=self._recorder.capture())
        is_over = current.is_over or (current.is_at_end and not current.is_requesting)
        return EpochPosition(
            epoch=self._num_epochs - (not is_over),
            batches=0 if is_over else current.recorder.batches,
            record=current.recorder.capture(),
            max_requests=self._max_requests,
        )

    def restore(self, position: EpochPosition) -> None:
        """Let the next pass start at the result of `capture`."""
        self._num_epochs, self._max_requests = position.epoch, position.max_requests
        self._recorder.watch(self.loader)
        self._recorder.load(position.record)
        self._recorder.finish_resume()
        self.target = position if position.batches else None

    def seek(self, state: PassState, source: EpochSource) -> Iterator[Any]:
        """Return an iterator that is at the target of a pass, and verify its last batches."""
        assert state.target is not None
        state.recorder.load(state.target.record)
        resumed = self.call_loader(state.recorder.resume, self._group, self.loader, source)
        state.recorder.finish_resume()
        return resumed.iterator

    def end_pass(self, state: PassState) -> None:
        """Record that a pass is exhausted. If it was resumed after its last batch, that completes the epoch."""
        state.is_over = True
        if state.target is not None and state.recorder.batches == state.first_index:
            self._num_epochs += 1
            self.target, self.current, self._recorder = None, state, state.recorder


class _Pass:
    """Stands for an iterator of the training loader. One that starts at a position goes there for its first batch."""

    def __init__(
        self, owner: TrainingLoader, listener: LoaderListener, state: PassState, iterate: Callable[[], Iterator[Any]]
    ) -> None:
        self._owner = owner
        self._listener = listener
        self._state = state
        self._iterate = iterate
        self._iterator: Iterator[Any] | None = None
        self._placeholder: Any = None
        self._num_yielded = 0
        if state.target is None:
            self._start()

    def _start(self) -> None:
        self._state.target, self._state.first_index = None, 0
        self._state.recorder.start_epoch(self._owner.loader)
        self._iterator = self._owner.call_loader(self._iterate)

    def __del__(self) -> None:
        self._state.is_over = True

    def __iter__(self) -> _Pass:
        return self

    def __len__(self) -> int:
        return len(self._owner.loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_iterator"), name)

    def __next__(self) -> Any:
        owner, state = self._owner, self._state
        if self._iterator is not None and not owner.is_own_thread():
            return next(self._iterator)
        if state.is_over:
            raise StopIteration
        state.is_requesting = True
        try:
            self._listener.begin_load(has_steps=state is owner.current, is_at_end=state.is_at_end)
        finally:
            state.is_requesting = False
        self._num_yielded += 1
        if self._iterator is None and owner.target is None:  # Another pass has continued the epoch.
            self._start()
        if state.target is not None and self._needs_placeholder(state.target):
            owner.note_batch(state)
            return self._placeholder
        if self._iterator is None:
            signal = self._listener.signal_progress
            source = EpochSource(self._iterate, on_batch=signal, on_skip=signal)
            self._iterator = self._listener.restore_around(partial(owner.seek, state, source))
        batch = self._load(self._iterator)
        self._placeholder = batch if state.target is not None else None
        owner.note_batch(state)
        return batch

    def _needs_placeholder(self, target: EpochPosition) -> bool:
        """Return whether the trainer will discard the batch that it requests, because that batch is done."""
        state = self._state
        if self._num_yielded == target.max_requests + 1:
            if target.max_requests > target.batches:
                raise PositionError("the trainer skips batches by itself, and reads further ahead than it skips")
            state.is_discarding = True
        if state.is_discarding and self._num_yielded > target.batches:
            # It has discarded the real batches too, so the pass returns to the position again.
            state.is_discarding, state.num_requests, self._iterator = False, 0, None
        return state.is_discarding

    def _load(self, iterator: Iterator[Any]) -> Any:
        recorder = self._state.recorder
        recorder.begin_load()
        try:
            batch = self._owner.call_loader(next, iterator)
        except StopIteration:
            self._iterator = iter(())
            self._owner.end_pass(self._state)
            self._listener.end_pass()
            raise
        recorder.end_load(batch)
        return batch
