"""Tests of how the agent writes the job's history."""

from __future__ import annotations

from pathlib import Path, PurePosixPath

from disttrain_contract import paths
from disttrain_contract.failures import FailureClass
from disttrain_contract.history import build_curves, encode_record
from disttrain_contract.messages import Finding, LoggedMetrics, Progress, Restore
from disttrain_runtime.agent.reporting.history import HistoryWriter, append_to_history, build_history_record
from support.snapshots import make_checkpoint


def test_messages_become_curves_after_a_torn_line(tmp_path: Path) -> None:
    path = Path(paths.history_file(PurePosixPath(tmp_path)))
    path.parent.mkdir()
    path.write_bytes(b'{"kind":"prog')
    writer = HistoryWriter(PurePosixPath(tmp_path), "uid")
    writer.record(Restore(step=0, source="none", call=1), 1)
    writer.record(Progress(step=1, loss=0.0, samples_per_second=8.0, metrics={"lr": 0.1}), 1)
    writer.record(LoggedMetrics(step=2, values={"accuracy": 0.5}), 1)
    writer.record(Finding(failure_class=FailureClass.NON_FINITE, step=2, message=""), 1)
    writer.record(make_checkpoint(2, size=100), 1)
    writer.drain(10)

    (curves,) = build_curves(path.read_bytes(), "uid")
    assert curves.call == 1
    assert curves.series == {"loss": [(1, 0)], "samplesPerSecond": [(1, 8)], "lr": [(1, 0.1)], "accuracy": [(2, 0.5)]}
    assert [(record.step, record.values["bytes"]) for record in curves.checkpoints] == [(2, 100)]


def test_file_stays_within_its_limit(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    for step in range(1, 201):
        append_to_history(path, encode_record(build_history_record(Progress(step=step, loss=1), "a", 1, 0)), 4000)
        assert path.stat().st_size <= 4000
    steps = [step for step, _ in build_curves(path.read_bytes())[0].series["loss"]]
    assert steps[0] <= 16
    assert steps[-1] == 200


def test_writing_continues_after_an_error(tmp_path: Path) -> None:
    (tmp_path / "logs").touch()
    writer = HistoryWriter(PurePosixPath(tmp_path), "uid")
    writer.record(Progress(step=1, loss=1.0), 1)
    writer.drain(10)
    (tmp_path / "logs").unlink()
    writer.record(Progress(step=2, loss=2.0), 1)
    writer.drain(10)
    assert build_curves((tmp_path / "logs/history.jsonl").read_bytes())[0].series == {"loss": [(2, 2)]}


def test_values_that_are_not_finite_are_recorded() -> None:
    record = build_history_record(LoggedMetrics(step=2, values={}, non_finite={"loss": "NaN"}), "uid", 1, 0.0)
    assert build_curves(encode_record(record))[0].series_with_non_finite == {"loss": [(2, "NaN")]}
