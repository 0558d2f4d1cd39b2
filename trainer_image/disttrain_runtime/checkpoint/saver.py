"""Saves beside training: a memory copy now, the disk in another process. One save at a time.

A save that is due while another is still being written is put off until that one has ended, so a slow disk
stretches the distance between checkpoints and never the training step.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import Tensor

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint.buffers import Capture, ChangedError, SnapshotBuffers
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import CheckpointMetadata
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.sharded import ShardedTarget
from disttrain_runtime.checkpoint.snapshot import Snapshot
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer_main import FENCED
from disttrain_runtime.checkpoint.writer_process import WriterDiedError, WriterProcess
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.background_writer import BackgroundWriter

SaveEvent = Checkpoint | CheckpointProblem
PARTITION_SECONDS = 600.0
"""A save that takes longer would be ended as hung if training waited for it."""
LOOK_SECONDS = 0.1
"""Between two looks at whether waiting still makes sense."""
_AT_ONCE = "the task changes the optimizer's state outside of its step; from now on saves copy everything before training goes on"


@dataclass(frozen=True, slots=True)
class _Begun:
    """A save as it was when it was due."""

    capture: Capture
    metadata: CheckpointMetadata
    holder: FenceHolder
    began: float
    sharded: ShardedTarget | None


class Saver:
    """The checkpoints of the rank that leads. It lives as long as that rank leads, through all incarnations."""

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
        self._volume, self._fence, self._keep, self._rejected = volume, fence, keep, tuple(rejected)
        self._asynchronous = asynchronous
        self._trusts = asynchronous
        """That what is called quiet is so."""
        self._begun: _Begun | None = None
        """A save whose copy may not be complete yet."""
        self._buffers, self._writer, self._claims = SnapshotBuffers(), WriterProcess(), BackgroundWriter()
        self._flight: int | None = None
        """The step that is being written."""
        self._hurried = False
        """The writer knows that it is waited for."""
        self._asked, self._complained, self._took = 0.0, False, 0.0
        """When it was asked; whether it was said that it does not answer; what the last save took."""
        self.best_steps: tuple[int, ...] | None = ()
        """Steps with the best evaluations: retention keeps the first of them that is there. None: it is not known, and no good one is deleted."""
        self.committed_step = committed
        """The step of the newest checkpoint known to be good."""
        self.stalled_seconds = 0.0
        """What training has waited for checkpoints in this incarnation."""

    @property
    def is_busy(self) -> bool:
        """A save is under way."""
        return self._begun is not None or (self._flight is not None and not self._writer.answered())

    def wait_until_idle(self, seconds: float, over: Callable[[], bool]) -> bool:
        """Wait for the save under way, but not longer, and not for a group that is `over`."""
        end = time.monotonic() + seconds
        if self._flight is not None:
            self.expedite()
            with self.measure_stall():
                while not self._writer.answered(LOOK_SECONDS) and time.monotonic() < end and not over():
                    pass
        return not self.is_busy

    def expedite(self) -> None:
        """Another save is due, or training waits: nothing that is on the disk already need be read again now."""
        if self._flight is not None and not self._hurried and not self._writer.answered():
            self._hurried = True
            self._writer.expedite()

    @property
    def writer_pid(self) -> int | None:
        """The process that writes; None before it is needed."""
        return self._writer.pid

    @property
    def fence(self) -> Fence:
        """Under whose number it saves."""
        return self._fence

    @property
    def latest_step(self) -> int | None:
        """The step that was saved last, written already or not yet."""
        if self._begun is not None:
            return self._begun.metadata.step
        return self._flight if self._flight is not None else self.committed_step

    def claim(self, holder: FenceHolder) -> bool:
        """The group was formed anew around this rank: go on under its number. A save under way stays good, because
        it is still this process that holds the fence. A volume that does not answer is not waited for; gives whether it has.

        Raises FencedError when an even newer incarnation holds it.
        """
        self._fence = self._fence.with_holder(holder)
        self.stalled_seconds = 0.0
        with suppress(OSError, FencedError):  # of the claim before, which may have hung until now
            self._claims.raise_pending_error()
        try:
            return self._claims.submit(partial(self._fence.claim, allow_takeover=False)) and self._claims.wait()
        except OSError:  # the older claim still keeps everybody else out; the next save says what is wrong
            return True

    def steps(self) -> set[int] | None:
        """What is on the volume; None, if that cannot be read."""
        try:
            return {*self._volume.steps()}
        except OSError:
            return None

    def set_holder(self, holder: FenceHolder) -> None:
        """Of a rank that only writes parts: belong to this group, and claim nothing."""
        self._fence = self._fence.with_holder(holder)

    def prepare(self, state: Mapping[str, Any]) -> None:
        """Make the buffers and the process before they are needed: the first save stalls no longer than the others."""
        with self.measure_stall():
            with suppress(OSError):  # no room for a process: the first save tries again, and says so
                self._writer.start()
            self._buffers.capture(state).finish()

    def save(
        self,
        state: Mapping[str, Any],
        metadata: CheckpointMetadata,
        quiet: Collection[str] = (),
        restless: Iterable[Tensor] = (),
        sharded: ShardedTarget | None = None,
    ) -> list[SaveEvent]:
        """Take a copy of the state and begin to write it. Gives what has ended since: see `poll`.

        `quiet`: top-level keys that may be copied beside training; who names some calls `wait_for_copy` before they change. `restless`: tensors
        in them that may not. `sharded`: this is a part, and another rank commits.
        """
        events, quiet = self.finish(), quiet if self._trusts else ()
        with self.measure_stall():
            began = time.monotonic()
            capture = self._buffers.capture(state, quiet, restless)
            self._begun = _Begun(capture, metadata, self._fence.holder, began, sharded)
        if not quiet:
            events += self.wait_for_copy()
        return events if self._asynchronous else events + self.finish()

    def commit_shards(self, metadata: CheckpointMetadata, sharded: ShardedTarget, began: float) -> list[SaveEvent]:
        """Make one checkpoint of the parts that several ranks have written."""
        return self.finish() + self._hand_over(Snapshot({}), metadata, self._fence.holder, began, sharded)

    def wait_for_copy(self) -> list[SaveEvent]:
        """The state is about to change: wait until its copy is complete, and hand it to the writer."""
        if self._begun is None:
            return []
        begun, self._begun = self._begun, None
        with self.measure_stall():
            try:
                snapshot = begun.capture.finish()
            except ChangedError as error:
                self._trusts = False  # once is enough: from now on everything is copied at once
                return [
                    CheckpointProblem(step=begun.metadata.step, reason="StateChanged", message=f"{error}; {_AT_ONCE}")
                ]
            return self._hand_over(snapshot, begun.metadata, begun.holder, begun.began, begun.sharded)

    def _hand_over(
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
            keep=self._keep if self.best_steps is not None else sys.maxsize,
            rejected=self._rejected,
            best=self.best_steps or (),
            began=began,
            metadata=metadata,
            snapshot=snapshot,
            sharded=sharded,
        )
        try:
            self._writer.ask(request)
        except (WriterDiedError, OSError) as error:
            return [_lost(metadata.step, error)]
        self._flight, self._hurried = metadata.step, False
        self._asked, self._complained = time.monotonic(), False
        return []

    def poll(self) -> list[SaveEvent]:
        """The outcome of a save that has ended, once. Raises FencedError when a newer incarnation owns the job."""
        return self.check_timeout() if self.is_busy else self.finish()

    @property
    def slow_save_seconds(self) -> float:
        """Seconds after which a save that has not ended is worth a word: it is written, then read again."""
        return max(PARTITION_SECONDS, 3 * self._took)

    def check_timeout(self) -> list[SaveEvent]:
        """A volume that hangs gives no error, and a job whose saves never end is unprotected: that is said once, and the next commit ends it."""
        waited = time.monotonic() - self._asked
        if self._flight is None or self._complained or waited < self.slow_save_seconds or self._writer.answered():
            return []
        self._complained = True
        message = f"the volume has not taken it for {waited:.0f} s: it hangs, or is too slow for this state"
        return [CheckpointProblem(step=self._flight, reason="IOError", message=message)]

    def finish(self) -> list[SaveEvent]:
        """Wait for the save under way, and give its outcome."""
        if events := self.wait_for_copy():
            return events
        if self._flight is None:
            return []
        self.expedite()
        with self.measure_stall():
            event = self._outcome(self._flight)
        self._flight = None
        if isinstance(event, Checkpoint):
            self.committed_step, self._took = event.step, event.seconds
            self._rejected = tuple(step for step in self._rejected if step != event.step)
            return [replace(event, stalled_seconds=round(self.stalled_seconds, 3))]
        if event.reason == FENCED:
            raise FencedError(event.message)
        return [event]

    def close(self) -> None:
        """This rank leads no more: drop the save under way, end the process, give the memory back."""
        if self._begun is not None:
            with suppress(Exception):  # its memory goes below
                self._begun.capture.finish()
        self._flight = self._begun = None
        self._writer.close()
        self._buffers.release()

    def _outcome(self, step: int) -> SaveEvent:
        try:
            answer = self._writer.answer()
        except WriterDiedError as error:
            with suppress(OSError):
                self._writer.start()  # now, so that the next save need not wait for it
            return _lost(step, error)
        assert isinstance(answer, Checkpoint | CheckpointProblem)
        return answer

    @contextmanager
    def measure_stall(self) -> Iterator[None]:
        """While inside, training waits for a checkpoint."""
        began = time.monotonic()
        try:
            yield
        finally:
            self.stalled_seconds += time.monotonic() - began


def _lost(step: int, error: Exception) -> CheckpointProblem:
    if isinstance(error, WriterDiedError):
        return CheckpointProblem(step=step, reason="WriterDied", message=f"{error}; another is started")
    return CheckpointProblem(
        step=step,
        reason="WriterDied",
        message=f"the process that writes checkpoints could not be started ({error}): the pod's limit of processes or memory is too low",
    )
