"""Tests which rank writes the metrics history when rank zero changes."""

from __future__ import annotations

import errno
import threading
import time
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.paths import METRICS
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system import background_writer
from disttrain_runtime.trainer import history
from disttrain_runtime.trainer.history import decode
from disttrain_runtime.trainer.recorder import MetricsRecorder

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _allow_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 60.0)


def make_writer(job_dir: Path, fence: Fence) -> MetricsRecorder:
    """Return the recorder of a rank that has just claimed the volume."""
    fence.claim()
    recorder = MetricsRecorder(EvaluationConfig())
    recorder.resume_as_writer(job_dir, fence, 0)
    return recorder


def test_former_writer_drops_pending_writes(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    old.claim()
    previous, writer, gate = MetricsRecorder(EvaluationConfig()), MetricsRecorder(EvaluationConfig()), threading.Event()
    previous.resume_as_writer(tmp_path, old, 0)
    previous._writer.submit(gate.wait)  # This simulates a slow disk.
    previous.add_training(1, 0, 0.5, {})
    previous.resume_as_follower(1)
    new.claim()
    writer.resume_as_writer(tmp_path, new, 1)
    gate.set()
    assert previous.flush(), "being fenced is expected here"
    assert not (tmp_path / METRICS).exists()
    again = Fence(tmp_path, FenceHolder("uid", 3))
    again.claim()
    previous.resume_as_writer(tmp_path, again, 1)
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1], "it kept the record in memory"


def test_fenced_writer_raises(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    previous = make_writer(tmp_path, old)
    new.claim()
    previous.add_training(1, 0, 0.5, {})
    with pytest.raises(FencedError):
        previous.flush()


def wait_for_write_error(recorder: MetricsRecorder) -> None:
    """Wait until the background write has failed."""
    deadline = time.monotonic() + 60
    while recorder._writer._error is None:
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_old_fence_error_is_forgotten_after_following(tmp_path: Path) -> None:
    old, new, again = (Fence(tmp_path, FenceHolder("uid", n)) for n in (1, 2, 3))
    previous = make_writer(tmp_path, old)
    new.claim()
    previous.add_training(1, 0, 0.5, {})
    wait_for_write_error(previous)
    previous.resume_as_follower(1)
    again.claim()
    previous.resume_as_writer(tmp_path, again, 1)


def test_own_new_claim_does_not_fence_writer(tmp_path: Path) -> None:
    """A pending record was bound to the previous claim."""
    before, again = Fence(tmp_path, FenceHolder("uid", 1)), Fence(tmp_path, FenceHolder("uid", 2))
    writer = make_writer(tmp_path, before)
    again.claim()
    writer.add_training(1, 0, 0.5, {})
    wait_for_write_error(writer)
    writer.resume_as_writer(tmp_path, again, 1)
    assert writer.flush()
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1]


def test_resuming_rewrites_lost_records(tmp_path: Path) -> None:
    """A full disk left half a line, and the next line was appended to it."""
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    writer = make_writer(tmp_path, fence)
    for step in (1, 2, 3):
        writer.add_training(step, 0, 1 / step, {})
    assert writer.flush()
    file = tmp_path / METRICS
    first, second, third = file.read_bytes().splitlines(keepends=True)
    file.write_bytes(first + second[:9] + third)
    writer.resume_as_writer(tmp_path, fence, 3)
    assert writer.flush()
    assert [line.step for line in decode(file.read_bytes())] == [1, 2, 3]


@pytest.mark.timeout(30)
def test_writer_does_not_wait_for_hanging_claim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 0.1)
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    fence.claim()
    writer = MetricsRecorder(EvaluationConfig())
    with fence.locked():
        writer.resume_as_writer(tmp_path, fence.with_holder(FenceHolder("uid", 2)), 0)
    monkeypatch.setattr(background_writer, "WAIT_TIMEOUT_SECONDS", 60.0)
    writer.resume_as_writer(tmp_path, fence, 0)
    writer.add_training(1, 0, 0.5, {})
    assert writer.flush() and (tmp_path / METRICS).exists(), "it answers again"


def test_best_steps_are_unknown_until_file_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first read fails and the second succeeds."""
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    fence.claim()
    before = MetricsRecorder(EvaluationConfig(metric="accuracy", mode="max"))
    before.resume_as_writer(tmp_path, fence, 0)
    before.add_evaluation(400, {"accuracy": 0.9}, lambda step: True)
    assert before.flush() and before.best_steps == (400,)

    def stale(*_: object) -> bytes:
        raise OSError(errno.ESTALE, "Stale file handle")

    new = MetricsRecorder(EvaluationConfig(metric="accuracy", mode="max"))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", stale)
        new.resume_as_writer(tmp_path, fence, 2000)
        assert new.best_steps is None
    assert new.flush() and new.best_steps == (400,)


def test_tensorboard_failure_does_not_stop_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fence = Fence(tmp_path, FenceHolder("uid", 1))
    writer = make_writer(tmp_path, fence)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(history, "TensorBoardWriter", full)
        writer.resume_as_writer(tmp_path, fence, 0)
    writer.add_training(1, 0, 0.5, {})
    assert writer.flush()
    assert [line.step for line in decode((tmp_path / METRICS).read_bytes())] == [1]
