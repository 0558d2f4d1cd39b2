"""The file of measurements is that of a run without failures."""

from __future__ import annotations

import errno
import json
import os
import shutil
from pathlib import Path

import pytest

pytest.importorskip("tensorboardX")

from tensorboardX.proto.event_pb2 import Event

from disttrain_runtime.metrics.history import History, MetricsRecord, decode


def training(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, epoch=0, loss=1 / step)


def private(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, epoch=0, training={"lr": 0.5, "epsilon": step / 2})


def evaluation(step: int) -> MetricsRecord:
    return MetricsRecord(step=step, time=step * 1.5, evaluation={"accuracy": step / 100})


def opened(folder: Path, step: int) -> History:
    history = History()
    history.open(folder, step)
    return history


def put(history: History, line: MetricsRecord) -> None:
    if history.add(line):
        history.write(line)


def board(folder: Path) -> list[tuple[str, int, float]]:
    """What TensorBoard reads: records of length, checksum, event, checksum."""
    found = []
    for path in sorted((folder / "tensorboard").iterdir()):
        data = path.read_bytes()
        while data:
            size = int.from_bytes(data[:8], "little")
            event = Event.FromString(data[12 : 12 + size])
            found += [(v.tag, event.step, round(v.simple_value, 6)) for v in event.summary.value]
            data = data[16 + size :]
    return found


def test_lines_are_json_and_say_what_is_there(tmp_path: Path) -> None:
    history = opened(tmp_path, 0)
    put(history, training(5))
    put(history, evaluation(5))
    first, second = map(json.loads, (tmp_path / "metrics.jsonl").read_text().splitlines())
    assert first == {"step": 5, "time": 7.5, "epoch": 0, "loss": 0.2}
    assert second == {"step": 5, "time": 7.5, "evaluation": {"accuracy": 0.05}}
    assert board(tmp_path) == [("training/loss", 5, 0.2), ("evaluation/accuracy", 5, 0.05)]


def test_a_step_whose_loss_may_not_be_told_has_the_rest(tmp_path: Path) -> None:
    put(opened(tmp_path, 0), private(5))
    assert json.loads((tmp_path / "metrics.jsonl").read_text()) == {
        "step": 5, "time": 7.5, "epoch": 0, "training": {"lr": 0.5, "epsilon": 2.5},
    }  # fmt: skip
    assert board(tmp_path) == [("training/lr", 5, 0.5), ("training/epsilon", 5, 2.5)]
    assert opened(tmp_path, 5).records == [private(5)]


def test_who_goes_on_from_an_earlier_step_takes_back_what_came_after_it(tmp_path: Path) -> None:
    history = opened(tmp_path, 0)
    for step in (5, 10, 15):
        put(history, training(step))
        put(history, evaluation(step))
    again = opened(tmp_path, 10)
    assert [line.step for line in again.records] == [5, 5, 10, 10]
    put(again, training(15))
    put(again, evaluation(15))
    whole = decode((tmp_path / "metrics.jsonl").read_bytes())
    assert whole == history.records
    assert sorted(board(tmp_path)) == sorted(
        [("training/loss", s, round(1 / s, 6)) for s in (5, 10, 15)]
        + [("evaluation/accuracy", s, s / 100) for s in (5, 10, 15)]
    )


def test_a_step_has_one_line_of_each_kind_however_often_it_is_settled(tmp_path: Path) -> None:
    history = opened(tmp_path, 0)
    for _ in range(2):
        put(history, training(5))
        put(history, evaluation(5))
    assert len(decode((tmp_path / "metrics.jsonl").read_bytes())) == 2
    assert len(board(tmp_path)) == 2


def test_what_a_later_version_says_more_costs_no_line() -> None:
    assert decode(b'{"step": 3, "time": 1.0, "loss": 0.5, "mood": "good"}\n') == [
        MetricsRecord(step=3, time=1.0, loss=0.5)
    ]


def test_what_is_no_line_costs_only_itself() -> None:
    good = b'{"step": 3, "time": 1.0}\n'
    for wrong in (
        b'{"step": null, "time": 0}',
        b"[" * 5000,
        b'{"time": 1.0}',
        b'{"step": 1, "time": 1.0, "training": [1]}',
    ):
        assert decode(wrong + b"\n" + good) == [MetricsRecord(step=3, time=1.0)]


def test_a_file_that_cannot_go_yet_costs_no_pictures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS keeps one under another name as long as a dying rank has it open."""
    (tmp_path / "tensorboard").mkdir()
    (tmp_path / "tensorboard" / ".nfs0001").touch()
    monkeypatch.setattr(shutil, "rmtree", lambda *_, **__: None)
    put(opened(tmp_path, 0), training(5))
    assert board(tmp_path) == [("training/loss", 5, 0.2)]


def test_a_torn_line_is_dropped_and_the_file_is_whole_again(tmp_path: Path) -> None:
    history = opened(tmp_path, 0)
    put(history, training(5))
    with (tmp_path / "metrics.jsonl").open("ab") as file:
        file.write(b'{"step": 10, "ti')
    put(opened(tmp_path, 10), training(10))
    assert [line.step for line in decode((tmp_path / "metrics.jsonl").read_bytes())] == [5, 10]


def test_without_a_volume_memory_serves() -> None:
    history = History()
    for step in (5, 10):
        put(history, evaluation(step))
    history.rewind(7)
    assert history.has(5, "evaluation") and not history.has(10, "evaluation")


def test_half_a_line_is_taken_back_from_a_disk_that_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history, real = opened(tmp_path, 0), os.write
    put(history, training(1))

    def half(fd: int, data: bytes) -> int:
        if len(data) < 20:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, data[:-10])

    with monkeypatch.context() as full, pytest.raises(OSError, match="No space"):
        full.setattr(os, "write", half)
        put(history, training(2))
    put(history, training(3))
    assert [line.step for line in decode((tmp_path / "metrics.jsonl").read_bytes())] == [1, 3]


def test_an_evaluation_that_lacks_the_metric_that_is_asked_for_now_is_made_again(tmp_path: Path) -> None:
    """A finished job goes on with another measure: its last state may be the best by it."""
    first = opened(tmp_path, 0)
    put(first, evaluation(5))
    put(first, evaluation(10))
    again = History()
    again.open(tmp_path, 10, "f1")
    assert [line.step for line in again.records] == [5] and not again.has(10, "evaluation")
    assert [line.step for line in opened(tmp_path, 10).records] == [5], "one line of each step, also in the file"
