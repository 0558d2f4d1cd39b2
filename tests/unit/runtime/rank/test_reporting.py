"""Tests the messages that a rank sends to its agent and the lines that it logs."""

from __future__ import annotations

import logging
import math
import os

import pytest

from disttrain_contract.messages import MAX_METRICS, Checkpoint, CheckpointProblem, LoggedMetrics, Progress, Restore
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_runtime.rank.reporting import Reporter, format_progress

SAVED = Checkpoint(
    step=10, digest="sha256:ab", path="/c/step-00000010", incarnation=1, time="2026-01-01T00:00:00Z", bytes=10
)


@pytest.fixture(autouse=True)
def _capture_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="disttrain_runtime")


class AgentPipe:
    """The agent's end of the report pipe."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()

    def read_messages(self) -> list[object]:
        os.close(self.writer)
        with os.fdopen(self.reader, "rb") as lines:
            return [decode_rank_message(line)[1] for line in lines]


def test_agent_receives_events() -> None:
    pipe = AgentPipe()
    reporter = Reporter(pipe.writer, clock=lambda: 0.0)
    restore, progress = Restore(step=0, source="none"), Progress(step=1, loss=2.5, metrics={"accuracy": 0.5})
    reporter.report_restore(restore)
    reporter.report_progress(progress)
    reporter.report_checkpoint(SAVED)
    assert pipe.read_messages() == [restore, progress, SAVED]


def test_progress_is_logged_every_ten_seconds_and_at_the_end(caplog: pytest.LogCaptureFixture) -> None:
    now, pipe = [0.0], AgentPipe()
    reporter = Reporter(pipe.writer, clock=lambda: now[0])
    for second in range(25):
        now[0] = float(second)
        reporter.report_progress(Progress(step=second), is_final=second == 24)
    assert [line.split()[2] for line in caplog.messages] == ["0", "10", "20", "24"]
    assert len(pipe.read_messages()) == 25


def test_everything_is_logged_without_agent(caplog: pytest.LogCaptureFixture) -> None:
    reporter = Reporter(None, clock=lambda: 0.0)
    reporter.report_restore(Restore(step=40, source="volume", digest="sha256:" + "0" * 64, skipped=("step 50: torn",)))
    reporter.report_progress(
        Progress(
            step=41, total_steps=300, epoch=2, loss=0.5321, samples_per_second=1240.2, metrics={"accuracy": 0.9712}
        )
    )
    reporter.report_checkpoint(CheckpointProblem(step=50, reason="DiskFull", message="the checkpoint volume is full"))
    assert caplog.messages == [
        "checkpoint skipped: step 50: torn",
        "restored from step 40, sha256:000000000000, verified",
        "step 41/300  epoch 2  mean loss 0.5321  1240 samples/s  accuracy 0.9712",
        "checkpoint of step 50 was not saved: the checkpoint volume is full",
    ]


def test_non_finite_values_are_sent_as_text(caplog: pytest.LogCaptureFixture) -> None:
    pipe = AgentPipe()
    reporter = Reporter(pipe.writer, clock=lambda: 0.0)
    reporter.report_progress(Progress(step=3, loss=math.nan, metrics={"a": math.inf, "b": 1.0}))
    reporter.report_metrics(4, {"a": -math.inf})
    assert pipe.read_messages() == [
        Progress(step=3, loss=None, metrics={"b": 1.0}),
        LoggedMetrics(step=3, values={}, non_finite={"loss": "NaN", "a": "inf"}),
        LoggedMetrics(step=4, values={}, non_finite={"a": "-inf"}),
    ]
    assert "loss nan" in caplog.messages[0]


def test_closed_pipe_does_not_raise() -> None:
    pipe = AgentPipe()
    os.close(pipe.reader)
    reporter = Reporter(pipe.writer, clock=lambda: 0.0)
    reporter.report_progress(Progress(step=1))
    reporter.report_progress(Progress(step=2))


def test_progress_line_omits_unknown_values() -> None:
    assert format_progress(Progress(step=7)) == "step 7"


def test_evaluation_reports_every_finite_metric() -> None:
    pipe, values = AgentPipe(), {f"class{index}": float(index) for index in range(MAX_METRICS + 1)}
    Reporter(pipe.writer, lambda: 0.0).report_evaluation(5, values | {"f1": math.nan})
    first, second, third = pipe.read_messages()
    assert third.non_finite == {"f1": "NaN"}
    assert first.is_evaluation and second.is_evaluation and {**first.values, **second.values} == values


def test_main_metric_is_kept_among_too_many(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTTRAIN_MAIN_METRIC", "m39")
    pipe = AgentPipe()
    reporter = Reporter(pipe.writer, clock=lambda: 0.0)
    values = {name: 1.0 for name in ("x" * 64 + "a", "x" * 64 + "b", *(f"m{number}" for number in range(40)))}
    reporter.report_progress(Progress(step=1, metrics=values))
    reporter.report_metrics(1, values)
    progress, *logged = pipe.read_messages()
    assert "m39" in progress.metrics and progress.omitted_metrics == 10
    assert len({name[:64] for name in progress.metrics}) == MAX_METRICS
    assert len({name for part in logged for name in part.values}) == len(values), "the history has all"
    (warning,) = (record.message for record in caplog.records if record.levelno == logging.WARNING)
    assert "at most 32 metrics" in warning and "m29, m30, m31, m32, m33 and 5 more" in warning
