"""Writes the pod's log: the output of the ranks and the agent's own log records.

Each line on stdout names its rank (see `disttrain_contract.log_lines`) or starts with `[agent] `. The output of
each rank and the agent's records are also copied to files on the volume, with a timestamp before each line, so that
`disttrain logs` can merge them once the pod is gone. All writes run on background threads, so that an unread pipe or a
hung volume cannot block the event loop and make the agent miss its lease.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath
from threading import Condition, Thread

from disttrain_contract.env import LogFormat
from disttrain_contract.failures import FailureClass
from disttrain_contract.log_lines import add_rank
from disttrain_contract.messages import Failure
from disttrain_contract.paths import agent_log_file, log_file, stacks_file
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.system.redaction import list_secrets, redact_message

logger = logging.getLogger(__name__)

AGENT_PREFIX = "[agent] "
STDOUT_LEVEL = logging.INFO
"""Records below this level describe internals, and go only to the agent's log file on the volume."""
MAX_BACKLOG_BYTES = 1024 * 1024
"""The queue size at which stdout applies backpressure to the ranks, and the copy on the volume drops lines."""
MAX_LOG_FILE_BYTES = 64 * 1024 * 1024
"""The size at which a log file is rotated. One previous file is preserved, so the latest 64 to 128 MiB remain."""
MAX_RANK_LOG_BYTES = 256 * 1024 * 1024
"""The total size of one rank's logs over all incarnations, so that logs leave enough space for checkpoints."""
RETRY_SECONDS = 30.0
"""How long writing pauses after an error on the volume, such as a full disk."""


class QueuedWriter:
    """A queue of byte strings and a daemon thread that writes them.

    Args:
        name: The name of the thread.
        write: Writes one item, given its key and data. It may block.
        on_drained: Called on the thread when the queue is no longer full.
    """

    def __init__(
        self, name: str, write: Callable[[str, bytes], None], on_drained: Callable[[], None] | None = None
    ) -> None:
        self._write = write
        self._on_drained = on_drained
        self._queue: deque[tuple[str, bytes]] = deque()
        self._backlog = 0
        self._busy = False
        self._changed = Condition()
        Thread(target=self._run, name=name, daemon=True).start()

    @property
    def is_full(self) -> bool:
        """Whether the backlog has reached `MAX_BACKLOG_BYTES`."""
        return self._backlog >= MAX_BACKLOG_BYTES

    def put(self, key: str, data: bytes) -> None:
        """Queue data without blocking, even if the queue is full. The caller is responsible for checking `is_full`."""
        with self._changed:
            self._queue.append((key, data))
            self._backlog += len(data)
            self._changed.notify_all()

    def drain(self, timeout: float) -> bool:
        """Wait until everything is written. Return False after `timeout` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._queue and not self._busy, timeout)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                key, data = self._queue.popleft()
                self._busy = True
            self._write(key, data)
            with self._changed:
                was_full = self.is_full
                self._backlog -= len(data)
                self._busy = False
                self._changed.notify_all()
            if was_full and not self.is_full and self._on_drained is not None:
                self._on_drained()


def write_stdout(_key: str, data: bytes) -> None:
    """Write all data to descriptor 1, or drop it if the reader is gone."""
    view = memoryview(data)
    try:
        while view:
            view = view[os.write(1, view) :]
    except OSError:
        pass


def add_timestamps(lines: list[bytes], now_ns: int) -> bytes:
    """Join lines and start each with the time, in the format of `kubectl logs --timestamps`."""
    seconds, nanoseconds = divmod(now_ns, 10**9)
    prefix = f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{nanoseconds:09d}Z ".encode()
    return prefix + (b"\n" + prefix).join(lines) + b"\n"


def collapse_progress_bars(lines: list[bytes]) -> list[bytes]:
    """Keep only the last state of each line that was redrawn with carriage returns, as a terminal does."""
    collapsed = []
    for line in lines:
        if b"\r" not in line.rstrip(b"\r"):
            collapsed.append(line)
            continue
        # A nested bar writes a line for each update, and then moves the cursor up to overwrite it.
        states = [state for state in line.split(b"\r") if state.strip() and not state.endswith(b"\x1b[A")]
        collapsed += [state.replace(b"\x1b[A", b"") for state in states[-1:]]
    return collapsed


def log_failure(failure: Failure) -> None:
    """Log the failure of a rank, without blaming one that may only have lost its peers."""
    if failure.failure_class is FailureClass.NETWORK:
        logger.info("rank %d has a communication error: %s", failure.rank, failure.message)
    else:
        logger.error("rank %d failed: %s", failure.rank, failure.message)


class VolumeLogFiles:
    """Appends to log files on the job's volume, rotates them and deletes old ones. An error only loses lines."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._open: dict[str, int] = {}
        """The descriptors by path, for only one incarnation, because an agent may live through thousands."""
        self._sizes: dict[str, int] = {}
        self._not_before = 0.0

    def write(self, path: str, data: bytes) -> None:
        """Append data to a file. After an error, log a warning and drop all data for `RETRY_SECONDS`."""
        if self._clock() < self._not_before:
            return
        try:
            file = self._get_descriptor(path)
            if self._sizes[path] >= MAX_LOG_FILE_BYTES:
                Path(path).replace(f"{path}.1")
                os.close(self._open.pop(path))
                file = self._get_descriptor(path)
            os.write(file, data)
        except OSError as error:
            self._not_before = self._clock() + RETRY_SECONDS
            logger.warning("the log copy on the volume is dropping lines: %s: %s", error.strerror, path)
            return
        self._sizes[path] += len(data)

    def _get_descriptor(self, path: str) -> int:
        if path not in self._open:
            directory = str(PurePosixPath(path).parent)
            for other in [p for p in self._open if str(PurePosixPath(p).parent) != directory]:
                os.close(self._open.pop(other))  # The file belongs to another incarnation.
                del self._sizes[other]
            Path(directory).mkdir(parents=True, exist_ok=True)
            _delete_old_logs(Path(path))
            file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC, 0o644)
            try:
                self._sizes[path] = os.fstat(file).st_size
            except OSError:
                os.close(file)
                raise
            self._open[path] = file
        return self._open[path]


