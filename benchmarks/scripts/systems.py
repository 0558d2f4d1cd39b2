"""Runs a program with `disttrain run --local` or with torchrun, behind the interface of `benchmarks.recovery`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import Run, System, run_python
from benchmarks.recovery.systems.torchrun import Torchrun
from disttrain.local.directory import JOB_FILE, STATE
from disttrain_contract import labels

OURS = "disttrain"
BASELINE = "torchrun"
SCRIPTS = {name: Path(__file__).with_name(f"{name}_script.py") for name in ("trainer", "lightning")}
SCRIPTS["fsdp"] = SCRIPTS["zero"] = SCRIPTS["trainer"]
FSDP_MEGABYTES = 400
FSDP_RANKS = 2
FSDP_EVERY_STEPS = 50
SHARED_ENV = {"CUDA_VISIBLE_DEVICES": "", "THP_MEM_ALLOC_ENABLE": "1"}
"""The agent turns on huge pages for its ranks, so torchrun gets them too."""


def build_systems(framework: str, variables: Mapping[str, str] | None = None) -> dict[str, System]:
    """Return both systems for a key of `SCRIPTS`, by name."""
    script = SCRIPTS[framework]
    environment = SHARED_ENV | dict(variables or {})
    if framework in ("fsdp", "zero"):
        environment |= {"BENCH_WRAPPER": framework, "BENCH_BATCH": "1"}
    return {OURS: LocalDisttrain(script, environment), BASELINE: Torchrun([str(script)], environment)}


def build_fsdp_run(folder: Path, megabytes: int) -> Run:
    """Return the run of `fsdp_recovery` and `fsdp_throughput`."""
    return Run(folder=folder, megabytes=megabytes, every_steps=FSDP_EVERY_STEPS, ranks=FSDP_RANKS)


def order_pair(index: int) -> tuple[str, str]:
    """Return the order of the systems in a pair. It alternates, so that a drift of the machine affects both alike."""
    return (OURS, BASELINE) if index % 2 == 0 else (BASELINE, OURS)


class LocalDisttrain:
    """disttrain with one rank per worker and its default settings, except for a failure budget that lasts."""

    name = OURS

    def __init__(self, script: Path, environment: Mapping[str, str], *, resume_loops: bool = False) -> None:
        self._script = script
        self._resume_loops = resume_loops
        self._environment = dict(environment)

    def find_missing_requirement(self) -> str | None:
        return None

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start the operator, the agents and the ranks on this machine."""
        recovery = {"budget": {"failures": 1000}, "resumeLoops": self._resume_loops}
        spec = {
            "image": "local", "workers": run.ranks, "processesPerWorker": 1,
            "checkpoint": {"volume": {"size": "10Gi"}}, "recovery": recovery, "command": ["python", str(self._script)],
        }  # fmt: skip
        job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "bench"}, "spec": spec}
        (file := run.folder / "job.json").write_text(json.dumps(job))
        argv = ["-m", "disttrain.cli.main", "run", "--local", "-f", str(file), "--output-dir", str(run.folder / "job")]
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = run.environment() | self._environment | {"PATH": path}
        with run_python(argv, environment, run.folder / "disttrain.log") as child:
            yield _RunningJob(child, run.folder / "job" / STATE / JOB_FILE)


class _RunningJob:
    def __init__(self, child: subprocess.Popen[bytes], job_file: Path) -> None:
        self._child = child
        self._job_file = job_file

    def last_recovery(self) -> Mapping[str, Any]:
        recovery = json.loads(self._job_file.read_text()).get("status", {}).get("recovery", {})
        names = ("detectSeconds", "recoverSeconds", "lostSteps", "source", "class", "method", "fallback")
        return {name: recovery.get("last", {}).get(name) for name in names} | {"snapshot": recovery.get("snapshot")}

    def delete_pod(self, rank: int, pid: int) -> None:
        raise NotImplementedError("these benchmarks kill only ranks")

    def is_alive(self) -> bool:
        return self._child.poll() is None
