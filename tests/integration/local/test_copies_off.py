"""The status of a job whose buddy copies are off for lack of memory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.env import WAS_OOM_KILLED
from support.harness.limits import temporary_cgroup
from support.harness.local_run import OUT, SCRIPTS, LocalRun

pytestmark = [pytest.mark.torch, pytest.mark.more]

TASK = {
    "entrypoint": "support.scenarios.memory_limits:build_after_oom_kill",
    "strategy": {"parallelism": {"shard": "full"}},
}
TRAINER = {"command": ["python", "train.py"]}


def assert_copies_are_off(status: dict[str, Any]) -> None:
    assert (status["state"], status["instrumentation"]["recovery"]) == ("Succeeded", "Checkpoint")
    assert "killed for lack of memory, and the copies take" in status["instrumentation"]["message"]


def test_copies_stay_off_after_oom_kill(tmp_path: Path) -> None:
    script = (SCRIPTS / "own_loops.py").read_text()
    fills_memory = script.replace("os.kill(os.getpid(), signal.SIGKILL)", "[b'x' * 2**28 for _ in range(16)]")
    (tmp_path / "train.py").write_text(fills_memory)
    command = ["python", "train.py", "--output-dir", OUT, "sharded"]
    spec = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": 4, "async": False}}
    with temporary_cgroup() as cgroup:
        cgroup.limit_memory(2 * 2**30)
        with LocalRun(tmp_path, command, env={"FAULTS": "1:forward:7"}, recovery={"resumeLoops": True}, **spec) as run:
            cgroup.enter(run.process.pid)
            status = run.wait()["status"]
    assert_copies_are_off(status)
    assert status["recovery"]["last"]["restoredStep"] == 4


@pytest.mark.parametrize("spec", [TASK, TRAINER], ids=["task", "trainer"])
def test_status_reports_disabled_copies(tmp_path: Path, spec: dict[str, Any]) -> None:
    script = (SCRIPTS / "fsdp_faults.py").read_text()
    (tmp_path / "train.py").write_text(f"import os\nos.environ['{WAS_OOM_KILLED}'] = '1'\n{script}")
    with LocalRun(tmp_path, workers=1, processesPerWorker=2, **spec) as run:
        assert_copies_are_off(run.wait()["status"])
