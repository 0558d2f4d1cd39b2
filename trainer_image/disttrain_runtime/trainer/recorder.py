"""Records the metrics history of a `Task`, and derives the best evaluation and early stopping from it.

Rank zero writes in a background thread, under the checkpoint fence, so that a stale process cannot. A volume that fails
or hangs loses records but never stops training. Every rank keeps all records in memory, so the next rank zero can write
those that its predecessor did not.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.messages import BestMetric, EarlyTermination
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.background_writer import BackgroundWriter
from disttrain_runtime.trainer.early_stop import check_early_stop, find_best, rank_evaluations
from disttrain_runtime.trainer.history import History, MetricsRecord, decode, records_until

logger = logging.getLogger(__name__)

HISTORY_POINTS = 50
"""The number of training steps that a run records. This is enough for a curve and costs no measurable time."""


def _wall_clock() -> float:
    return time.time()  # noqa: TID251 - the timestamp is only for people who read the history


def _probe_fence(fence: Fence) -> None:
    with suppress(OSError), fence.locked():
        pass


class MetricsRecorder:
    """One rank's view of the metrics history."""

    def __init__(self, evaluation: EvaluationConfig, wall_clock: Callable[[], float] = _wall_clock) -> None:
        self._evaluation = evaluation
        self._wall_clock = wall_clock
        self._history = History()
        self._writer = BackgroundWriter()
        self._fence: Fence | None = None
        self.is_writer = False
        self._unopened: tuple[Path, int] | None = None
        """The directory and the step at which to open the files as soon as the volume responds."""
        self._has_warned = False
        """Whether the warning about an unresponsive volume has been logged."""

    def fetch_from_peers(self, group: Group) -> Sequence[MetricsRecord]:
        """Return the records of the rank that has the most, unless rank zero was already the writer. Collective."""
        rows = group.all_gather_ints([self.is_writer, len(self._history.records)])
        src_rank = max(range(len(rows)), key=lambda rank: rows[rank][1])
        if rows[0][0] or not rows[src_rank][1]:
            return ()
        data = b"".join(record.encode() for record in self._history.records) if src_rank == group.rank else None
        return decode(group.broadcast_bytes(data, src_rank))

    def resume_as_follower(self, step: int) -> None:
        """Resume at `step` on a rank that does not write."""
        self.is_writer = False
        self._fence = None
        with suppress(FencedError):  # This is expected, because another rank has taken over.
            self._writer.raise_pending_error()
        self._history.rewind(step)

    def resume_as_writer(self, job_dir: Path | None, fence: Fence | None, step: int) -> None:
        """Resume at `step` on rank zero, and write the records that this rank has and the volume lacks."""
        self._fence = fence
        self.is_writer = True
        with suppress(FencedError):  # Our own new claim caused it. A foreign one also fails the next write.
            self._writer.raise_pending_error()
        if fence is not None:  # A claim on a hanging disk keeps the lock, so the background thread tries it first.
            self._writer.submit(partial(_probe_fence, fence))
        self._history.rewind(step)
        self._unopened = (job_dir, step) if job_dir is not None else None
        self._history.is_unread = job_dir is not None
        self.flush()

    def merge(self, records: Iterable[MetricsRecord], step: int) -> None:
        """Add a peer's records up to `step`, and write those that were missing."""
        for record in records_until(records, step):
            self._add(record)

    def add_training(self, step: int, epoch: int, loss: float | None, metrics: Mapping[str, float]) -> None:
        """Record the training loss and the other metrics of a step."""
        self._add(MetricsRecord(step=step, time=self._wall_clock(), epoch=epoch, loss=loss, training=metrics))

    def add_evaluation(self, step: int, metrics: dict[str, float], has_checkpoint: Callable[[int], bool]) -> bool:
        """Record an evaluation, and return whether it is the best among the steps that have a checkpoint."""
        self._add(MetricsRecord(step=step, time=self._wall_clock(), evaluation=metrics))
        best = self.find_best(lambda other: other == step or has_checkpoint(other))
        return best is not None and best.step == step

    def flush(self) -> bool:
        """Wait for pending writes, and return whether they completed. An unresponsive volume is not waited for."""
        if self._writer.wait():
            self._has_warned = False
            if self._unopened is not None and self._fence is not None:
                self._write_fenced(self._fence, partial(self._open, *self._unopened))
                self._unopened = self._unopened if self._history.is_unread else None
            return True
        self._warn_unresponsive()
        return False

    def _open(self, job_dir: Path, step: int) -> None:
        """Open the files, and append the records that were added while the volume did not respond."""
        newer = [record for record in self._history.records if record.step > step]
        self._history.open(job_dir, step, self._evaluation.metric)
        for record in newer:
            self._history.add(record)
            self._history.write(record)

    def has_evaluation(self, step: int) -> bool:
        """Return whether the evaluation of `step` is recorded."""
        return self._history.has(step, "evaluation")

    def find_best(self, has_checkpoint: Callable[[int], bool]) -> BestMetric | None:
        """Return the best evaluation among the steps that have a checkpoint."""
        return find_best(self._history.records, self._evaluation, has_checkpoint)

    @property
    def best_steps(self) -> Sequence[int] | None:
        """The evaluated steps from best to worst, or None while the earlier history is still unread."""
        if self._history.is_unread and self._evaluation.metric is not None:
            return None
        return tuple(b.step for b in rank_evaluations(self._history.records, self._evaluation))

    @property
    def early_stop(self) -> EarlyTermination | None:
        """The reason to stop training now, if there is one."""
        return check_early_stop(self._history.records, self._evaluation)

    def _add(self, record: MetricsRecord) -> None:
        if not self._history.add(record) or self._fence is None:
            return
        # Bind the current fence, because this rank may have another one by the time the record is written.
        if not self._writer.submit(partial(self._write_fenced, self._fence, partial(self._history.write, record))):
            self._warn_unresponsive()

    def _warn_unresponsive(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning("the volume does not respond, so the metrics history may lose records; training continues")

    def _write_fenced(self, fence: Fence, write: Callable[[], None]) -> None:
        """Run `write` under the fence. Raise `FencedError` only if this rank still believes that it is the writer."""
        try:
            with fence.locked():
                write()
        except FencedError:
            if fence is self._fence:
                raise  # Otherwise a new rank zero has written these records.
        except OSError as error:
            logger.warning("a metrics record was not written: %s; training continues", error.strerror or error)
