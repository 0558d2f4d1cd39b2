"""Runs a program that downloads something, and starts it again if it stalls.

The timeouts of apt, Go, buildah and rattler differ, and none of them covers every wait. A slow download still writes
what it receives, and a build still computes, so only a program that does neither is ended. uv and pip have read
timeouts and retries of their own.
"""

from __future__ import annotations

import shlex
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from dev.cluster.command import ClusterError, stream
from dev.cluster.progress import print_line

STALL_SECONDS = 120.0
ATTEMPTS = 3
# An idle event loop stays below both of these for `STALL_SECONDS`.
MIN_PROGRESS_BYTES = 16 << 10
MIN_PROGRESS_CPU_SECONDS = 2.0


def run_download(
    argv: Sequence[str],
    on_line: Callable[[str], None] = lambda _: None,
    *,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    log: Path | None = None,
) -> None:
    """Run a program that can safely be repeated, passing each output line to `on_line` and appending it to `log`.

    Raises:
        ClusterError: If the program fails, or stalls in each attempt.
    """
    for attempt in range(1, ATTEMPTS + 1):
        watchdog = _StallWatchdog(on_line)
        try:
            stream(argv, watchdog.record_line, env=env, cwd=cwd, log=log, on_start=watchdog.start)
        except ClusterError:
            if not watchdog.has_stalled:
                raise
        finally:
            watchdog.stop()
        if not watchdog.has_stalled:
            return
        print_line(f"    the download has made no progress for {STALL_SECONDS:g} s (attempt {attempt} of {ATTEMPTS})")
    raise ClusterError(
        f"{shlex.join(argv)[:300]}\n  stalled in each of {ATTEMPTS} attempts. Check the network connection, the proxy "
        "and the package mirror, and run the command again."
    )


class _StallWatchdog:
    """Ends a process and its descendants when they have not printed, written or computed for `STALL_SECONDS`."""

    def __init__(self, on_line: Callable[[str], None]) -> None:
        self.has_stalled = False
        self._on_line = on_line
        self._progressed_at = time.monotonic()
        self._stopped = threading.Event()

    def start(self, pid: int) -> None:
        if psutil.LINUX:  # Without the I/O counters of Linux, a slow download would look like a stalled one.
            threading.Thread(target=self._watch, args=(psutil.Process(pid),), daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def record_line(self, text: str) -> None:
        self._progressed_at = time.monotonic()
        self._on_line(text)

    def _watch(self, root: psutil.Process) -> None:
        known_bytes, known_seconds = 0, 0.0
        while not self._stopped.wait(STALL_SECONDS / 20):
            try:
                processes = [root, *root.children(recursive=True)]
                written = sum(process.io_counters().write_chars for process in processes)
                seconds = sum(sum(process.cpu_times()[:4]) for process in processes)
            except psutil.Error:  # A process has just exited, or belongs to another user. Neither shows a stall.
                continue
            has_written = abs(written - known_bytes) >= MIN_PROGRESS_BYTES
            has_computed = abs(seconds - known_seconds) >= MIN_PROGRESS_CPU_SECONDS
            if has_written or has_computed:
                known_bytes, known_seconds, self._progressed_at = written, seconds, time.monotonic()
            elif time.monotonic() - self._progressed_at > STALL_SECONDS:
                self.has_stalled = True
                _end_processes(processes)
                return


def _end_processes(processes: list[psutil.Process]) -> None:
    """Send SIGTERM first, so that a builder can remove its mounts."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.terminate()
    for process in psutil.wait_procs(processes, timeout=10)[1]:
        with suppress(psutil.NoSuchProcess):
            process.kill()
