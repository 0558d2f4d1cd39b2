"""Tests whole jobs that fail while their volume is frozen."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from disttrain.local.directory import STATE
from disttrain_runtime.system.priority import NICENESS
from disttrain_runtime.system.procfs import read_stat_fields
from support.harness.hanging_disk import HangingDisk
from support.harness.local_run import LocalRun, Raw, assert_restored, find_warning, reference_digests, with_fault

pytestmark = pytest.mark.torch

NO_PERIODIC_SAVE = {"everySteps": 1000}
"""A save that began just before the warning would make the restart wait."""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[HangingDisk]:
    """Mount the job's directory. The status stays outside it, as in a cluster."""
    with HangingDisk(tmp_path / "job") as result:
        (tmp_path / "state").mkdir()
        (result.path / STATE).symlink_to(tmp_path / "state")
        yield result


def is_checkpoint_thread_idle(pid: int) -> bool:
    """Return whether a rank's threads with a low priority sleep in each of several samples."""
    for _ in range(20):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # The thread has exited.
                is_background = os.getpriority(os.PRIO_PROCESS, int(task.name)) == NICENESS
                if is_background and read_stat_fields(task / "stat")[0] != "S":
                    return False
        time.sleep(0.05)
    return True


def assert_only_restart(job: Raw, step: int) -> None:
    status = job["status"]
    last = status["recovery"]["last"]
    assert (status["state"], last["source"], last["restoredStep"]) == ("Succeeded", "memory", step), status
    assert last["incarnation"] == 1 and not last.get("fallback") and not find_warning(job, "Volume")


@pytest.mark.parametrize(("script", "step"), [("ddp_loop.py", 12), ("hf_trainer.py", 4)])
def test_script_recovers_while_volume_is_frozen(tmp_path: Path, disk: HangingDisk, script: str, step: int) -> None:
    """The loop has saved a file of its own by then, which a checkpoint follows."""
    command = with_fault("kill", 1, step + 4, script, "--output-dir", str(tmp_path / "out"))
    gate = tmp_path / "gate"
    with LocalRun(
        tmp_path, command, env={"FAULT_GATE": str(gate)}, snapshot_steps=4, workers=1, processesPerWorker=2,
        checkpoint=NO_PERIODIC_SAVE, recovery={"resumeLoops": script == "ddp_loop.py"},
    ) as run:  # fmt: skip
        run.wait_for_log("fault: kill")
        run.wait_until(lambda: is_checkpoint_thread_idle(run.find_rank(0)))
        with disk.frozen():
            assert run.wait_until(lambda: run.warning("Volume"))["reason"] == "VolumeNotResponding"
            gate.touch()
            run.wait_until(lambda: run.status.get("recovery", {}).get("checks", {}).get("repeatedSteps"))
        job = run.wait()
    assert_only_restart(job, step)
    # Only in the loop does rank 0 complete the last step without its peer.
    assert_restored(job, repeated_steps=4 if script == "ddp_loop.py" else 3)
    assert run.digests == reference_digests(script)
