"""Real file systems that are full, too small, read-only or gone."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.integration.gloo.recovery.test_regroup import holding

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import CheckpointProblem, Restore
from support.cases import more
from support.harness.gloo_ranks import USER, Ranks, StepGate, find_writers, wait_for_writer

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=("--steps=24",),
    checkpoint=CheckpointConfig(every_steps=5, keep=2, asynchronous=False),
)


def done_or_skip(*command: str) -> None:
    """What needs root, a file system of the kernel, or its programs."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is missing")
    made = subprocess.run(command, capture_output=True, text=True, check=False)
    if made.returncode:
        pytest.skip(f"{' '.join(command[:3])}: {made.stderr.strip()}")


class SmallDisk:
    """A file system of its own in memory, with a fixed size."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        done_or_skip("mount", "-t", "tmpfs", "-o", "size=512k,nr_inodes=64", "tmpfs", str(path))

    def fill(self) -> None:
        """Not one byte is left."""
        with (self.path / "filler").open("wb", buffering=0) as file:
            try:
                while file.write(bytes(4096)):
                    pass
            except OSError:
                pass

    def use_up_inodes(self) -> None:
        """There is room, but not for one more name."""
        (self.path / "filler").mkdir()
        try:
            for number in range(1000):
                (self.path / "filler" / str(number)).touch()
        except OSError:
            pass

    def vanish(self) -> None:
        """As when the volume is detached under the pod: where it was, there is an empty folder."""
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)

    def make_room(self) -> None:
        shutil.rmtree(self.path / "filler") if (self.path / "filler").is_dir() else (self.path / "filler").unlink()

    def read_only(self) -> None:
        """A view of itself over it: like a disk that fails, and unlike a remount, it does not wait for open files."""
        for options in (["--bind", str(self.path)], ["-o", "remount,bind,ro"]):
            subprocess.run(["mount", *options, str(self.path)], check=True)

    def writable(self) -> None:
        """Again."""
        subprocess.run(["mount", "-o", "remount,bind,rw", str(self.path)], check=True)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[SmallDisk]:
    small = SmallDisk(tmp_path / "disk")
    yield small
    while small.path.is_mount():  # a view may lie over it
        subprocess.run(["umount", "--lazy", str(small.path)], check=True)


class QuotaDisk(SmallDisk):
    """Others' room in the same file system is plenty; this part of it may hold 4 MiB. Debian: btrfs-progs."""

    def __init__(self, path: Path) -> None:
        whole, image = path.with_name("whole"), path.with_name("image")
        whole.mkdir()
        with image.open("wb") as file:
            file.truncate(128 << 20)
        done_or_skip("mkfs.btrfs", "--quiet", str(image))
        done_or_skip("mount", "-t", "btrfs", "-o", "loop", str(image), str(whole))
        self.path, self._whole = whole / "ours", whole
        done_or_skip("btrfs", "quota", "enable", str(whole))
        done_or_skip("btrfs", "subvolume", "create", str(self.path))
        done_or_skip("btrfs", "qgroup", "limit", "4M", str(self.path))

    def make_room(self) -> None:
        super().make_room()
        subprocess.run(["btrfs", "filesystem", "sync", str(self._whole)], check=True)  # only then it counts


@pytest.fixture
def quota_disk(tmp_path: Path) -> Iterator[SmallDisk]:
    try:
        yield QuotaDisk(tmp_path / "disk")
    finally:
        subprocess.run(["umount", "--lazy", str(tmp_path / "whole")], check=False, capture_output=True)


@contextmanager
def at_the_doors(
    folder: Path, job_dir: Path, *steps: int, regroups: bool = False
) -> Iterator[tuple[Ranks, list[StepGate]]]:
    """Two ranks that wait at each of these steps until the story has done its part."""
    doors = [StepGate(folder, at=step) for step in steps]
    config = replace(TASK, args=(*TASK.args, f"--doors={folder}", f"--at={list(steps)}"))
    with Ranks(folder / "logs", config, 2, job_dir=job_dir, regroups=regroups) as ranks:
        yield ranks, doors


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("fill", "words"),
    [
        (SmallDisk.fill, "the checkpoint volume is full (0.0 MB free"),
        (SmallDisk.use_up_inodes, "the checkpoint volume is full (no inode free"),
    ],
)
def test_training_goes_on_while_the_disk_is_full_and_saves_again_when_there_is_room(
    tmp_path: Path, disk: SmallDisk, fill: Callable[[SmallDisk], None], words: str
) -> None:
    with at_the_doors(tmp_path, disk.path / "job", 7, 12) as (ranks, (full, room)):
        with full:
            fill(disk)
        with room:
            disk.make_room()
        assert ranks.ended() == [0, 0], ranks.output()
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (10, "DiskFull")
    assert words in problem.message and "enlarge the claim" in problem.message
    assert [c.step for c in ranks.reports.checkpoints] == [5, 15, 20, 24]
    assert sorted(p.name for p in (disk.path / "job" / "checkpoints").iterdir()) == ["step-00000020", "step-00000024"]


