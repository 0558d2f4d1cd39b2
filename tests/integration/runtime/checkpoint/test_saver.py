"""Asynchronous saving with a real writer process."""

from __future__ import annotations

import errno
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from disttrain_runtime.checkpoint.saver import Saver

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import helper_process, writer_process
from disttrain_runtime.checkpoint import saver as saver_module
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.task.restore import assemble, verify
from disttrain_runtime.errors import FencedError
from support.checkpoints import (
    CheckpointDir,
    block_commits,
    kill_rank_zero_during_save,
    running,
    state_of,
    wait_for_draft,
)
from support.faulty_writer import WriterFault
from support.harness.limits import limit_file_descriptors

pytestmark = pytest.mark.torch


MakeSaver = Callable[..., Saver]


@pytest.fixture
def saver(job: CheckpointDir, saver_of: MakeSaver) -> Saver:
    return saver_of(job)


def weights(job: CheckpointDir, step: int) -> list[float]:
    values: list[float] = assemble(verify(job.volume.path(step), step, job.expected).files.items())["model"][
        "w"
    ].tolist()
    return values


def test_save_does_not_block_training(job: CheckpointDir, saver: Saver) -> None:
    """The state changes while the save is blocked, and the checkpoint still has the original values."""
    state = state_of(1.0)
    with block_commits(job):
        assert saver.save(state, job.metadata(1)) == []
        assert saver.is_busy
        assert saver.poll() == []
        state["model"]["w"].fill_(99.0)
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert saver.committed_step == 1
    assert weights(job, 1) == [1.0] * 64


def test_hung_volume_is_reported_once(job: CheckpointDir, saver: Saver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saver_module, "SLOW_SAVE_SECONDS", 0.0)
    with block_commits(job):
        saver.save(state_of(1.0), job.metadata(1))
        while not (events := saver.poll()):  # The writer makes progress until it reaches the commit.
            pass
        (problem,) = events
        assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (1, "IOError")
        assert saver.poll() == []
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)


