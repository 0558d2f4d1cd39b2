"""Records the messages of the pod's ranks in the job's history on the volume, from which the dashboard draws curves.

The agent does this instead of the rank, so that it works for every kind of program and takes no time from training. As
with the logs, a volume that fails or hangs only loses records. The metrics of a `Task` also go to TensorBoard.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from disttrain_contract import history, paths
from disttrain_contract.history import HistoryRecord, RecordKind
from disttrain_contract.messages import Checkpoint, LoggedMetrics, Progress, Restore
from disttrain_contract.rank_protocol import RankBody
from disttrain_runtime.agent.reporting.output import QueuedWriter
from disttrain_runtime.agent.reporting.tensorboard import TensorBoardWriter
from disttrain_runtime.system.durable import replace_file

logger = logging.getLogger(__name__)


def build_history_record(body: RankBody, job_uid: str, incarnation: int, now: float) -> HistoryRecord | None:
    """Return the record for a rank's message, or None if the history has none of its kind."""
    values: Mapping[str, float | None] = {}
    non_finite: Mapping[str, str] = {}
    match body:
        case Progress():
            speeds = {
                history.SAMPLES_PER_SECOND: body.samples_per_second,
                history.STEPS_PER_SECOND: body.steps_per_second,
            }
            kind = RecordKind.PROGRESS
            values = {**body.metrics, history.LOSS: body.loss, **speeds}
        case LoggedMetrics():
            kind = RecordKind.EVALUATION if body.is_evaluation else RecordKind.METRICS
            values = body.values
            non_finite = body.non_finite
        case Checkpoint():
            kind = RecordKind.CHECKPOINT
            values = {"bytes": body.bytes, "seconds": body.seconds}
        case Restore():
            kind = RecordKind.RESTORE
        case _:
            return None
    return HistoryRecord(
        kind=kind,
        job=job_uid,
        incarnation=incarnation,
        step=body.step,
        time=round(now, 3),
        call=body.call if isinstance(body, Restore) else 0,
        values={name: float(f"{value:.6g}") for name, value in values.items() if value is not None},
        non_finite=non_finite,
    )


def append_to_history(path: Path, line: bytes, limit: int = history.MAX_HISTORY_BYTES) -> None:
    """Append a line, and downsample the file to half of `limit` once it exceeds that many bytes. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    # The file is opened each time, because another pod may have been rank 0 and replaced it in the meantime.
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o644), "r+b", 0) as file:
        size = os.fstat(file.fileno()).st_size
        is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write(b"\n" + line if is_torn else line)
    if size + len(line) > limit:
        replace_file(path, history.downsample_history(path.read_bytes(), limit // 2))


class HistoryWriter:
    """Appends records on a background thread. Only `drain` blocks, and no method raises."""

    def __init__(self, job_directory: PurePosixPath | None, job_uid: str, *, runs_task: bool = False) -> None:
        self._path = str(paths.history_file(job_directory)) if job_directory is not None else ""
        self._job_uid = job_uid
        self._tensorboard: TensorBoardWriter | None = None
        if runs_task and job_directory is not None:
            self._tensorboard = TensorBoardWriter(Path(job_directory, paths.TENSORBOARD), Path(self._path))
        self._queue: QueuedWriter | None = None
        self._has_warned = False

    def record(self, body: RankBody, incarnation: int) -> None:
        """Record a rank's message if it belongs in the history and the job has a volume."""
        now = time.time()  # noqa: TID251 - the timestamp is only for people who read the history
        if not self._path or (record := build_history_record(body, self._job_uid, incarnation, now)) is None:
            return
        if self._queue is None:  # Most pods never run rank 0.
            self._queue = QueuedWriter("history", self._write)
        if not self._queue.is_full:
            self._queue.put(self._path, history.encode_record(record))

    def drain(self, timeout: float) -> None:
        """Wait for at most `timeout` seconds until all records are written."""
        if self._queue is not None:
            self._queue.drain(timeout)

    def _write(self, path: str, line: bytes) -> None:
        try:
            append_to_history(Path(path), line)
            if self._tensorboard is not None:
                for record in history.decode_records(line):
                    self._tensorboard.add(record)
        except OSError as error:
            if not self._has_warned:
                file = error.filename or path
                logger.warning("the history on the volume is dropping records: %s: %s", error.strerror, file)
            self._has_warned = True
