"""Own loops whose ranks hold different parameters: pipelines, experts, tensor parallelism and meshes."""

from __future__ import annotations

import hashlib
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file

from support.harness.local_run import CLI, SCRIPTS, LocalRun, assert_restored, build_environment, reference_digests

pytestmark = [pytest.mark.torch, pytest.mark.timeout(600)]

SCRIPT = SCRIPTS / "parallel_loop.py"


def list_arguments(case: str) -> list[str]:
    return [f"--{name}={value}" for name, value in zip(("layout", "data-parallel"), case.split("+"), strict=False)]


def start(folder: Path, case: str, pauses: str = "", **spec: Any) -> LocalRun:
    defaults = {
        "workers": 2,
        "processesPerWorker": 2 if "+" in case else 1,
        "recovery": {"resumeLoops": True},
        "checkpoint": {"everySteps": 20, "async": False, "resume": "Always"},
    }
    command = ["python", str(SCRIPT), *list_arguments(case)]
    return LocalRun(folder, command, env={"PAUSES": pauses, "MARKS": str(folder)}, **defaults | spec)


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


def assert_export(run: LocalRun, prefixes: list[tuple[str, ...]] | None) -> None:
    """Assert that the tensors with `prefixes[r]` are those of rank r, or else that the export is refused."""
    target = run.job_dir.with_name("model")
    command = [*CLI, "export", str(run.job_dir), str(target)]
    result = subprocess.run(command, env=build_environment(), capture_output=True, text=True, check=False)
    if prefixes is None:
        assert result.returncode and "the ranks have different values of" in result.stderr
        assert not (target / "model.safetensors").exists()
        return
    assert result.returncode == 0, result.stderr
    weights = sorted(load_file(target / "model.safetensors").items())
    for rank, own in enumerate(prefixes):
        values = [tensor.tolist() for name, tensor in weights if name.startswith(own)]
        assert hashlib.sha256(repr(values).encode()).hexdigest()[:16] == run.digests[rank]


EXPORTED = {
    "stages": [("stages.0.",), ("stages.1.",)],
    "interleaved": [("stages.0.", "stages.2."), ("stages.1.", "stages.3.")],
    "tensor": [("up.", "down.", "decay")],
}


@pytest.mark.more
@pytest.mark.parametrize("case", ["stages", "interleaved", "tensor+fsdp", "manual-tensor+ddp"])
def test_recovers_from_each_source(tmp_path: Path, case: str) -> None:
    expected = reference_digests(SCRIPT, *list_arguments(case), ranks=4 if "+" in case else 2)
    with start(tmp_path, case, "10 25 32", snapshot_steps=5) as run:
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
    with start(tmp_path, case, "32", snapshot_steps=5) as run:
        job = run.wait()
    assert job["status"]["state"] == "Succeeded"
    assert "paused at 32" not in run.log
    assert_restored(job, repeated_steps=0)
    assert run.digests == expected
    assert_export(run, EXPORTED.get(case.partition("+")[0]))


@pytest.mark.more
def test_refuses_another_partition(tmp_path: Path) -> None:
    """The ranks have equal shapes and equal initial weights, so only training shows that they differ."""
    case = "equal-experts"
    recovery = {"resumeLoops": True}
    with start(tmp_path, case, "12", recovery=recovery, snapshot_steps=None) as run:
        suspend_at(run, 12)
    with start(tmp_path, case, workers=1, processesPerWorker=1, snapshot_steps=5) as run:
        assert run.wait()["status"]["state"] == "Failed"
        assert "2 ranks have saved cannot be loaded by 1" in run.condition("Failed")["message"]
    with start(tmp_path, case, "12", recovery=recovery, snapshot_steps=None) as run:
        assert_restored(run.wait(), repeated_steps=0)
    assert "paused at 12" not in run.log
    assert run.digests == reference_digests(SCRIPT, *list_arguments(case))
