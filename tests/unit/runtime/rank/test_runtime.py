"""What a rank prints and reports when an error ends it."""

from __future__ import annotations

import logging
import signal
import sys
from logging.handlers import BufferingHandler, MemoryHandler

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.errors import PeerGoneError, TaskError
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import LOST_PEER_MESSAGE, RankRuntime

pytestmark = pytest.mark.torch

CLOSED = "[/gloo/transport/tcp/pair.cc:547] Connection closed by peer"


def chain(earlier, error):
    error.__context__ = earlier
    return error


@pytest.mark.parametrize(
    ("error", "is_hidden"),
    [
        (RuntimeError(CLOSED), True),
        (PeerGoneError("another rank has closed its connection"), True),
        (chain(RuntimeError(CLOSED), RuntimeError(CLOSED)), True),
        (chain(ValueError("own"), RuntimeError(CLOSED)), False),
        (chain(RuntimeError(CLOSED), ValueError("own")), False),
        (ConnectionResetError("Connection reset by peer"), False),
        (RuntimeError("[/gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting"), False),
    ],
)
def test_only_lost_peer_hides_traceback(monkeypatch, capfd, error, is_hidden):
    config = WorkerConfig(rank_info=RankInfo(), identity=JobIdentity(), run=RunConfig(), job_dir=None)
    runtime, failures = RankRuntime(config, Heartbeat.from_env({})), []
    monkeypatch.setattr(runtime.reporter, "report_failure", failures.append)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr(sys, "excepthook", lambda *_: (print("hook"), print("traceback", file=sys.stderr)))

    runtime.hide_peer_tracebacks()
    sys.excepthook(type(error), error, None)

    assert capfd.readouterr() == ("hook\n", f"{LOST_PEER_MESSAGE}\n" if is_hidden else "traceback\n")
    assert [failure.failure_class for failure in failures] == (["Network"] if is_hidden else [])


def test_task_prints_one_line_for_lost_peer(monkeypatch, capfd):
    config = WorkerConfig(rank_info=RankInfo(), identity=JobIdentity(), run=RunConfig(), job_dir=None)
    runtime = RankRuntime(config, Heartbeat.from_env({}), prints_failures=True)
    runtime.is_supervised = True
    monkeypatch.setattr("signal.signal", lambda *_: None)
    for _ in range(2):
        runtime.report_failure(RuntimeError(CLOSED))
    assert capfd.readouterr().err == f"{LOST_PEER_MESSAGE}\n"


@pytest.mark.parametrize("cause", [None, ValueError("own")])
def test_refusal_has_traceback_only_with_cause(monkeypatch, capfd, cause):
    config = WorkerConfig(rank_info=RankInfo(), identity=JobIdentity(), run=RunConfig(), job_dir=None)
    runtime = RankRuntime(config, Heartbeat.from_env({}), prints_failures=True)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    with pytest.raises(TaskError) as refused:
        raise TaskError("no batch") from cause
    runtime.report_failure(refused.value)
    printed = capfd.readouterr().err
    assert "TaskError: no batch" in printed
    assert ("Traceback" in printed) == (cause is not None)


@pytest.mark.usefixtures("restore_signal_handlers")
def test_dying_loader_does_not_interrupt_report(monkeypatch):
    def raise_like_torch(*_):
        raise RuntimeError("DataLoader worker is killed by signal")

    def report(failure):
        signal.raise_signal(signal.SIGCHLD)
        messages.append(failure.message)

    config = WorkerConfig(rank_info=RankInfo(), identity=JobIdentity(), run=RunConfig(), job_dir=None)
    runtime, messages = RankRuntime(config, Heartbeat.from_env({})), []
    monkeypatch.setattr(runtime.reporter, "report_failure", report)
    signal.signal(signal.SIGCHLD, raise_like_torch)
    runtime.report_failure(ValueError("own"))
    assert messages == ["ValueError: own"]


@pytest.mark.parametrize("is_written_at_exit", [True, False])
def test_rows_in_the_memory_handler_of_any_logger_are_flushed(monkeypatch, is_written_at_exit):
    logger, target = logging.getLogger("script.metrics"), BufferingHandler(9)
    monkeypatch.setattr(logger, "handlers", [MemoryHandler(9, target=target, flushOnClose=is_written_at_exit)])
    logger.warning("a row")
    flush_writers()
    assert len(target.buffer) == is_written_at_exit
