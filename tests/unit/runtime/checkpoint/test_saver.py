"""Saving beside training."""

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

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import helper_process, writer_process
from disttrain_runtime.checkpoint import saver as saver_module
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.restore import assemble, verify
from disttrain_runtime.checkpoint.saver import Saver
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


def test_training_goes_on_while_the_disk_is_busy(job: CheckpointDir, saver: Saver) -> None:
    """The save hangs in the disk; the state changes meanwhile; what arrives is the state of the save."""
    live = state_of(1.0)
    with block_commits(job):
        assert saver.save(live, job.metadata(1)) == []
        assert saver.is_busy
        assert saver.poll() == []
        live["model"]["w"].fill_(99.0)
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert saver.committed_step == 1
    assert weights(job, 1) == [1.0] * 64


def test_a_volume_that_hangs_is_told_of_once(job: CheckpointDir, saver: Saver, monkeypatch: pytest.MonkeyPatch) -> None:
    """It gives no error, and nobody waits for it."""
    monkeypatch.setattr(saver_module, "PARTITION_SECONDS", 0.0)
    with block_commits(job):
        saver.save(state_of(1.0), job.metadata(1))
        (problem,) = saver.poll()
        assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (1, "IOError")
        assert saver.poll() == []
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)


def test_a_save_says_what_status_needs(job: CheckpointDir, saver_of: MakeSaver) -> None:
    (event,) = saver_of(job, asynchronous=False).save(state_of(1.0), job.metadata(3))
    assert isinstance(event, Checkpoint)
    assert (event.step, event.incarnation, event.path) == (3, 1, str(job.volume.path(3)))
    assert event.digest == verify(job.volume.path(3), 3, job.expected).digest
    assert event.bytes == sum(file.stat().st_size for file in job.volume.path(3).iterdir())
    assert event.time.endswith("Z")
    assert event.seconds > 0