def _delete_old_logs(path: Path) -> None:
    """Delete the oldest logs of this rank until they fit in `MAX_RANK_LOG_BYTES`. Directory names sort by age."""
    files = sorted(path.parent.parent.glob(f"*/{path.name}*"), key=lambda file: (file.parent.name, -len(file.name)))
    with suppress(OSError):  # Another pod has deleted a file first.
        sizes = [file.stat().st_size for file in files]
        while files and sum(sizes) > MAX_RANK_LOG_BYTES:
            sizes.pop(0)
            files.pop(0).unlink()


class _LogHandler(logging.Handler):
    """Formats the agent's log records and passes them to `write` with their level, without a final newline."""

    def __init__(self, write: Callable[[bytes, int], None]) -> None:
        super().__init__()
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:  # type: ignore[explicit-override]
        self._write(f"{AGENT_PREFIX}{redact_message(self.format(record))}".encode(errors="replace"), record.levelno)


class PodOutput:
    """Routes output to stdout and to the volume. Only `drain` blocks, and no method raises.

    Args:
        job_directory: The job's directory on the volume, if it has one.
        worker: The index of this worker.
        on_drained: Called on another thread when `is_full` becomes False.
        log_format: The `LogFormat` of the ranks' lines on stdout.
    """

    def __init__(
        self,
        job_directory: PurePosixPath | None,
        worker: int,
        on_drained: Callable[[], None],
        log_format: str = LogFormat.RANKED,
    ) -> None:
        self.incarnation = 0
        """The incarnation in whose directory the logs are written."""
        self._directory = job_directory
        self._worker = worker
        self._log_format = log_format
        self._secrets = list_secrets()
        self._stdout = QueuedWriter("stdout", write_stdout, on_drained)
        self._files = VolumeLogFiles()
        self._agent_files = VolumeLogFiles()
        self._agent_path = str(agent_log_file(job_directory, worker)) if job_directory else ""
        self._volume = QueuedWriter("volume-log", self._write_to_volume) if job_directory else None
        self.is_refused: Callable[[], bool] | None = None
        """Checks whether the job may not use the run on the volume. A refused job leaves its ranks' logs unchanged."""

    def _write_to_volume(self, path: str, data: bytes) -> None:
        """Write to a log file. This runs on the writer's thread, because `is_refused` reads a volume that may hang."""
        if path == self._agent_path:  # It also says why a job was refused.
            self._agent_files.write(path, data)
            return
        if (is_refused := self.is_refused) is not None and is_refused():
            return
        self.is_refused = None
        self._files.write(path, data)

    @property
    def is_full(self) -> bool:
        """Whether stdout has such a backlog that the ranks' output should no longer be read."""
        return self._stdout.is_full

    def capture_logging(self) -> Callable[[], None]:
        """Send the runtime's log records in this process to stdout and to the volume, with the agent's prefix.

        Returns:
            A function that ends this.
        """
        package_logger = logging.getLogger("disttrain_runtime")
        handler = _LogHandler(self._write_record)
        package_logger.addHandler(handler)
        package_logger.setLevel(logging.DEBUG)
        package_logger.propagate = False
        return lambda: package_logger.removeHandler(handler)

    def _write_record(self, text: bytes, level: int) -> None:
        if level >= STDOUT_LEVEL:
            self._stdout.put("", text + b"\n")
        if self._volume is not None and not self._volume.is_full:
            self._volume.put(self._agent_path, add_timestamps(text.split(b"\n"), time.time_ns()))

    def write_rank_lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        """Write a rank's lines to stdout and to its log file."""
        if not (lines := collapse_progress_bars(lines)):
            return
        shown = lines
        if self._log_format != LogFormat.RAW:
            shown = [add_rank(line, spec.rank) for line in lines]
        self._stdout.put("", b"\n".join(shown) + b"\n")
        if self._volume is not None and self._directory is not None and not self._volume.is_full:
            path = log_file(self._directory, self.incarnation, spec.rank)
            # Under torchrun, a token that the script prints would reach no file. On the writer's thread, the filter
            # would fall behind in a burst, and the full queue would drop lines.
            text = redact_message(b"\n".join(lines).decode(errors="surrogateescape"), self._secrets)
            stored = text.encode(errors="surrogateescape").split(b"\n")
            self._volume.put(str(path), add_timestamps(stored, time.time_ns()))

    def write_stacks(self, text: str) -> None:
        """Write a stack dump to the log and to a file next to the ranks' logs."""
        for line in text.splitlines():
            logger.info("%s", line)
        if self._volume is not None and self._directory is not None and not self._volume.is_full:
            file = str(stacks_file(self._directory, self.incarnation, self._worker))
            self._volume.put(file, redact_message(text, self._secrets).encode(errors="replace"))

    def drain(self, timeout: float) -> None:
        """Wait until everything is written, for at most `timeout` seconds per destination. Call this once, at exit."""
        self._stdout.drain(timeout)
        if self._volume is not None:
            self._volume.drain(timeout)
