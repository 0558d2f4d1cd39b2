"""An own loop whose mesh spans two pods survives a killed rank, the loss of both pods and a suspension."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

pytest.importorskip("torch")


from support.harness.local_run import SCRIPTS, LocalRun, assert_restored, reference_digests
from support.scenarios.loops import assert_export

pytestmark = [pytest.mark.torch, pytest.mark.timeout(600)]

SCRIPT = SCRIPTS / "parallel_loop.py"
ARGUMENTS = ["--layout=tensor", "--data-parallel=fsdp"]


def start(folder: Path, pauses: str) -> LocalRun:
    spec = {
        "workers": 2,
        "processesPerWorker": 2,
        "recovery": {"resumeLoops": True},
        "checkpoint": {"everySteps": 20, "async": False, "resume": "Always"},
    }
    command = ["python", str(SCRIPT), *ARGUMENTS]
    return LocalRun(folder, command, env={"PAUSES": pauses, "MARKS": str(folder)}, snapshot_steps=5, **spec)


def suspend_at(run: LocalRun, step: int) -> None:
    run.wait_for_log(f"paused at {step}")
    run.terminate()
    run.wait_until(lambda: run.status["state"] != "Running")
    run.kill_rank(0, signal.SIGTERM)  # The remaining steps may take less time than the agent's signal.
    (run.job_dir.parent / f"go-{step}").touch()
    assert run.wait()["status"]["state"] == "Suspended"


def assert_exact(run: LocalRun, method: str, step: int) -> None:
    def is_reported() -> bool:
        is_restored = f"from step {step}" in run.status["recovery"].get("restoreMessage", "")
        checks = run.status["recovery"].get("checks", {})
        return is_restored and "pendingStep" not in checks and bool(checks.get("lastRepeatedSteps"))

    run.wait_until(is_reported, timeout=30)
    assert run.status["recovery"]["last"]["method"] == method
    assert run.condition("RecoveryExact")["status"] == "True", run.condition("RecoveryExact")
    assert run.condition("Recoverable")["status"] == "True"


@pytest.mark.more
def test_recovers_from_each_source(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    expected = reference_digests(SCRIPT, *ARGUMENTS, ranks=4)
    with start(tmp_path, "10 25 32") as run:
        run.wait_for_log("paused at 10")
        run.kill_rank(1)
        (tmp_path / "go-10").touch()
        run.wait_for_log("paused at 25")
        assert_exact(run, "Memory", 5)
        ranks = [run.find_rank(rank) for rank in expected]
        run.kill_worker(0, 1)
        run.wait_until(lambda: all(run.find_rank(rank) != pid for rank, pid in enumerate(ranks)))
        (tmp_path / "go-25").touch()
        run.wait_for_log("paused at 32")
        assert_exact(run, "Checkpoint", 20)
        suspend_at(run, 32)
    with start(tmp_path, "32") as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded"
    assert "paused at 32" not in run.log
    assert_restored(job, repeated_steps=2)  # The stop has made them after its save.
    assert run.digests == expected
    assert_export(run.job_dir, run.digests, [("up.", "down.", "decay")], capfd)
