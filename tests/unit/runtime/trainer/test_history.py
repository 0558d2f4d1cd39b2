"""Tests that the history files look like those of a run without failures."""

from __future__ import annotations

import errno
import json
import os
import shutil
from pathlib import Path

import pytest

pytest.importorskip("tensorboardX")

from tensorboardX.proto.event_pb2 import Event
from tensorboardX.record_writer import masked_crc32c

from disttrain_runtime.trainer.history import History, MetricsRecord, decode


def training(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, epoch=0, loss=1 / step)


def private(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, epoch=0, training={"lr": 0.5, "epsilon": step / 2})


def evaluation(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, evaluation={"accuracy": step / 100})


def open_history(folder: Path, step: int) -> History:
    history = History()
    history.open(folder, step)
    return history


def append(history: History, record: MetricsRecord) -> None:
    if history.add(record):
        history.write(record)


def read_tensorboard(folder: Path) -> list[tuple[str, int, float]]:
    """Parse the event files, whose records consist of a length, a checksum, an event and another checksum."""
    scalars = []
    for path in sorted((folder / "tensorboard").iterdir()):
        data = path.read_bytes()
        while data:
            size = int.from_bytes(data[:8], "little")
            event = Event.FromString(data[12 : 12 + size])
            for part, checksum in ((data[:8], data[8:12]), (data[12 : 12 + size], data[12 + size : 16 + size])):
                assert masked_crc32c(part) == int.from_bytes(checksum, "little")
            scalars += [(v.tag, event.step, round(v.simple_value, 6)) for v in event.summary.value]
            data = data[16 + size :]
    return scalars


def test_records_are_json_without_empty_fields(tmp_path: Path) -> None:
    history = open_history(tmp_path, 0)
    append(history, training(5))
    append(history, evaluation(5))
    first, second = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert first == {"step": 5, "time": 7.5, "epoch": 0, "loss": 0.2}
    assert second == {"step": 5, "time": 7.5, "evaluation": {"accuracy": 0.05}}
    assert read_tensorboard(tmp_path) == [("training/loss", 5, 0.2), ("evaluation/accuracy", 5, 0.05)]


def test_record_without_loss_keeps_other_metrics(tmp_path: Path) -> None:
    append(open_history(tmp_path, 0), private(5))
    assert json.loads((tmp_path / "metrics.jsonl").read_text()) == {
        "step": 5, "time": 7.5, "epoch": 0, "training": {"lr": 0.5, "epsilon": 2.5},
    }  # fmt: skip
    assert read_tensorboard(tmp_path) == [("training/lr", 5, 0.5), ("training/epsilon", 5, 2.5)]
    assert open_history(tmp_path, 5).records == [private(5)]


def test_resuming_earlier_drops_later_records(tmp_path: Path) -> None:
    history = open_history(tmp_path, 0)
    for step in (5, 10, 15):
        append(history, training(step))
        append(history, evaluation(step))
    again = open_history(tmp_path, 10)
    assert [record.step for record in again.records] == [5, 5, 10, 10]
    append(again, training(15))
    append(again, evaluation(15))
    stored = decode((tmp_path / "metrics.jsonl").read_bytes())
    assert stored == history.records
    assert sorted(read_tensorboard(tmp_path)) == sorted(
        [("training/loss", s, round(1 / s, 6)) for s in (5, 10, 15)]
        + [("evaluation/accuracy", s, s / 100) for s in (5, 10, 15)]
    )


def test_repeated_step_has_one_record_per_kind(tmp_path: Path) -> None:
    history = open_history(tmp_path, 0)
    for _ in range(2):
        append(history, training(5))
        append(history, evaluation(5))
    assert len(decode((tmp_path / "metrics.jsonl").read_bytes())) == 2
    assert len(read_tensorboard(tmp_path)) == 2


def test_unknown_fields_are_ignored() -> None:
    assert decode(b'{"step": 3, "time": 1.0, "loss": 0.5, "mood": "good"}\n') == [
        MetricsRecord(step=3, time=1.0, loss=0.5)
    ]


def test_invalid_lines_are_skipped() -> None:
    good = b'{"step": 3, "time": 1.0}\n'
    for invalid in (
        b'{"step": null, "time": 0}',
        b"[" * 5000,
        b'{"time": 1.0}',
        b'{"step": 1, "time": 1.0, "training": [1]}',
    ):
        assert decode(invalid + b"\n" + good) == [MetricsRecord(step=3, time=1.0)]


def test_undeletable_file_does_not_break_tensorboard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS keeps a deleted file under another name while a dying rank has it open."""
    (tmp_path / "tensorboard").mkdir()
    (tmp_path / "tensorboard" / ".nfs0001").touch()
    monkeypatch.setattr(shutil, "rmtree", lambda *_, **__: None)
    append(open_history(tmp_path, 0), training(5))
    assert read_tensorboard(tmp_path) == [("training/loss", 5, 0.2)]


def test_torn_line_is_removed(tmp_path: Path) -> None:
    history = open_history(tmp_path, 0)
    append(history, training(5))
    with (tmp_path / "metrics.jsonl").open("ab") as file:
        file.write(b'{"step": 10, "ti')
    append(open_history(tmp_path, 10), training(10))
    assert [record.step for record in decode((tmp_path / "metrics.jsonl").read_bytes())] == [5, 10]


def test_history_works_without_volume() -> None:
    history = History()
    for step in (5, 10):
        append(history, evaluation(step))
    history.rewind(7)
    assert history.has(5, "evaluation") and not history.has(10, "evaluation")


def test_partial_write_is_truncated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history, real = open_history(tmp_path, 0), os.write
    append(history, training(1))

    def write_partially(fd: int, data: bytes) -> int:
        if len(data) < 20:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, data[:-10])

    with monkeypatch.context() as full, pytest.raises(OSError, match="No space"):
        full.setattr(os, "write", write_partially)
        append(history, training(2))
    append(history, training(3))
    assert [record.step for record in decode((tmp_path / "metrics.jsonl").read_bytes())] == [1, 3]


def test_evaluation_without_selected_metric_is_repeated(tmp_path: Path) -> None:
    """A finished job is resumed with another metric, by which its last step may be the best."""
    first = open_history(tmp_path, 0)
    append(first, evaluation(5))
    append(first, evaluation(10))
    again = History()
    again.open(tmp_path, 10, "f1")
    assert [record.step for record in again.records] == [5] and not again.has(10, "evaluation")
    assert [record.step for record in open_history(tmp_path, 10).records] == [5], (
        "one line of each step, also in the file"
    )
