"""Sends a rank's events to its agent as NDJSON, and logs them for people.

Without an agent, the log is the only output, so it then also gets every progress report and every checkpoint.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from typing_extensions import override

from disttrain_contract.history import LOSS, PROGRESS_LINE_PREFIX, SENT_BYTES_METRIC
from disttrain_contract.input_wait import InputWait
from disttrain_contract.messages import (  # fmt: skip
    MAX_METRICS,
    Checkpoint,
    CheckpointProblem,
    Failure,
    Finding,
    Instrumentation,
    LoggedMetrics,
    Progress,
    RecoveryReport,
    RemoteCopy,
    Restore,
    Trials,
    merge_not_recoverable,
)
from disttrain_contract.rank_protocol import BODY_TYPES, RankBody, RankEvent, encode_rank_message  # fmt: skip
from disttrain_contract.step_times import RankTimes
from disttrain_runtime.rank.metric_limits import MetricSelector, shorten_name
from disttrain_runtime.system.redaction import redact_message

logger = logging.getLogger(__name__)
_package_logger = logging.getLogger("disttrain_runtime")

LOG_INTERVAL_SECONDS = 10.0
"""The interval between progress lines in a job's log. The agent gets a report every second."""


class Reporter:
    """Reports the events of one rank. Training continues if the agent is gone."""

    def __init__(self, fd: int | None, clock: Callable[[], float]) -> None:
        self._fd = fd
        self._clock = clock
        self._lock = threading.RLock()
        self._logged_at = -math.inf
        self._metrics = MetricSelector()
        self.checkpoint_problem: CheckpointProblem | None = None
        """Why the last checkpoint has failed, or None if it has not."""

    def report_progress(self, progress: Progress, *, is_final: bool = False) -> None:
        """Report the step, the loss and the metrics."""
        self._send(RankEvent.PROGRESS, self._fit_progress(progress))
        self._report_non_finite(progress.step, {LOSS: progress.loss or 0.0, **progress.metrics})
        if is_final or self._fd is None or self._clock() - self._logged_at >= LOG_INTERVAL_SECONDS:
            self._logged_at = self._clock()
            prefix = "" if self._fd is None else PROGRESS_LINE_PREFIX
            logger.info("%s%s", prefix, format_progress(progress))
        if is_final and progress.ended is not None:
            logger.info("training ends early: %s", progress.ended.message)

    def report_metrics(self, step: int, values: Mapping[str, float]) -> None:
        """Report values that belong to exactly this step, for the job's history. Rank zero only."""
        self._report_to_history(step, values, is_evaluation=False)

    def report_evaluation(self, step: int, values: Mapping[str, float]) -> None:
        """Report all metrics of a task's evaluation, for the job's history. Rank zero only."""
        self._report_to_history(step, values, is_evaluation=True)

    def _report_to_history(self, step: int, values: Mapping[str, float], *, is_evaluation: bool) -> None:
        finite = [(shorten_name(name), value) for name, value in values.items() if math.isfinite(value)]
        for start in range(0, len(finite), MAX_METRICS):
            part = dict(finite[start : start + MAX_METRICS])
            self._send(RankEvent.METRICS, LoggedMetrics(step=step, values=part, is_evaluation=is_evaluation))
        self._report_non_finite(step, values)

    def report_instrumentation(self, instrumentation: Instrumentation) -> None:
        """Report the program's instrumentation, and from where a recovery would start."""
        not_recoverable = merge_not_recoverable([instrumentation])  # The agent drops a line that is too long.
        self._send(RankEvent.INSTRUMENTATION, replace(instrumentation, not_recoverable=not_recoverable))

    def report_observation(
        self, body: Progress | RankTimes | InputWait | Restore | Finding | Trials | CheckpointProblem
    ) -> None:
        """Report an observation of the optimizer hooks or of a review, without adding to the script's output."""
        self._send(next(event for event, kind in BODY_TYPES.items() if isinstance(body, kind)), body)

    def report_restore(self, restore: Restore) -> None:
        """Report the step and the source that this incarnation starts from."""
        self._send(RankEvent.RESTORE, restore)
        if restore.archive_path:
            logger.info("starting from step 0; the previous run was moved to %s", restore.archive_path)
        for reason in restore.skipped:
            logger.warning("checkpoint skipped: %s", reason)
        if restore.source == "memory":
            logger.info("resuming at step %d from a snapshot in memory", restore.step)
        elif restore.source == "script":
            logger.info("starting at step %d, from the checkpoint that the script names", restore.step)
        elif restore.step and not restore.digest:
            logger.info("restored from step %d, which a pod has stored from its memory", restore.step)
        elif restore.step:
            source = " in remote storage" if restore.source == "remote" else ""
            logger.info("restored from step %d%s, %s, verified", restore.step, source, restore.digest[:19])

    def report_recovery(self, report: RecoveryReport) -> None:
        """Report the results of the ranks' checks after a restore."""
        self._send(RankEvent.RECOVERY, report)
        if report.not_restored:
            logger.warning("the recovery at step %d did not restore %s", report.step, "; ".join(report.not_restored))

    def report_checkpoint(self, event: Checkpoint | CheckpointProblem) -> None:
        """Report that a checkpoint was committed or has failed."""
        self.checkpoint_problem = event if isinstance(event, CheckpointProblem) else None
        if isinstance(event, Checkpoint):
            self._send(RankEvent.CHECKPOINT, event)
            if self._fd is None:
                size = event.bytes / 1e6
                logger.info("checkpoint of step %d: %.1f MB in %.2f s, %s", event.step, size, event.seconds, event.path)
        else:
            self._send(RankEvent.CHECKPOINT_PROBLEM, event)
            logger.warning("checkpoint of step %d was not saved: %s", event.step, event.message)

    def report_waiting_save(self, problem: CheckpointProblem) -> None:
        """Report that a save of the script waits for room on the volume."""
        self._send(RankEvent.CHECKPOINT_PROBLEM, problem)

    def report_remote_copy(self, event: RemoteCopy) -> None:
        """Report that a checkpoint was copied to remote storage, or that the copy has failed."""
        self._send(RankEvent.REMOTE_COPY, event)
        if event.reason and event.step:
            logger.warning("checkpoint of step %d was not copied: %s", event.step, event.message)
        elif event.message:
            logger.warning("%s%s", "waiting for remote storage: " if event.reason else "", event.message)
        elif self._fd is None:
            logger.info("checkpoint of step %d copied to %s, verified", event.step, event.url)

    def report_failure(self, failure: Failure) -> None:
        """Report the error with which this rank is about to exit."""
        self._send(RankEvent.FAILURE, failure)

    def _fit_progress(self, progress: Progress) -> Progress:
        """Drop what the job's status cannot hold: NaN, infinite values and too many metrics."""
        loss = progress.loss if progress.loss is not None and math.isfinite(progress.loss) else None
        best = progress.best if progress.best is not None and math.isfinite(progress.best.value) else None
        metrics = self._metrics.select(progress.metrics, best.metric if best else None)
        omitted = sum(map(math.isfinite, progress.metrics.values())) - len(metrics)
        return replace(progress, loss=loss, metrics=metrics, omitted_metrics=omitted or None, best=best)

    def _report_non_finite(self, step: int, values: Mapping[str, float]) -> None:
        """Report NaN and infinite values as text, so that a curve does not simply leave them out."""
        found = [(name, value) for name, value in values.items() if not math.isfinite(value)]
        for start in range(0, len(found), MAX_METRICS):
            part = found[start : start + MAX_METRICS]
            texts = {shorten_name(name): str(value).replace("nan", "NaN") for name, value in part}
            self._send(RankEvent.METRICS, LoggedMetrics(step=step, values={}, non_finite=texts))

    def _send(self, event: RankEvent, body: RankBody) -> None:
        if (fd := self._fd) is None:
            return
        line = memoryview(encode_rank_message(event, body))
        try:
            with self._lock:
                while line:
                    line = line[os.write(fd, line) :]
        except OSError:  # The agent is gone, and this rank will be killed with it.
            self._fd = None


