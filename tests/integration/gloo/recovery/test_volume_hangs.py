"""Tests training on a frozen file system, where a process that writes cannot even be killed."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig
from disttrain_runtime.checkpoint.committer import Committer
from support.harness.gloo_ranks import DEADLINE, Ranks, StepGate, wait_for_checkpoint
from support.harness.hanging_disk import HangingDisk
from support.scenarios.jobs import list_restores
from support.scenarios.recovery import VOLUME_TASK

pytestmark = pytest.mark.torch


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[HangingDisk]:
    with HangingDisk(tmp_path / "disk") as result:
        yield result


def states(pid: int | None) -> set[str]:
    """Return the states of a process's threads."""
    current = set[str]()
    for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):  # The thread has exited.
            current.add(stat.read_text().rpartition(")")[2].split()[0])
    return current


def wait_until_blocked(ranks: Ranks) -> None:
    """Wait until a thread of rank 0 is blocked on the disk."""
    deadline = time.monotonic() + DEADLINE
    while "D" not in (current := states(ranks.processes[0].pid)):
        assert time.monotonic() < deadline, f"{current}, {ranks.reports.messages}\n{ranks.stacks()}"
        time.sleep(0.005)


def wait_for_idle_writer(ranks: Ranks) -> None:
    """Wait until rank 0 has left its commit, which still cleans up after the checkpoint has appeared."""
    deadline = time.monotonic() + DEADLINE
    while True:
        offset = len(ranks.output())
        ranks.stacks()
        stacks = ranks.output()[offset:]
        # The main thread is printed last.
        if " in rank_main" in stacks and f" in {Committer._commit.__name__}\n" not in stacks:
            return
        assert time.monotonic() < deadline, stacks


@contextmanager
def freeze_during_training(folder: Path, disk: HangingDisk, *later: int) -> Iterator[Ranks]:
    """Freeze the disk in step 7. `later` are further gates."""
    gate = StepGate(folder, step=7)
    config = replace(
        VOLUME_TASK, args=(*VOLUME_TASK.args, "--norm=false", f"--gate_dir={folder}", f"--trigger_steps={[7, *later]}"),
        checkpoint=CheckpointConfig(every_steps=5, keep=2),
    )  # fmt: skip
    with Ranks(folder / "logs", config, 2, job_dir=disk.path / "job", supervised=True, snapshot_steps=1) as ranks:
        try:
            with gate:
                # Otherwise that save could block, and rank 0 could not exit.
                wait_for_checkpoint(disk.path / "job", 5)
                wait_for_idle_writer(ranks)
                disk.freeze()
            yield ranks
        finally:
            disk.thaw()  # A process that is blocked on it cannot be killed.


def test_saving_resumes_after_volume_hung(tmp_path: Path, disk: HangingDisk) -> None:
    second = StepGate(tmp_path, step=18)
    with freeze_during_training(tmp_path, disk, 18) as ranks:
        second.wait_for_rank()  # Two saves were due in these eleven steps.
        assert not (disk.path / "job" / "checkpoints" / "step-00000010").exists()
        disk.thaw()
        second.open()
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    assert [c.step for c in ranks.reports.checkpoints][-1] == 24
    assert list(ranks.reports.training_metrics) == list(range(1, 25))


def test_recovery_does_not_wait_for_hanging_volume(tmp_path: Path, disk: HangingDisk) -> None:
    """The next rank 0 trains while its claim is blocked, and then dies only when the volume returns."""
    second = StepGate(tmp_path, step=9)
    with freeze_during_training(tmp_path, disk, 9) as ranks:
        with second:
            # Rank 0 goes first, because it must not react to the loss of its peer.
            ranks.processes[0].kill()
            ranks.processes[0].join()
            ranks.kill(1)
        second.remove()
        ranks.restart(incarnation=2)
        with (gate := StepGate(tmp_path, step=7)):
            wait_until_blocked(ranks)
            rank = ranks.processes[0]
            os.kill(rank.pid, signal.SIGKILL)
            rank.join(0.3)
            assert rank.is_alive() and "D" in states(rank.pid), "killed, and not dead"
            disk.thaw()
            rank.join(DEADLINE)
        gate.remove()
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0, 0], ranks.output(1)
    assert list_restores(ranks)[1:] == [(9, "memory"), (16, "memory")]
    assert [c.step for c in ranks.reports.checkpoints][-1] == 24
    assert list(ranks.reports.training_metrics) == list(range(1, 25))
