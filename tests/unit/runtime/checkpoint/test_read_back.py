"""The last checkpoint that was read from the disk stays until another one was."""

from __future__ import annotations

import errno
import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import read_back, writer_process
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier, mark_verified, is_verified
from disttrain_runtime.checkpoint.saver import Saver
from disttrain_runtime.checkpoint.writer import apply_retention
from support.checkpoints import CheckpointDir, block_commits, state_of, wait_for_draft

pytestmark = pytest.mark.torch

SPOILT_DISK = """
import sys; sys.path.insert(0, sys.argv[1])
from disttrain_runtime.checkpoint import writer, writer_main
commit = writer._commit
def spoilt(*args):
    done = commit(*args)
    file = done.path / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"!")
    return done
writer._commit = spoilt
writer_main.main(int(sys.argv[2]), int(sys.argv[3]))
"""
"""The writer, on a disk that takes all and gives back something else."""


def flip(checkpoint: Path) -> None:
    """One bit of the weights, behind everybody's back."""
    file = next(iter(sorted(checkpoint.glob("*.safetensors"))))
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)


@pytest.mark.parametrize("save", [CheckpointDir.save, CheckpointDir.save_sharded], ids=["in one piece", "in parts"])
def test_a_bit_that_flips_behind_a_commit_does_not_cost_the_last_good_one(
    job: CheckpointDir, save: Callable[[CheckpointDir, int], Path]
) -> None:
    for step in (10, 20):
        save(job, step)
    apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20,), "it was read, so the one before may go"
    flip(save(job, 30))
    with pytest.raises(RejectedError, match="safetensors does not match its digest"):
        apply_retention(job.volume, job.fence, 30, (), keep=1)
    assert job.volume.steps() == (20,), "what is damaged leaves its room to the next"


def test_a_disk_that_reads_differently_is_a_problem_of_that_checkpoint(
    job: CheckpointDir, saver_of: Callable[..., Saver], monkeypatch: pytest.MonkeyPatch
) -> None:
    saver = saver_of(job, keep=1, asynchronous=False)
    for step in (1, 2):
        saver.save(state_of(1.0), job.metadata(step))
    saver.close()
    with monkeypatch.context() as patch:
        patch.setattr(writer_process, "PROGRAM", SPOILT_DISK)
        (problem,) = saver.save(state_of(1.0), job.metadata(3))
    assert isinstance(problem, CheckpointProblem)
    assert (problem.step, problem.reason) == (3, "NotVerified")
    assert "model.safetensors does not match its digest" in problem.message
    assert (saver.committed_step, job.volume.steps()) == (2, (2,))
    saver.close()
    (event,) = saver.save(state_of(1.0), job.metadata(4))
    assert isinstance(event, Checkpoint)
    assert job.volume.steps() == (4,)


def test_what_is_large_is_not_read_while_somebody_waits_or_all_the_time(
    job: CheckpointDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_back, "AT_ONCE_BYTES", 0)
    mark_verified(job.save(10))
    for step in (20, 30, 40):
        job.save(step)
    apply_retention(job.volume, job.fence, 40, (), keep=2, verifier=ReadBackVerifier(is_urgent=lambda: True))
    assert job.volume.steps() == (40, 10), "it has the place of the second newest"
    verifier = ReadBackVerifier()
    verifier.paused_until = float("inf")
    assert not verifier.try_verify(job.volume.path(40), 40)
    verifier.paused_until = 0.0
    assert verifier.try_verify(job.volume.path(40), 40) and is_verified(job.volume.path(40))
    assert not verifier.try_verify(job.volume.path(40), 40), "now it rests"


def test_what_cannot_be_read_now_may_be_whole(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in (10, 20):
        job.save(step)

    def away(*_: object) -> None:
        raise OSError(errno.EHOSTDOWN, "Host is down")

    with monkeypatch.context() as patch:
        patch.setattr(read_back, "_forget", away)
        apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20, 10)
    apply_retention(job.volume, job.fence, 20, (), keep=1)
    assert job.volume.steps() == (20,)


def test_who_keeps_one_checkpoint_needs_room_for_no_other(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_back, "AT_ONCE_BYTES", 0)
    mark_verified(job.save(10))
    job.save(20)
    apply_retention(job.volume, job.fence, 20, (), keep=1, verifier=ReadBackVerifier(is_urgent=lambda: True))
    assert job.volume.steps() == (20,), "though nobody has read it yet"


def test_it_is_the_disk_that_is_read(job: CheckpointDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """What has just been written would come out of the kernel's memory."""
    dropped: list[int] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda fd, *_: dropped.append(os.lseek(fd, 0, os.SEEK_CUR)))
    ReadBackVerifier().try_verify(job.save(10), 10)
    assert dropped[0] == 0, "before anything is read"


def test_a_writer_that_is_hurried_at_any_time_goes_on(job: CheckpointDir, saver_of: Callable[..., Saver]) -> None:
    saver = saver_of(job)
    saver.save(state_of(1.0), job.metadata(1))
    saver.expedite()  # it may not even run yet
    assert isinstance(saver.finish()[0], Checkpoint)
    assert saver.writer_pid is not None
    os.kill(saver.writer_pid, signal.SIGURG)  # it has nothing to do
    with block_commits(job):
        saver.save(state_of(1.0), job.metadata(2))
        wait_for_draft(job)
        saver.expedite()
    assert isinstance(saver.finish()[0], Checkpoint)
