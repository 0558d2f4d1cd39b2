"""Tests the non-blocking writer and the log files on the volume."""

from __future__ import annotations

import errno
import gc
import logging
import os
import threading
import time
import tracemalloc
from pathlib import Path, PurePosixPath
from unittest.mock import Mock

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.ranks.buffers import LineBuffer
from disttrain_runtime.agent.reporting import output
from disttrain_runtime.agent.reporting.output import QueuedWriter, VolumeLogFiles


def test_writes_in_order() -> None:
    written: list[tuple[str, bytes]] = []
    writer = QueuedWriter("test", lambda key, data: written.append((key, data)))
    for number in range(100):
        writer.put("k", b"%d" % number)
    assert writer.drain(10)
    assert written == [("k", b"%d" % number) for number in range(100)]


def test_progress_bars_are_collapsed() -> None:
    lines = [b"\r 1%\r50%\r99%", b"\rinner 5%\x1b[A", b"\r5%\r   \rtext", b"", b"windows\r"]
    assert output.collapse_progress_bars(lines) == [b"99%", b"text", b"", b"windows\r"]
    assert output.collapse_progress_bars(LineBuffer(10).feed(b"\r10%\r20%\r30%")) == [b"20%"]


def test_peer_is_not_blamed_and_debug_goes_to_file(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Both fixtures restore what `capture_logging` changes.
    caplog.set_level(logging.INFO, "disttrain_runtime")
    monkeypatch.setattr(logging.getLogger("disttrain_runtime"), "propagate", False)
    monkeypatch.setattr(logging.getLogger("disttrain_runtime"), "handlers", [])
    pod = output.PodOutput(PurePosixPath(tmp_path), 0, lambda: None)
    pod.capture_logging()
    output.log_failure(Failure(rank=0, local_rank=0, exit_code=1, failure_class=FailureClass.NETWORK, message="reset"))
    output.logger.debug("an internal detail")
    pod.drain(10)
    assert capfd.readouterr().out == "[agent] rank 0 has a communication error: reset\n"
    assert "an internal detail" in next(tmp_path.rglob("*.log")).read_text()


def test_blocked_write_does_not_block_caller() -> None:
    unblock, drained = threading.Event(), threading.Event()
    writer = QueuedWriter("test", lambda key, data: unblock.wait(10) and None, drained.set)
    start_time = time.monotonic()
    while not writer.is_full:
        writer.put("", bytes(64 * 1024))
    assert not writer.drain(0.01) and time.monotonic() - start_time < 5
    unblock.set()
    assert drained.wait(10) and writer.drain(10) and not writer.is_full


def test_slow_filter_drops_no_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the volume may fill the queue. The filter gets no time on the writer's thread until the burst has ended."""
    has_ended, written = threading.Event(), threading.Semaphore(0)

    def redact(text: str, *_: object) -> str:
        if threading.current_thread() is not threading.main_thread():
            has_ended.wait(10)
        return text.replace("secret", "hidden")

    monkeypatch.setattr(output, "redact_message", redact)
    monkeypatch.setattr(output, "write_stdout", lambda key, data: None)
    monkeypatch.setattr(output, "MAX_BACKLOG_BYTES", 100)
    stored: list[bytes] = []
    monkeypatch.setattr(VolumeLogFiles, "write", lambda self, path, data: (stored.append(data), written.release()))
    pod = output.PodOutput(PurePosixPath(tmp_path), 0, lambda: None)
    for _ in range(10):
        pod.write_rank_lines(Mock(rank=0), [b"secret \xff"])
        written.acquire(timeout=0.5)
    has_ended.set()
    pod.drain(10)
    assert [line.partition(b" ")[2] for line in stored] == [b"hidden \xff\n"] * 10


def test_appends_and_creates_directories(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files, path = VolumeLogFiles(), tmp_path / "a/b/rank-0.log"
    files.write(str(path), b"one\n")
    VolumeLogFiles().write(str(path), b"two\n")
    files.write(str(tmp_path / "a/c/rank-0.log"), b"next incarnation\n")
    files.write(str(path), b"three\n")
    assert path.read_bytes() == b"one\ntwo\nthree\n"
    assert not caplog.messages


def test_full_disk_drops_lines_and_warns_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = [0.0]
    files, path = VolumeLogFiles(clock=lambda: now[0]), str(tmp_path / "log")
    write = os.write

    def full(fd: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "write", full)
    files.write(path, b"lost\n")
    monkeypatch.setattr(os, "write", write)
    files.write(path, b"also lost, before the retry\n")
    now[0] += output.RETRY_SECONDS
    files.write(path, b"kept\n")
    assert Path(path).read_text() == "kept\n"
    assert len(caplog.messages) == 1 and "No space left on device" in caplog.messages[0]


def test_unwritable_volume_logs_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "file").touch()
    VolumeLogFiles().write(str(tmp_path / "file" / "log"), b"x")
    assert len(caplog.messages) == 1


def test_log_file_is_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(output, "MAX_LOG_FILE_BYTES", 10)
    files, path = VolumeLogFiles(), tmp_path / "log"
    for _ in range(5):
        files.write(str(path), b"12345678")
    assert (path.read_bytes(), path.with_name("log.1").stat().st_size) == (b"12345678", 16), (
        "the latest lines are preserved"
    )
    assert not caplog.messages


def test_oldest_logs_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(output, "MAX_RANK_LOG_BYTES", 100)
    files = VolumeLogFiles()
    for incarnation in range(300):
        files.write(str(tmp_path / f"start-{incarnation:04d}" / "rank-0.log"), b"12345678")
    remaining = sorted(path.parent.name for path in tmp_path.glob("*/rank-0.log"))
    assert len(remaining) == 13 and remaining[-1] == "start-0299"
    assert not caplog.messages


@pytest.mark.slow
def test_memory_does_not_grow_with_incarnations(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise the agent would grow by a kilobyte with each recovery."""
    files = VolumeLogFiles()
    tracemalloc.start()
    for incarnation in range(300):
        for rank in range(3):
            files.write(str(tmp_path / f"start-{incarnation:04d}" / f"rank-{rank}.log"), b"x")
    gc.collect()
    snapshot = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, output.__file__)])
    tracemalloc.stop()
    assert sum(trace.size for trace in snapshot.traces) < 10_000
    assert not caplog.messages
