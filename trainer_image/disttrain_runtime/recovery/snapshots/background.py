"""`BackgroundCopy`: the thread that writes a snapshot during the next step, and the places where training waits for it.

The waits only make a successful copy likely. Whether it is correct is decided by `DeferredState`.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.step_timer import TIMER, Part
from disttrain_runtime.recovery.snapshots.schedule import Blocker
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.updates import AfterUpdate, BeforeUpdate, add_update_listener

DeferredCheck = Callable[[Group], Callable[[], None] | None]
"""Finishes a review on any thread. Collective. It returns None on all ranks unless the state is as healthy as before.

Otherwise the training thread calls its result to record the review.
"""
_SIGNAL_SECONDS = 1.0
"""A longer wait shows the progress of the copy to the agent, so that it is not taken for a hang."""
_MAX_UPDATE_SECONDS = 2.0
"""The checks pause for at most this long during an update, which may itself be waiting for a peer."""
_MAX_PAUSED_UPDATES = 2
"""An update with a closure, as in Lightning, lasts for the whole step, so pausing for each would starve the thread."""

_FREE = Patch("torch:UntypedStorage.resize_", feature=Feature.BACKGROUND_SNAPSHOTS, scope=Scope.BLOCK)
_RELEASE = Patch("torch.cuda:empty_cache", feature=Feature.BACKGROUND_SNAPSHOTS, scope=Scope.BLOCK)
_CAPTURE_ANY = Patch("torch.accelerator:Graph.capture_begin", feature=Feature.BACKGROUND_SNAPSHOTS, scope=Scope.BLOCK)
_CAPTURE = Patch("torch.cuda:CUDAGraph.capture_begin", feature=Feature.BACKGROUND_SNAPSHOTS, scope=Scope.BLOCK)


@contextmanager
def call_before_capture(wait: Callable[[], None]) -> Iterator[None]:
    """Call a function before each capture of a CUDA graph in the block. Calls of other threads would break it."""

    def begin_capture(begin: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        wait()
        return begin(*args, **kwargs)

    with ExitStack() as stack:
        stack.enter_context(_CAPTURE.apply(begin_capture))
        if hasattr(torch.accelerator, "Graph"):
            stack.enter_context(_CAPTURE_ANY.apply(begin_capture))
        yield


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyOutcome:
    """The result of a copy in the background.

    Attributes:
        blocker: Why the next snapshots must block. It is equal on all ranks.
        record_review: The result of the `DeferredCheck`. It is None on all ranks if the copy has been discarded.
        transfer: The transfer to the buddies, if that goes on.
    """

    blocker: Blocker
    record_review: Callable[[], None] | None = None
    transfer: BackgroundTransfer | None = None


class BackgroundCopy:
    """Starts the thread.

    Args:
        write: Runs in the thread, and gets this object. It must call `release` when it has read the live tensors.
        storages: The memory of those tensors.
        heartbeat: Shows the agent that a long wait makes progress.
        device: The device on which this rank trains.

    Attributes:
        waited_seconds: For how long training has waited so far.
    """

    def __init__(
        self,
        write: Callable[[BackgroundCopy], CopyOutcome],
        storages: Collection[torch.UntypedStorage],
        heartbeat: Heartbeat,
        device: torch.device,
    ) -> None:
        self._heartbeat = heartbeat
        self._storage_ids = set(map(id, storages))
        self._pid = os.getpid()
        self._released, self._ended, self._may_check = threading.Event(), threading.Event(), threading.Event()
        self._may_check.set()
        self._launched = threading.Event()
        self._events: Mapping[torch.device, Any] = {}
        self._stream_waits: list[tuple[Any, Any]] = []
        """The events before and after each wait of a stream."""
        self._num_chunks = self._num_updates = 0
        self._is_cancelled = False
        self._outcome: CopyOutcome | None = None
        self.waited_seconds = 0.0
        with ExitStack() as stack:
            stack.callback(add_update_listener(BeforeUpdate.SNAPSHOT, self._begin_update))
            stack.callback(add_update_listener(AfterUpdate.SNAPSHOT, lambda _: self._may_check.set()))
            stack.enter_context(_FREE.apply(self._resize_storage))
            if device.type == "cuda":
                stack.enter_context(_RELEASE.apply(self._empty_cache))
                stack.enter_context(call_before_capture(self._wait_for_end))
            self._thread = BackgroundTransfer([lambda: self._run(write)])
            self._exit = stack.pop_all()

    # The thread

    def _run(self, write: Callable[[BackgroundCopy], CopyOutcome]) -> None:
        try:
            self._outcome = write(self)
        finally:
            self._released.set()
            self._launched.set()
            self._ended.set()

    def release_after(self, events: Mapping[torch.device, Any]) -> None:
        """Let the optimizer launch its kernels, which then wait on each GPU for its event."""
        self._events = events
        self._launched.set()

    def release(self) -> None:
        """Let any code change or free the live tensors."""
        self._released.set()
        self._launched.set()

    def note_chunk(self) -> None:
        """Record progress. After `release`, leave the memory bandwidth to an update that is running.

        Raises:
            CancelledError: The copy has been abandoned.
        """
        if self._is_cancelled:
            raise CancelledError
        self._num_chunks += 1
        if self._released.is_set() and not self._may_check.wait(_MAX_UPDATE_SECONDS):
            self._may_check.set()

    # Training

    def _begin_update(self, _: object) -> None:
        self._wait(self._launched)
        if self._released.is_set() or not self._events or os.getpid() != self._pid:
            self.wait_for_release()
        else:
            self._stream_waits += [_let_stream_wait(gpu, event) for gpu, event in self._events.items()]
        self._num_updates += 1
        if self._num_updates <= _MAX_PAUSED_UPDATES:
            self._may_check.clear()

    def _resize_storage(self, resize: Callable[..., Any], storage: Any, *args: Any, **kwargs: Any) -> Any:
        if id(storage) in self._storage_ids:  # Reading freed memory would end the process.
            self.wait_for_release()
        return resize(storage, *args, **kwargs)

    def _empty_cache(self, empty_cache: Callable[[], None]) -> None:
        """Wait while this rank's copy advances, because the thread holds the old memory of offloaded state.

        A thread that stands still waits for that of a peer, which CUDA may hold behind a collective that needs this
        rank. Any rank may call `empty_cache` alone, so the call then goes on without that memory.
        """
        self._wait(self._ended, needs_progress=True)
        if self._ended.is_set():
            self._thread.join()  # Its references last until then.
        empty_cache()

    def _wait_for_end(self) -> None:
        self._wait(self._ended)
        self._thread.join()

    def wait_for_release(self) -> None:
        """Wait until the live tensors may change. Raises the error with which the thread has ended, if any."""
        self._wait(self._released)
        if self._ended.is_set() and os.getpid() == self._pid:
            self._thread.finish()

    def _wait(self, event: threading.Event, timeout: float = math.inf, *, needs_progress: bool = False) -> None:
        if not event.is_set() and os.getpid() == self._pid:  # A forked process does not have the thread.
            self._may_check.set()
            began = time.monotonic()
            TIMER.run(Part.WAIT, self._signal_until, event, began + timeout, needs_progress)
            self.waited_seconds += time.monotonic() - began

    def _signal_until(self, event: threading.Event, deadline: float, needs_progress: bool) -> None:
        phase, signaled, has_signaled = self._heartbeat.phase, self._num_chunks, False
        while not event.wait(_SIGNAL_SECONDS) and time.monotonic() < deadline:
            if signaled != self._num_chunks:
                signaled, has_signaled = self._num_chunks, True
                self._heartbeat.enter(Phase.STATE_TRANSFER)
            elif needs_progress:
                break
        if has_signaled:
            self._heartbeat.enter(phase)

    @property
    def is_done(self) -> bool:
        """Whether `finish` would return at once."""
        return self._ended.is_set()

    @property
    def seconds(self) -> float:
        """For how long the thread has run, after `finish`."""
        return self._thread.seconds

    def finish(self) -> CopyOutcome:
        """Wait for the thread, and return its result or raise its error."""
        with self._exit:
            self._wait(self._ended)
            self._thread.finish()
        # The copy has ended, so a stream that has not passed its wait yet has lost no time in it.
        self.waited_seconds += sum(start.elapsed_time(end) for start, end in self._stream_waits if end.query()) / 1000
        assert self._outcome is not None
        return self._outcome

    def abandon(self, timeout: float) -> None:
        """Give the thread up to `timeout` seconds after an error has ended the training call, and then cancel it.

        A thread that still waits for a peer afterward touches neither a tensor nor a file again.
        """
        with self._exit:
            self._wait(self._ended, timeout)
            self._is_cancelled = True
            self._wait(self._ended, timeout)


def _let_stream_wait(gpu: torch.device, event: Any) -> tuple[Any, Any]:
    """Hold back the further kernels of a GPU's current stream, and return two events that measure for how long."""
    stream = torch.cuda.current_stream(gpu)
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
    start.record(stream)
    stream.wait_event(event)
    end.record(stream)
    return start, end
