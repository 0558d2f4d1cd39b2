"""Runs the programs in `programs/` as local jobs on simulated or real GPUs. Tests use the fixture `gpus`.

On a machine with fewer GPUs than ranks, the ranks become workers that share them. TEST_GPU_COUNT limits the GPUs, also
the simulated ones.

Example:
    run = gpus.run("own_loop", "kill", snapshot_steps=5, env={"SIMGPU_CONNECT_SECONDS": "3"})
    assert parse_results(run.log) == parse_results(gpus.run_undisturbed("own_loop"))

    with gpus.start("own_loop", "die-on-sigterm", snapshot_steps=5) as run:
        run.wait_for_log("fault: die-on-sigterm")
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from dev.cluster.command import ClusterError
from disttrain.local.environment import list_gpus
from support.cases import skip_unless_ci
from support.gpu.simulator import MAX_DEVICES, build_simulator_environment
from support.harness.local_run import ONE_POD, WAIT_SECONDS, WORKER_PYTHON, LocalRun

PROGRAMS = Path(__file__).with_name("programs")
USES_REAL_GPUS = os.environ.get("TEST_GPUS") == "real"
DEVICE_TYPE = "cuda" if USES_REAL_GPUS else "simgpu"
simulator_only = pytest.mark.skipif(USES_REAL_GPUS, reason="needs the simulated GPU")


def count_gpus() -> int:
    """Return the number of GPUs that the tests may use."""
    count = len(list_gpus(os.environ)) if USES_REAL_GPUS else MAX_DEVICES
    return min(count, int(os.environ.get("TEST_GPU_COUNT", count)))


def build_gpu_environment(devices: int = 2) -> dict[str, str]:
    """Return the variables that give a process this many GPUs. Skip the test if there are too few."""
    if count_gpus() < devices:
        pytest.skip(f"needs {devices} GPUs, and this machine has {count_gpus()}")
    if not USES_REAL_GPUS:
        try:
            return build_simulator_environment(devices)
        except (ClusterError, RuntimeError) as missing_compiler:
            skip_unless_ci(str(missing_compiler))
    return {"CUDA_VISIBLE_DEVICES": ",".join(list_gpus(os.environ)[:devices]), "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}


def skip_without_libraries(program: Path) -> None:
    """Skip the test if the workers run in another Python, which lacks a framework that the program imports."""
    if sys.executable != WORKER_PYTHON:
        for name in re.findall(r"^(?:from|import) (transformers|lightning)\b", program.read_text(), re.MULTILINE):
            for needed in (name, "accelerate") if name == "transformers" else (name,):
                if not _is_installed(needed):
                    pytest.skip(f"the workers' Python lacks {needed}")


@cache
def _is_installed(package: str) -> bool:
    probe = f"import importlib.util, sys; sys.exit(importlib.util.find_spec({package!r}) is None)"
    return subprocess.run([WORKER_PYTHON, "-c", probe], check=False).returncode == 0


def parse_results(log: str) -> dict[int, str]:
    """Return each rank's RESULT line, which has a digest of the parameters and buffers."""
    results = {int(rank): result for rank, result in re.findall(r"RESULT rank=(\d+) (.*)", log)}
    assert results, "no rank printed a result"
    return results


def parse_evaluations(log: str) -> set[str]:
    """Return every evaluation result that the program has seen on any rank, also before a failure."""
    return set(re.findall(r"EVALUATION (.*)", log))


def list_restored_snapshots(log: str) -> list[int]:
    """Return the step of each start from memory."""
    return [int(step) for step in re.findall(r"resuming at step (\d+) from a snapshot in memory", log)]


@dataclass(frozen=True)
class GpuJobs:
    """Starts jobs in `folder`, and keeps the logs of undisturbed jobs in `cache`."""

    folder: Path
    cache: Path

    def start(
        self,
        program: str | Path,
        cases: str = "",
        *,
        snapshot_steps: int | None,
        env: Mapping[str, str] | None = None,
        devices: int | None = None,
        **spec: Any,
    ) -> LocalRun:
        """Start a job, by default with two workers of one rank.

        Args:
            program: The name of a module in `programs/`, or the path of a script.
            cases: Faults and options, separated by spaces. See `programs/common.py`.
            snapshot_steps: See `LocalRun`.
            env: Further variables, such as SIMGPU_CONNECT_SECONDS.
            devices: The GPUs that the test needs. The default is one per rank, or as many as there are.
            spec: Fields of the job's spec.
        """
        spec.setdefault("workers", 2)
        if program == "task":
            spec["entrypoint"] = "support.gpu.programs.task:build"
        else:
            spec["command"] = ["python", program if isinstance(program, Path) else PROGRAMS / f"{program}.py"]
            skip_without_libraries(spec["command"][1])
        if program == "own_loop":
            spec["recovery"] = {"resumeLoops": True, **spec.get("recovery", {})}
        ranks = spec["workers"] * spec.get("processesPerWorker", 1)
        can_share = 1 in (spec["workers"], spec.get("processesPerWorker", 1))  # Other tests are about their layout.
        if devices is None and can_share and count_gpus() < ranks:
            spec |= {"workers": ranks, "processesPerWorker": 1}
            devices = count_gpus()
        gpus = build_gpu_environment(devices or ranks)
        return LocalRun(
            self.folder, env={**gpus, "TEST_CASES": cases, **(env or {})}, snapshot_steps=snapshot_steps, **spec
        )

    def run(self, program: str | Path, cases: str = "", *, timeout: float = WAIT_SECONDS, **options: Any) -> LocalRun:
        """Run a job as `start` does, and check that it succeeded on the GPU and that each fault happened."""
        with self.start(program, cases, **options) as run:
            status = run.wait(timeout)["status"]
        assert status["state"] == "Succeeded", status
        assert set(re.findall(r"START .* on (\w+)", run.log)) == {DEVICE_TYPE}
        assert set(re.findall(r"fault: (\S+)", run.log)) >= set(re.findall(r"planned fault (\S+)", run.log))
        return run

    def run_undisturbed(self, program: str | Path, cases: str = "", **options: Any) -> str:
        """Return the log of a job without faults, which runs only once in a test session. By default it has one pod."""
        options = {"snapshot_steps": 1, **(options or ONE_POD)}
        script = program if isinstance(program, Path) else PROGRAMS / f"{program}.py"
        inputs = [script.read_text(), (PROGRAMS / "common.py").read_text(), cases, options]
        key = hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:12]
        self.cache.mkdir(exist_ok=True)
        with (self.cache / key).open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            if not (log := file.read()):
                log = GpuJobs(self.folder / key, self.cache).run(program, cases, **options).log
                file.write(log)
        return log
