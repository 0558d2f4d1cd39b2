"""Tests jobs on a tmpfs that is too small for all of their checkpoints."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = [pytest.mark.torch, pytest.mark.timeout(300)]
ENTRYPOINT = "support.scripts.full_volume:build"
TASKS = {
    "task": {"entrypoint": ENTRYPOINT, "workers": 1, "processesPerWorker": 2},
    "shards": {"entrypoint": ENTRYPOINT, "workers": 2, "strategy": {"parallelism": {"shard": "full"}}},
}


@contextmanager
def start(folder: Path, mebibytes: int, *arguments: str, wait: int = 120, keep: int = 3) -> Iterator[LocalRun]:
    volume = folder / "job"
    volume.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m", "tmpfs", volume], check=False).returncode:
        pytest.skip("mounting a tmpfs needs root")
    script = {"command": ["python", str(SCRIPTS / "full_volume.py"), *arguments], "workers": 1}
    script["recovery"] = {"resumeLoops": arguments[0] == "saves"}
    try:
        with LocalRun(
            folder,
            env={"_DISTTRAIN_VOLUME_WAIT_SECONDS": str(wait)},
            checkpoint={"everySteps": 10, "async": False, "keep": keep},
            snapshot_steps=1,
            **TASKS.get(arguments[0], script),
        ) as run:
            yield run
    finally:
        subprocess.run(["umount", "--lazy", volume], check=True)


def enlarge(run: LocalRun) -> None:
    subprocess.run(["mount", "-o", "remount,size=100m", run.job_dir], check=True)


def wait_for_steps(run: LocalRun) -> list[int]:
    """Check that the job succeeds without a restart, and return the steps on its volume."""
    status = run.wait()["status"]
    assert (status["state"], status["incarnation"]) == ("Succeeded", 1)
    return sorted(int(path.name.removeprefix("step-")) for path in run.job_dir.glob("checkpoints/**/step-*"))


@pytest.mark.matrix
@pytest.mark.parametrize("kind", ["task", "shards"])
def test_older_checkpoints_make_room(tmp_path: Path, kind: str) -> None:
    with start(tmp_path, 15, kind) as run:
        assert wait_for_steps(run) == [50, 60]
        assert "deleted the checkpoint of step 10 to make room" in run.log
        assert "was not saved" not in run.log


@pytest.mark.more
@pytest.mark.parametrize("kind", ["task", "shards"])
def test_result_waits_for_room(tmp_path: Path, kind: str) -> None:
    with start(tmp_path, 7, kind) as run:
        run.wait_for_log("the result stays in memory")
        assert "no room for another checkpoint: the job needs a volume of about" in run.log
        enlarge(run)
        assert wait_for_steps(run) == [10, 60]


@pytest.mark.more
@pytest.mark.parametrize(("mebibytes", "kind"), [(7, "task"), (7, "shards"), (10, "saves")])
def test_job_fails_once_without_room(tmp_path: Path, mebibytes: int, kind: str) -> None:
    with start(tmp_path, mebibytes, kind, wait=0) as run:
        status = run.wait()["status"]
        failed = next(condition for condition in status["conditions"] if condition["type"] == "Failed")
        assert (failed["reason"], status["incarnation"]) == ("VolumeFull", 1)
        assert "the job needs a volume of about" in failed["message"]
        assert len(list(run.job_dir.glob("checkpoints/**/step-*"))) == 1


@pytest.mark.more
def test_torch_save_makes_room_and_then_waits(tmp_path: Path) -> None:
    with start(tmp_path, 18, "saves") as run:
        run.wait_for_log("by-file.pt waits for room")
        assert "by-path.pt waits" not in run.log
        enlarge(run)
        assert wait_for_steps(run) in ([50], [60])  # A loop's last checkpoint does not wait for room.


@pytest.mark.more
def test_trainer_limit_applies(tmp_path: Path) -> None:
    with start(tmp_path, 44, "trainer", "1") as run:
        assert wait_for_steps(run) == [60]
        assert (run.job_dir / "out/checkpoint-60/optimizer.pt").exists()


@pytest.mark.more
def test_save_model_makes_room(tmp_path: Path) -> None:
    with start(tmp_path, 54, "trainer", "6", keep=5) as run:
        assert wait_for_steps(run) == [60]
        assert "deleted the checkpoint of step 50 to make room" in run.log