def test_each_outcome_is_told_once(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    assert len(saver.finish()) == 1
    assert saver.finish() == saver.poll() == []


def test_state_that_grows_is_saved_whole(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    saver.save({"model": {"w": torch.full((64,), 2.0)}, "optimizer": {"m": torch.ones(100_000)}}, job.metadata(2))
    saver.save({"model": {"w": torch.full((64,), 3.0)}, "optimizer": {"m": torch.ones(300_000)}}, job.metadata(3))
    saver.finish()
    verified = verify(job.volume.path(3), 3, job.expected)
    assert assemble(verified.files.items())["optimizer"]["m"].tolist() == [1.0] * 300_000


def test_the_disk_is_full_then_there_is_room_again(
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


def test_an_overtaken_saver_stops_the_run(job: CheckpointDir, saver: Saver) -> None:
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    saver.save(state_of(1.0), job.metadata(1))
    with pytest.raises(FencedError, match="incarnation 1 of job uid uid was overtaken"):
        saver.finish()
    assert job.volume.steps() == ()


def test_the_first_save_finds_memory_and_process_ready(job: CheckpointDir, saver: Saver) -> None:
    saver.prepare(state_of(0.0))
    pid = saver.writer_pid
    assert pid is not None
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    assert saver.writer_pid == pid
    assert saver.stalled_seconds > 0


def test_each_commit_says_what_training_has_waited_so_far(job: CheckpointDir, saver: Saver) -> None:
    waited = []
    for step in (1, 2, 3):
        saver.save(state_of(1.0), job.metadata(step))
        (event,) = saver.finish()
        assert isinstance(event, Checkpoint)
        waited.append(event.stalled_seconds)
    assert 0 < waited[0] < waited[1] < waited[2] == round(saver.stalled_seconds, 3)


def test_a_writer_that_is_killed_in_mid_save_costs_that_save_and_nothing_else(job: CheckpointDir, saver: Saver) -> None:
    """As the kernel does it when memory runs out. The next save is made by another process, which cleans up, too."""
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
    assert saver.writer_pid not in (None, first), "another is started at once"
    saver.save(state_of(3.0), job.metadata(3))
    (event,) = saver.finish()
    assert isinstance(event, Checkpoint)
    assert weights(job, 3) == [3.0] * 64
    assert sorted(p.name for p in job.volume.checkpoints.iterdir()) == ["step-00000001", "step-00000003"]


def test_a_writer_that_dies_between_two_saves_is_replaced(job: CheckpointDir, saver: Saver) -> None:
    saver.prepare(state_of(0.0))
    assert saver.writer_pid is not None
    os.kill(saver.writer_pid, signal.SIGKILL)
    while running(saver.writer_pid):
        time.sleep(0.005)
    events = saver.save(state_of(1.0), job.metadata(1)) + saver.finish() + saver.save(state_of(2.0), job.metadata(2))
    events += saver.finish()
    assert [e.step for e in events] == [1, 2]
    assert isinstance(events[-1], Checkpoint)


def test_a_machine_without_room_for_a_process_is_a_problem_and_no_failure(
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


def test_a_rank_that_is_prepared_saves_without_a_descriptor_left(job: CheckpointDir, saver: Saver) -> None:
    """The limit is the kernel's. Writer and memory are there since the start."""
    saver.prepare(state_of(0.0))
    with limit_file_descriptors():
        saver.save(state_of(1.0), job.metadata(1))
        (event,) = saver.finish()
    assert isinstance(event, Checkpoint) and weights(job, 1) == [1.0] * 64


def test_sigterm_to_the_writer_is_not_for_it(job: CheckpointDir, saver: Saver) -> None:
    """The rank is told to stop, or a whole process group is: that is when a checkpoint matters most."""
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    with block_commits(job):
        saver.save(state_of(2.0), job.metadata(2))
        wait_for_draft(job)
        assert saver.writer_pid is not None
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            os.kill(saver.writer_pid, number)
    assert isinstance(saver.finish()[0], Checkpoint)


def test_a_writer_dies_with_its_rank_and_gives_the_lock_back(job: CheckpointDir) -> None:
    """The rank is killed in the middle of a save: the next one must find neither a process nor a held lock."""
    kill_rank_zero_during_save(job)
    Fence(job.volume.job_dir, FenceHolder("uid", 2)).claim()
    assert job.volume.steps() == (1,)


def test_the_writer_knows_no_torch(job: CheckpointDir, saver: Saver) -> None:
    saver.save(state_of(1.0), job.metadata(1))
    saver.finish()
    maps = Path(f"/proc/{saver.writer_pid}/maps").read_text()
    assert "libtorch" not in maps
    assert "numpy" not in maps


def test_nothing_is_left_of_a_closed_saver(job: CheckpointDir, saver_of: MakeSaver) -> None:
    before = len(list(Path("/proc/self/fd").iterdir()))
    for number in range(1, 4):
        saver = saver_of(job)
        saver.save(state_of(1.0), job.metadata(number))
        pid = saver.writer_pid
        saver.close()
        assert pid is not None
        assert not running(pid)
    assert len(list(Path("/proc/self/fd").iterdir())) == before


QUIET = frozenset({"optimizer"})


def training_state() -> dict[str, Any]:
    return {"model": {"w": torch.ones(64)}, "optimizer": {"m": torch.ones(5_000_000)}}


def saved(job: CheckpointDir, step: int) -> tuple[float, float]:
    state = assemble(verify(job.volume.path(step), step, job.expected).files.items())
    return float(state["model"]["w"].min()), float(state["optimizer"]["m"].min())


def test_what_only_an_update_changes_is_copied_beside_the_next_step(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The weights may change at once, the optimizer's state when the copy is settled; what arrives is of one moment."""
    saver, live = saver_of(job), training_state()
    assert saver.save(live, job.metadata(1), QUIET) == []
    assert saver.is_busy, "no other save begins meanwhile"
    live["model"]["w"].fill_(9.0)
    assert saver.wait_for_copy() == []
    live["optimizer"]["m"].fill_(9.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_weights_among_what_is_quiet_are_copied_at_once(job: CheckpointDir, saver_of: MakeSaver) -> None:
    """The part of a model that is cut is one file."""
    saver, live = saver_of(job), {"part_0": training_state()}
    saver.save(live, job.metadata(1), deferred_keys={"part_0"}, eager_tensors=[live["part_0"]["model"]["w"]])
    live["part_0"]["model"]["w"].fill_(9.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_a_save_is_finished_without_a_next_step(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(training_state(), job.metadata(1), QUIET)
    (event,) = saver.finish()
    assert (event.step, saved(job, 1)) == (1, (1.0, 1.0))


def test_a_task_that_changes_the_optimizer_too_early_is_told_and_its_torn_copy_is_not_saved(
    job: CheckpointDir, saver_of: MakeSaver
) -> None:
    saver, live = saver_of(job), training_state()
    saver.save(live, job.metadata(1), QUIET)
    live["optimizer"]["m"].fill_(9.0)
    (problem,) = saver.wait_for_copy()
    assert (problem.step, problem.reason) == (1, "StateChanged")
    assert job.volume.steps() == ()
    saver.save(live, job.metadata(2), QUIET)
    live["optimizer"]["m"].fill_(5.0)
    (event,) = saver.finish()
    assert (event.step, saved(job, 2)) == (2, (1.0, 9.0)), "from now on everything is copied at once"


def test_a_rank_that_leads_no_more_lets_go_in_the_middle_of_a_copy(job: CheckpointDir, saver_of: MakeSaver) -> None:
    saver = saver_of(job)
    saver.save(training_state(), job.metadata(1), QUIET)
    saver.close()
    assert saver.finish() == []
    assert job.volume.steps() == ()
