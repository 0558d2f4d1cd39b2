"""Asynchronous saving: training waits for a memory copy, and a separate process writes it to the disk.

`Checkpointer` drives a `Saver`. Only one save runs at a time. A save that becomes due in the meantime is postponed, so
a slow disk lengthens the interval between checkpoints and not the training step.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import Tensor

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint.buffers import (
    NO_CONSTANTS,
    Capture,
    Constants,
    ExistingCopy,
    SnapshotBuffers,
    StateChangedError,
)
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.helper_process import HelperDiedError
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.sharded import ShardedTarget
from disttrain_runtime.checkpoint.snapshot import Snapshot
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer_main import FENCED
from disttrain_runtime.checkpoint.writer_process import WriterProcess
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.background_writer import BackgroundWriter

SaveEvent = Checkpoint | CheckpointProblem
SLOW_SAVE_SECONDS = 600.0
"""A save without progress for this long is reported as a problem. A rank that waited for it would count as hung."""
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class _PendingSave:
    """A save whose memory copy has started but has not been sent to the writer yet."""

    capture: Capture
    metadata: CheckpointMetadata
    holder: FenceHolder
    began: float
    sharded: ShardedTarget | None


class Saver:
    """Saves the checkpoints of rank 0, or the shards of any rank, across incarnations.

    Methods that return events report each finished save exactly once. They raise FencedError if a newer incarnation has
    claimed the job's directory.
    """

    def __init__(
        self,
        volume: Volume,
        fence: Fence,
        *,
        keep: int,
        asynchronous: bool,
        committed: int | None,
        rejected: Collection[int],
    ) -> None:
        """Create a saver. The writer process starts on first use.

        Args:
            volume: The job's directory.
            fence: Guards every commit.
            keep: The number of checkpoints to retain.
            asynchronous: If false, `save` waits for the commit.
            committed: The step of the newest valid checkpoint on the volume.
            rejected: Steps whose checkpoints failed verification.
        """
        self._volume = volume
        self._fence = fence
        self._keep = keep
        self._rejected = tuple(rejected)
        self._asynchronous = asynchronous
        self._may_defer = asynchronous
        self._pending: _PendingSave | None = None
        self._buffers = SnapshotBuffers()
        self._writer = WriterProcess()
        self._claims = BackgroundWriter()
        self._writing_step: int | None = None
        """The step that the writer process is working on."""
        self._is_expedited = False
        self._progressed_at = 0.0
        self._timeout_reported = False
        self._last_save_seconds = 0.0
        self.best_steps: tuple[int, ...] = ()
        """Steps with the best evaluations, best first."""
        self.committed_step = committed
        """The step of the newest valid checkpoint."""
        self.stalled_seconds = 0.0
        """The total time that training has waited for checkpoints in this incarnation."""

    @property
    def is_busy(self) -> bool:
        """Whether a save is in progress."""
        return self._pending is not None or (self._writing_step is not None and not self._writer.has_response())

    def wait_until_idle(self, seconds: float, is_cancelled: Callable[[], bool]) -> bool:
        """Wait until the save in progress ends, `seconds` pass or `is_cancelled()` is true. Return whether it ended."""
        deadline = time.monotonic() + seconds
        if self._writing_step is not None:
            self.expedite()
            with self.measure_stall():
                while (
                    not self._writer.has_response(POLL_SECONDS) and time.monotonic() < deadline and not is_cancelled()
                ):
                    pass
        return not self.is_busy

    def expedite(self) -> None:
        """Ask the writer to skip optional verification, because training is waiting or another save is due."""
        if self._writing_step is not None and not self._is_expedited and not self._writer.has_response():
            self._is_expedited = True
            self._writer.expedite()

    @property
    def writer_pid(self) -> int | None:
        """The PID of the writer process, or None if it has not been started."""
        return self._writer.pid

    @property
    def latest_step(self) -> int | None:
        """The step of the most recent save, whether committed or still in progress."""
        if self._pending is not None:
            return self._pending.metadata.step
        return self._writing_step if self._writing_step is not None else self.committed_step

    def claim(self, holder: FenceHolder) -> bool:
        """Claim the fence for a new incarnation after a reconfiguration.

        A save in progress can still commit, because the claimant is unchanged.

        Returns:
            False if the volume did not respond in time. The claim then continues in the background.

        Raises:
            FencedError: An even newer incarnation holds the fence.
        """
        self._fence = self._fence.with_holder(holder)
        self.stalled_seconds = 0.0
        with suppress(OSError, FencedError):  # Discard the error of an earlier claim that finished late.
            self._claims.raise_pending_error()
        try:
            return self._claims.submit(partial(self._fence.claim, allow_takeover=False)) and self._claims.wait()
        except OSError:  # The previous claim still excludes other writers, and the next save reports the error.
            return True

    def steps(self) -> set[int] | None:
        """Return the steps on the volume, or None if it cannot be read."""
        try:
            return {*self._volume.steps()}
        except OSError:
            return None

    def set_holder(self, holder: FenceHolder) -> None:
        """Switch to a new incarnation without claiming the fence. For a saver that only writes shards."""
        self._fence = self._fence.with_holder(holder)

    def prepare(self, state: Mapping[str, Any], constants: Constants = NO_CONSTANTS, *, has_copy: bool = False) -> None:
        """Allocate the buffers and start the writer in advance, so that the first save is as fast as later ones."""
        with self.measure_stall():
            with suppress(OSError):  # The first save tries again and reports the error.
                self._writer.start()
            if has_copy:  # Saves will be written from an `ExistingCopy`.
                self._buffers.record_frozen(state, constants.frozen)
            else:
                self._buffers.capture(state, constants=constants).finish()

    def save(
        self,
        state: Mapping[str, Any],
        metadata: CheckpointMetadata,
        deferred_keys: Collection[str] = (),
        eager_tensors: Iterable[Tensor] = (),
        sharded: ShardedTarget | None = None,
        constants: Constants = NO_CONSTANTS,
        existing: ExistingCopy | None = None,
    ) -> list[SaveEvent]:
        """Finish the previous save, copy the state and start writing it.

        Args:
            state: A nested state dict.
            metadata: The contents of the manifest.
            deferred_keys: Top-level keys that may be copied in the background. The caller must call `wait_for_copy`
                before changing their tensors.
            eager_tensors: Tensors under `deferred_keys` that must be copied immediately.
            sharded: Set if `state` is one shard of a checkpoint that rank 0 commits later.
            constants: What is stored once for all checkpoints in which it is equal.
            existing: A copy to write from. It must not change while `is_busy`.

        Returns:
            The results of saves that finished during this call.
        """
        events = self.finish()
        deferred_keys = deferred_keys if self._may_defer else ()
        with self.measure_stall():
            began = time.monotonic()
            capture = self._buffers.capture(state, deferred_keys, eager_tensors, constants, existing)
            self._pending = _PendingSave(capture, metadata, self._fence.holder, began, sharded)
        if not deferred_keys:
            events += self.wait_for_copy()
        return events if self._asynchronous else events + self.finish()

    def commit_shards(self, metadata: CheckpointMetadata, sharded: ShardedTarget, began: float) -> list[SaveEvent]:
        """Start the commit of a sharded checkpoint that all ranks have finished writing."""
        return self.finish() + self._submit(Snapshot({}), metadata, self._fence.holder, began, sharded)

    def wait_for_copy(self) -> list[SaveEvent]:
        """Wait for the background copy and pass it to the writer. Call this before the state changes."""
        if self._pending is None:
            return []
        pending = self._pending
        self._pending = None
        with self.measure_stall():
            try:
                snapshot = pending.capture.finish()
            except StateChangedError as error:
                self._may_defer = False
                message = f"{error}. From now on, training waits until the entire state has been copied."
                return [CheckpointProblem(step=pending.metadata.step, reason="StateChanged", message=message)]
            return self._submit(snapshot, pending.metadata, pending.holder, pending.began, pending.sharded)

    def _submit(
        self,
        snapshot: Snapshot,
        metadata: CheckpointMetadata,
        holder: FenceHolder,
        began: float,
        sharded: ShardedTarget | None,
    ) -> list[SaveEvent]:
        request = SaveRequest(
            job_dir=self._volume.job_dir,
            holder=holder,
            claimant=self._fence.claimant,
            lazy_claim=self._fence.lazy_claim,
            keep=self._keep,
            rejected=self._rejected,
            best=self.best_steps,
            began=began,
            metadata=metadata,
            snapshot=snapshot,
            sharded=sharded,
        )
        try:
            self._writer.submit(request)
        except (HelperDiedError, OSError) as error:
            return [_make_writer_problem(metadata.step, error)]
        self._writing_step = metadata.step
        self._is_expedited = False
        self._progressed_at = time.monotonic()
        self._timeout_reported = False
        return []

    def poll(self) -> list[SaveEvent]:
        """Return the result of a finished save, or a warning about a slow one, without blocking."""
        return self.check_timeout() if self.is_busy else self.finish()

    @property
    def slow_save_seconds(self) -> float:
        """The time after which an unfinished save is reported. It allows for writing and verifying."""
        return max(SLOW_SAVE_SECONDS, 3 * self._last_save_seconds)

    def check_timeout(self) -> list[SaveEvent]:
        """Report once that the save in progress is overdue. A hung volume raises no error by itself."""
        waited = time.monotonic() - self._progressed_at
        if (
            self._writing_step is None
            or self._timeout_reported
            or waited < self.slow_save_seconds
            or self._writer.has_response()
        ):
            return []
        if self._writer.poll_progress():
            self._progressed_at = time.monotonic()
            return []
        self._timeout_reported = True
        message = f"the save has made no progress for {waited:.0f} s: the volume hangs"
        return [CheckpointProblem(step=self._writing_step, reason="IOError", message=message)]

    def finish(self) -> list[SaveEvent]:
        """Wait for the save in progress and return its result."""
        if events := self.wait_for_copy():
            return events
        if self._writing_step is None:
            return []
        self.expedite()
        with self.measure_stall():
            event = self._receive_result(self._writing_step)
        self._writing_step = None
        if isinstance(event, Checkpoint):
            self.committed_step = event.step
            self._last_save_seconds = event.seconds
            self._rejected = tuple(step for step in self._rejected if step != event.step)
            return [replace(event, stalled_seconds=round(self.stalled_seconds, 3))]
        if event.reason == FENCED:
            raise FencedError(event.message, event.fenced_by)
        return [event]

    def close(self) -> None:
        """Cancel the save in progress, kill the writer process and free the buffers."""
        if self._pending is not None:
            with suppress(Exception):  # The copy thread must stop before its buffers are freed.
                self._pending.capture.finish()
        self._writing_step = self._pending = None
        self._writer.close()
        self._buffers.release()

    def _receive_result(self, step: int) -> SaveEvent:
        try:
            result = self._writer.receive_result()
        except HelperDiedError as error:
            with suppress(OSError):
                self._writer.start()  # Restart it now, so that the next save does not wait for it.
            return _make_writer_problem(step, error)
        assert isinstance(result, Checkpoint | CheckpointProblem)
        return result

    @contextmanager
    def measure_stall(self) -> Iterator[None]:
        """Add the time spent in the block to `stalled_seconds`."""
        began = time.monotonic()
        try:
            yield
        finally:
            self.stalled_seconds += time.monotonic() - began


def _make_writer_problem(step: int, error: Exception) -> CheckpointProblem:
    if isinstance(error, HelperDiedError):
        return CheckpointProblem(step=step, reason="WriterDied", message=f"{error}; a new one is started")
    return CheckpointProblem(
        step=step,
        reason="WriterDied",
        message=f"the process that writes checkpoints could not be started ({error}): "
        "raise the limit of processes or memory",
    )