@pytest.mark.more
@pytest.mark.parametrize("trouble", ["full", "read-only"])
def test_who_leads_next_while_nothing_can_be_saved_goes_on_with_the_state_of_the_others(
    tmp_path: Path, disk: SmallDisk, trouble: str
) -> None:
    with at_the_doors(tmp_path, disk.path / "job", 7, 9, 12, regroups=True) as (ranks, (bad, death, good)):
        with bad:
            disk.fill() if trouble == "full" else disk.read_only()
        with death:
            ranks.kill(0)
        holding(ranks, 1)
        ranks.regroup(incarnation=2)
        with good:
            disk.make_room() if trouble == "full" else disk.writable()
        assert ranks.ended() == [0, 0], ranks.output()
    assert ranks.reports.restores[-1] == Restore(step=9, source="survivor")
    assert [c.step for c in ranks.reports.checkpoints] == [5, 15, 20, 24]
    assert ranks.reports.checkpoints[-1].incarnation == 2


def test_a_quota_that_is_used_up_is_named_and_training_goes_on(tmp_path: Path, quota_disk: SmallDisk) -> None:
    with at_the_doors(tmp_path, quota_disk.path / "job", 7, 12) as (ranks, (full, room)):
        with full:
            quota_disk.fill()
        with room:
            quota_disk.make_room()
        assert ranks.ended() == [0, 0], ranks.output()
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (10, "DiskFull")
    assert "the quota of the checkpoint volume is used up" in problem.message
    assert [c.step for c in ranks.reports.checkpoints] == [5, 15, 20, 24]


def test_training_goes_on_when_the_process_that_writes_is_killed(tmp_path: Path) -> None:
    """As the kernel does when memory runs out: one save is lost, the next one is made by another process."""
    with at_the_doors(tmp_path, tmp_path / "job", 7) as (ranks, (door,)):
        with door:
            assert find_writers(ranks.processes[1].pid) == [], "only the rank that leads has one"
            os.kill(wait_for_writer(ranks.processes[0].pid), signal.SIGKILL)
        assert ranks.ended() == [0, 0], ranks.output()
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (10, "WriterDied")
    assert [c.step for c in ranks.reports.checkpoints] == [5, 15, 20, 24]


def test_a_result_that_cannot_be_saved_is_no_success(tmp_path: Path, disk: SmallDisk) -> None:
    with at_the_doors(tmp_path, disk.path / "job", 22) as (ranks, (full,)):
        with full:
            disk.fill()
        assert ranks.ended()[0] == 74
        failure = ranks.reports.failure(0)
    assert failure.failure_class == "Storage"
    assert "training finished, but its result (step 24) could not be saved" in failure.message
    assert "goes on from step 20" in failure.message


def test_a_volume_that_becomes_read_only_is_named(tmp_path: Path, disk: SmallDisk) -> None:
    with at_the_doors(tmp_path, disk.path / "job", 7) as (ranks, (door,)):
        with door:
            disk.read_only()
        ranks.ended()
    assert {p.reason for p in ranks.reports.of(CheckpointProblem)} == {"ReadOnly"}


def test_a_volume_that_is_detached_in_the_middle_is_named_and_the_result_is_no_success(
    tmp_path: Path, disk: SmallDisk
) -> None:
    with at_the_doors(tmp_path, disk.path / "job", 7) as (ranks, (door,)):
        with door:
            disk.vanish()
        assert ranks.ended()[0] == 74
    assert {p.reason for p in ranks.reports.of(CheckpointProblem)} == {"IOError"}
    assert "its result (step 24) could not be saved" in ranks.reports.failure(0).message
    assert list(disk.path.iterdir()) == [], "nothing is saved into the folder that was under the volume"


def test_a_volume_of_another_user_ends_the_job_early_with_the_advice(tmp_path: Path) -> None:
    """The volume belongs to root, and the rank is somebody else."""
    if os.geteuid():
        pytest.skip("only root can be somebody else")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # everybody may look
        with Ranks(tmp_path / "logs", TASK, 1, job_dir=Path(folder) / "job", env={USER: "65534"}) as ranks:
            assert ranks.ended() == [74], ranks.output()
        assert list(Path(folder).iterdir()) == []
    message = ranks.reports.failure(0).message
    assert "read-only" in message and "Permission denied" in message and "fsGroup" in message


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (SmallDisk.read_only, "training was not started, because the checkpoint volume is read-only"),
        (SmallDisk.fill, "volume is full"),
        *more((SmallDisk.use_up_inodes, "no inode")),
    ],
)
def test_a_volume_that_cannot_be_written_at_the_start_ends_the_job_early(
    tmp_path: Path, disk: SmallDisk, spoil: object, words: str
) -> None:
    spoil(disk)  # type: ignore[operator]
    with Ranks(tmp_path / "logs", TASK, 2, job_dir=disk.path / "job") as ranks:
        assert ranks.ended()[0] == 74
    failure = ranks.reports.failure(0)
    assert failure.failure_class == "Storage"
    assert words in failure.message
    assert ranks.reports.failure(1).failure_class == "Network", "the other rank is only a victim"


def test_a_volume_that_is_no_directory_ends_the_job_early(tmp_path: Path) -> None:
    (tmp_path / "job").write_text("a file")
    with Ranks(tmp_path / "logs", TASK, 1, job_dir=tmp_path / "job") as ranks:
        assert ranks.ended() == [74]
    assert "Check the storage behind the claim" in ranks.reports.failure(0).message
