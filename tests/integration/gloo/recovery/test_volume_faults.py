"""Tests training on real file systems that are full, read-only or detached."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import RESULT_NOT_STORED, CheckpointProblem, Restore
from support.harness.gloo_ranks import USER, Ranks, StepGate
from support.scenarios.recovery import VOLUME_TASK

pytestmark = pytest.mark.torch


def run_or_skip(*command: str) -> None:
    """Run a command that needs root or a particular file system, and skip the test if it fails."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is missing")
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        pytest.skip(f"{' '.join(command[:3])}: {result.stderr.strip()}")


class SmallDisk:
    """A small tmpfs."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        run_or_skip("mount", "-t", "tmpfs", "-o", "size=512k,nr_inodes=64", "tmpfs", str(path))

    def fill(self) -> None:
        """Use up all space."""
        with (self.path / "filler").open("wb", buffering=0) as file:
            try:
                while file.write(bytes(4096)):
                    pass
            except OSError:
                pass

    def use_up_inodes(self) -> None:
        """Use up all inodes, but not the space."""
        (self.path / "filler").mkdir()
        try:
            for number in range(1000):
                (self.path / "filler" / str(number)).touch()
        except OSError:
            pass

    def vanish(self) -> None:
        """Detach the file system, which leaves an empty directory in its place."""
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)

    def make_room(self) -> None:
        shutil.rmtree(self.path / "filler") if (self.path / "filler").is_dir() else (self.path / "filler").unlink()

    def read_only(self) -> None:
        """Cover the file system with a read-only bind mount. Unlike a remount, that does not wait for open files."""
        for options in (["--bind", str(self.path)], ["-o", "remount,bind,ro"]):
            subprocess.run(["mount", *options, str(self.path)], check=True)

    def writable(self) -> None:
        """Undo `read_only`."""
        subprocess.run(["mount", "-o", "remount,bind,rw", str(self.path)], check=True)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    small = SmallDisk(tmp_path / "disk")
    yield small
    while small.path.is_mount():  # A bind mount may cover it.
        subprocess.run(["umount", "--lazy", str(small.path)], check=True)


@contextmanager
def start_with_gates(
    folder: Path, job_dir: Path, *steps: int, **options: Any
) -> Iterator[tuple[Ranks, list[StepGate]]]:
    """Start two ranks that pause at each of these steps until the test opens its gate."""
    gates = [StepGate(folder, step=step) for step in steps]
    config = replace(VOLUME_TASK, args=(*VOLUME_TASK.args, f"--gate_dir={folder}", f"--trigger_steps={list(steps)}"))
    with Ranks(folder / "logs", config, 2, job_dir=job_dir, **options) as ranks:
        yield ranks, gates


@pytest.mark.parametrize(
    ("fill", "words"),
    [
        (SmallDisk.fill, "the checkpoint volume is full (0.0 MB free"),
        (SmallDisk.use_up_inodes, "the checkpoint volume is full (no inode free"),
    ],
)
def test_saving_resumes_after_disk_was_full(
    tmp_path: Path, disk: SmallDisk, fill: Callable[[SmallDisk], None], words: str
) -> None:
    with start_with_gates(tmp_path, disk.path / "job", 7, 12) as (ranks, (full, room)):
        with full:
            fill(disk)
        with room:
            disk.make_room()
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (10, "DiskFull")
    assert words in problem.message and "enlarge the claim" in problem.message
    assert [c.step for c in ranks.reports.checkpoints] == [5, 15, 20, 24]
    assert sorted(p.name for p in (disk.path / "job" / "checkpoints").iterdir()) == ["step-00000020", "step-00000024"]


@pytest.mark.parametrize("trouble", ["full", "read-only"])
def test_new_rank_zero_continues_on_unwritable_volume(tmp_path: Path, disk: SmallDisk, trouble: str) -> None:
    with start_with_gates(tmp_path, disk.path / "job", 7, 9, supervised=True, snapshot_steps=1) as (
        ranks,
        (gate, death),
    ):
        with gate:
            disk.fill() if trouble == "full" else disk.read_only()
        with death:
            ranks.kill(0)
        death.remove()
        ranks.restart(incarnation=2)
        with gate:  # The new processes are in step 16.
            disk.make_room() if trouble == "full" else disk.writable()
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    assert ranks.reports.restores[-1] == Restore(step=9, source="memory")
    assert [c.step for c in ranks.reports.checkpoints] == [5, 20, 24]
    assert ranks.reports.checkpoints[-1].incarnation == 2


def test_unsaved_result_fails_job(tmp_path: Path, disk: SmallDisk) -> None:
    with start_with_gates(tmp_path, disk.path / "job", 22) as (ranks, (gate,)):
        with gate:
            disk.read_only()
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    problem = ranks.reports.of(CheckpointProblem)[-1]
    assert problem.reason == RESULT_NOT_STORED
    assert "step 24 could not be saved" in problem.message and "resume from step 20" in problem.message


def test_detached_volume_is_reported_and_fails_job(tmp_path: Path, disk: SmallDisk) -> None:
    with start_with_gates(tmp_path, disk.path / "job", 7) as (ranks, (gate,)):
        with gate:
            disk.vanish()
        assert ranks.wait_for_exit()[0] == 74
    assert {p.reason for p in ranks.reports.of(CheckpointProblem)} == {"IOError"}
    assert "its result (step 24) could not be saved" in ranks.reports.failure(0).message
    assert list(disk.path.iterdir()) == [], "nothing is saved into the folder that was under the volume"


def test_volume_of_another_user_fails_early_with_advice(tmp_path: Path) -> None:
    """The volume belongs to root, and the rank runs as another user."""
    if os.geteuid():
        pytest.skip("only root can switch to another user")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # Others may read it.
        with Ranks(tmp_path / "logs", VOLUME_TASK, 1, job_dir=Path(folder) / "job", env={USER: "65534"}) as ranks:
            assert ranks.wait_for_exit() == [74], ranks.output()
        assert list(Path(folder).iterdir()) == []
    message = ranks.reports.failure(0).message
    assert "read-only" in message and "Permission denied" in message and "fsGroup" in message


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (SmallDisk.read_only, "training was not started, because the checkpoint volume is read-only"),
        (SmallDisk.fill, "volume is full"),
    ],
)
def test_unwritable_volume_fails_at_start(tmp_path: Path, disk: SmallDisk, damage: object, words: str) -> None:
    damage(disk)  # type: ignore[operator]
    with Ranks(tmp_path / "logs", VOLUME_TASK, 2, job_dir=disk.path / "job") as ranks:
        assert ranks.wait_for_exit()[0] == 74
    failure = ranks.reports.failure(0)
    assert failure.failure_class == "Storage"
    assert words in failure.message
    assert ranks.reports.failure(1).failure_class == "Network", "the other rank is only a victim"