class _FallbackHandler(logging.Handler):
    """Writes plain lines to stdout, unless they propagate to a root logger that the program has configured."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        with suppress(Exception):  # The handler that formats a malformed record reports it.
            text = self.format(record)
            if (redacted := redact_message(text)) != text:  # The handlers of the root logger get this record next.
                record.msg, record.args, record.exc_info, record.exc_text = redacted, None, None, None
        if not (_package_logger.propagate and logging.getLogger().handlers):
            try:
                sys.stdout.write(self.format(record) + "\n")
                sys.stdout.flush()
            except (OSError, ValueError):
                self.handleError(record)


def configure_logging(*, use_root_logger: bool = True) -> None:
    """Make the runtime's log lines visible.

    Args:
        use_root_logger: Whether the root logger's handlers take over if there are any. That suits a user's script. The
            worker passes False, because libraries such as Opacus configure the root logger when they are imported.
    """
    if not use_root_logger:
        _package_logger.propagate = False
    if _package_logger.level == logging.NOTSET:
        _package_logger.setLevel(logging.INFO)
    if not _package_logger.handlers:
        _package_logger.addHandler(_FallbackHandler())


def format_progress(progress: Progress) -> str:
    """Format a report, as in `step 40/300  epoch 2  mean loss 0.532  1240 samples/s  accuracy 0.971`."""
    parts = [f"step {progress.step}" + (f"/{progress.total_steps}" if progress.total_steps else "")]
    if progress.epoch is not None:
        parts.append(f"epoch {progress.epoch}")
    if progress.loss is not None:
        parts.append(f"mean loss {progress.loss:.4g}")
    if (rate := progress.samples_per_second) is not None:
        parts.append(f"{rate:.0f} samples/s" if rate >= 10 else f"{rate:.2g} samples/s")
    # The traffic metric appears only in the status, because its large value would dominate the line.
    return "  ".join(
        parts + [f"{name} {value:.4g}" for name, value in progress.metrics.items() if name != SENT_BYTES_METRIC]
    )