def test_overdue_save_that_has_written_data_is_not_reported(
    job: CheckpointDir, saver: Saver, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver.save(state_of(1.0), job.metadata(1))  # The writer's imports would count as progress too.
    saver.finish()
    state = state_of(2.0)
    state["model"]["w"] = torch.ones(2**20)
    with block_commits(job):
        saver.save(state, job.metadata(2))
        wait_for_draft(job)
        monkeypatch.setattr(Saver, "slow_save_seconds", 0.0)
        assert saver.check_timeout() == []
        assert saver.check_timeout() != [], "nothing was written since the last check"
    assert isinstance(saver.finish()[0], Checkpoint)


def test_event_describes_checkpoint(job: CheckpointDir, saver_of: MakeSaver) -> None:
    (event,) = saver_of(job, asynchronous=False).save(state_of(1.0), job.metadata(3))
    assert isinstance(event, Checkpoint)
    assert (event.step, event.incarnation, event.path) == (3, 1, str(job.volume.path(3)))
    assert event.digest == verify(job.volume.path(3), 3, job.expected).digest
    assert event.bytes == sum(file.stat().st_size for file in job.volume.path(3).iterdir())
    assert event.time.endswith("Z")
    assert event.seconds > 0


def test_each_result_is_reported_once(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    assert len(saver.finish()) == 1
    assert saver.finish() == saver.poll() == []


def test_growing_state_is_saved_completely(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    saver.save({"model": {"w": torch.full((64,), 2.0)}, "optimizer": {"m": torch.ones(100_000)}}, job.metadata(2))
    saver.save({"model": {"w": torch.full((64,), 3.0)}, "optimizer": {"m": torch.ones(300_000)}}, job.metadata(3))
    saver.finish()
    verified = verify(job.volume.path(3), 3, job.expected)
    assert assemble(verified.files.items())["optimizer"]["m"].tolist() == [1.0] * 300_000


def test_save_succeeds_after_disk_full(
    job: CheckpointDir, saver_of: MakeSaver, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver = saver_of(job, asynchronous=False)
    with monkeypatch.context() as patch:
        full = WriterFault(at=1, fault=str(errno.ENOSPC), calls=("write",), persistent=True)
        patch.setattr(writer_process, "PROGRAM", full.program())
        (problem,) = saver.save(state_of(1.0), job.metadata(1))
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (1, "DiskFull")
    assert saver.committed_step is None
    assert list(job.volume.checkpoints.iterdir()) == [], "the draft is gone"
    saver.close()
    (event,) = saver_of(job, asynchronous=False).save(state_of(2.0), job.metadata(2))
    assert isinstance(event, Checkpoint)


def test_retention_follows_each_commit(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job, asynchronous=False)
    for step in range(1, 6):
        saver.save(state_of(1.0), job.metadata(step))
    assert job.volume.steps() == (5, 4)


def test_fenced_saver_raises(job: CheckpointDir, saver: Saver) -> None:
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    saver.save(state_of(1.0), job.metadata(1))
    with pytest.raises(FencedError, match="incarnation 1 of job uid uid was overtaken"):
        saver.finish()
    assert job.volume.steps() == ()


def test_prepare_starts_writer(job: CheckpointDir, saver: Saver) -> None:
    saver.prepare(state_of(0.0))
    pid = saver.writer_pid
    assert pid is not None
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    assert saver.writer_pid == pid
    assert saver.stalled_seconds > 0


def test_events_report_cumulative_stall(job: CheckpointDir, saver: Saver) -> None:
    waited = []
    for step in (1, 2, 3):
        saver.save(state_of(1.0), job.metadata(step))
        (event,) = saver.finish()
        assert isinstance(event, Checkpoint)
        waited.append(event.stalled_seconds)
    assert 0 < waited[0] < waited[1] < waited[2] == round(saver.stalled_seconds, 3)


def test_killed_writer_loses_only_current_save(job: CheckpointDir, saver: Saver) -> None:
    """Simulates the OOM killer. The replacement writer also removes the draft."""
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    with block_commits(job):
        saver.save(state_of(2.0), job.metadata(2))
        first = saver.writer_pid
        assert first is not None
        wait_for_draft(job)
        os.kill(first, signal.SIGKILL)
        (problem,) = saver.finish()
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (2, "WriterDied")
    assert "raise its memory limit" in problem.message
    assert saver.writer_pid not in (None, first), "a replacement starts immediately"
    saver.save(state_of(3.0), job.metadata(3))
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert weights(job, 3) == [3.0] * 64
    assert sorted(p.name for p in job.volume.checkpoints.iterdir()) == ["step-00000001", "step-00000003"]


def test_writer_killed_between_saves_is_replaced(job: CheckpointDir, saver: Saver) -> None:
    saver.prepare(state_of(0.0))
    assert saver.writer_pid is not None
    os.kill(saver.writer_pid, signal.SIGKILL)
    while running(saver.writer_pid):
        time.sleep(0.005)
    events = saver.save(state_of(1.0), job.metadata(1)) + saver.finish() + saver.save(state_of(2.0), job.metadata(2))
    events += saver.finish()
    assert [e.step for e in events] == [1, 2]
    assert isinstance(events[-1], Checkpoint)


def test_process_limit_is_reported_as_problem(
    job: CheckpointDir, saver: Saver, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*_: Any, **__: Any) -> None:
        raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")

    with monkeypatch.context() as patch:
        patch.setattr(helper_process.subprocess, "Popen", refused)
        saver.prepare(state_of(0.0))
        (problem,) = saver.save(state_of(1.0), job.metadata(1))
    assert isinstance(problem, CheckpointProblem)
    assert "limit of processes" in problem.message
    saver.save(state_of(2.0), job.metadata(2))
    assert isinstance(saver.finish()[0], Checkpoint)


def test_prepared_saver_needs_no_new_descriptors(job: CheckpointDir, saver: Saver) -> None:
    saver.prepare(state_of(0.0))
    with limit_file_descriptors():
        saver.save(state_of(1.0), job.metadata(1))
        (event,) = saver.finish()
    assert isinstance(event, Checkpoint) and weights(job, 1) == [1.0] * 64


def test_writer_ignores_termination_signals(job: CheckpointDir, saver: Saver) -> None:
    """These signals may reach the whole process group just when the last checkpoint is being written."""
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    with block_commits(job):
        saver.save(state_of(2.0), job.metadata(2))
        wait_for_draft(job)
        assert saver.writer_pid is not None
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            os.kill(saver.writer_pid, number)
    assert isinstance(saver.finish()[0], Checkpoint)


def test_writer_dies_with_rank_and_releases_lock(job: CheckpointDir) -> None:
    kill_rank_zero_during_save(job)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    assert job.volume.steps() == (1,)


def test_writer_does_not_import_torch(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    maps = Path(f"/proc/{saver.writer_pid}/maps").read_text()
    assert "libtorch" not in maps
    assert "numpy" not in maps


def test_close_leaks_nothing(job: CheckpointDir, saver_of: MakeSaver) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    for number in range(1, 4):
        saver = saver_of(job)
        saver.save(state_of(1.0), job.metadata(number))
        pid = saver.writer_pid
        saver.close()
        assert pid is not None
        assert not running(pid)
    assert len(list(Path("/proc/self/fd").iterdir())) == before


DEFERRED = frozenset({"optimizer"})


def training_state() -> dict[str, Any]:
    return {"model": {"w": torch.ones(64)}, "optimizer": {"m": torch.ones(5_000_000)}}


def saved(job: CheckpointDir, step: int) -> tuple[float, float]:
    state = assemble(verify(job.volume.path(step), step, job.expected).files.items())
    return float(state["model"]["w"].min()), float(state["optimizer"]["m"].min())


def test_deferred_state_is_copied_in_background(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """Weights may change immediately, and the optimizer's state after `wait_for_copy`."""
    saver, state = saver_of(job), training_state()
    assert saver.save(state, job.metadata(1), DEFERRED) == []
    assert saver.is_busy, "no other save begins meanwhile"
    state["model"]["w"].fill_(9.0)
    assert saver.wait_for_copy() == []
    state["optimizer"]["m"].fill_(9.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_eager_tensors_are_copied_immediately(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """A shard keeps its weights and its optimizer state under the same top-level key."""
    saver, state = saver_of(job), {"part_0": training_state()}
    saver.save(state, job.metadata(1), deferred_keys={"part_0"}, eager_tensors=[state["part_0"]["model"]["w"]])
    state["part_0"]["model"]["w"].fill_(9.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_finish_completes_deferred_copy(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(training_state(), job.metadata(1), DEFERRED)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_early_optimizer_change_discards_save(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver, state = saver_of(job), training_state()
    saver.save(state, job.metadata(1), DEFERRED)
    state["optimizer"]["m"].fill_(9.0)
    (problem,) = saver.wait_for_copy()
    assert (problem.step, problem.reason) == (1, "StateChanged")
    assert job.volume.steps() == ()
    saver.save(state, job.metadata(2), DEFERRED)
    state["optimizer"]["m"].fill_(5.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 2)) == (2, (1.0, 9.0)), "later saves defer nothing"


def test_close_during_deferred_copy(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(training_state(), job.metadata(1), DEFERRED)
    saver.close()
    assert saver.finish() == []
    assert job.volume.steps() == ()
