"""Tests that a task's TensorBoard events look like those of a run without failures."""

from __future__ import annotations

import shutil
from pathlib import Path, PurePosixPath

import pytest

pytest.importorskip("tensorboardX")

from tensorboardX.proto.event_pb2 import Event
from tensorboardX.record_writer import masked_crc32c

from disttrain_contract.history import build_curves
from disttrain_contract.messages import LoggedMetrics, Progress, Restore
from disttrain_contract.rank_protocol import RankBody
from disttrain_runtime.agent.reporting.history import HistoryWriter

START = Restore(step=0, source="none")


def make_writer(folder: Path, uid: str = "uid") -> HistoryWriter:
    return HistoryWriter(PurePosixPath(folder), uid, runs_task=True)


def write(writer: HistoryWriter, *bodies: RankBody, incarnation: int = 1) -> None:
    for body in bodies:
        writer.record(body, incarnation)
    writer.drain(10)


def make_messages(*steps: int) -> list[LoggedMetrics]:
    """Return the training metrics and the evaluation of each step, which use the same name."""
    return [
        LoggedMetrics(step=step, values={"loss": step + is_evaluation}, is_evaluation=is_evaluation)
        for step in steps
        for is_evaluation in (False, True)
    ]


def make_scalars(*steps: int) -> list[tuple[str, int, float]]:
    return [scalar for step in steps for scalar in (("training/loss", step, step), ("evaluation/loss", step, step + 1))]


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


def test_only_logged_metrics_become_events(tmp_path: Path) -> None:
    write(make_writer(tmp_path), START, *make_messages(5), Progress(step=6, loss=1.0), *make_messages(10))
    assert read_tensorboard(tmp_path) == make_scalars(5, 10)


def test_script_keeps_its_own_folder(tmp_path: Path) -> None:
    write(HistoryWriter(PurePosixPath(tmp_path), "uid"), START, *make_messages(5))
    assert not (tmp_path / "tensorboard").exists()


def test_restore_drops_later_events(tmp_path: Path) -> None:
    write(make_writer(tmp_path), START, *make_messages(5, 10, 15))
    successor = make_writer(tmp_path)
    write(successor, Restore(step=10, source="volume"), incarnation=2)
    assert read_tensorboard(tmp_path) == make_scalars(5, 10)
    write(successor, *make_messages(15), incarnation=2)
    assert read_tensorboard(tmp_path) == make_scalars(5, 10, 15)


def test_repeated_step_has_one_event_per_tag(tmp_path: Path) -> None:
    write(make_writer(tmp_path), START, *make_messages(5, 5))
    assert read_tensorboard(tmp_path) == make_scalars(5)


def test_replaced_pod_adds_no_events(tmp_path: Path) -> None:
    stale, successor = make_writer(tmp_path), make_writer(tmp_path)
    write(stale, START, *make_messages(5))
    write(successor, Restore(step=5, source="memory"), *make_messages(10), incarnation=2)
    write(stale, *make_messages(7))
    write(successor, *make_messages(15), incarnation=2)
    assert read_tensorboard(tmp_path) == make_scalars(5, 10, 15)


def test_new_run_starts_without_earlier_events(tmp_path: Path) -> None:
    write(make_writer(tmp_path), START, *make_messages(5, 10))
    write(make_writer(tmp_path, "other"), START, *make_messages(3))
    assert read_tensorboard(tmp_path) == make_scalars(3)


def test_undeletable_file_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS keeps a deleted file under another name while a process has it open."""
    (tmp_path / "tensorboard").mkdir()
    (tmp_path / "tensorboard" / ".nfs0001").touch()
    monkeypatch.setattr(shutil, "rmtree", lambda *_, **__: None)
    write(make_writer(tmp_path), START, *make_messages(5))
    assert read_tensorboard(tmp_path) == make_scalars(5)


def test_failure_stops_neither_history_nor_later_events(tmp_path: Path) -> None:
    (tmp_path / "tensorboard").touch()
    writer = make_writer(tmp_path)
    write(writer, START, *make_messages(5))
    assert build_curves((tmp_path / "logs/history.jsonl").read_bytes())[0].series == {"loss": [(5, 6)]}
    (tmp_path / "tensorboard").unlink()
    write(writer, *make_messages(10))
    assert read_tensorboard(tmp_path) == make_scalars(5, 10)
