"""Runs torchrun's script with `disttrain run --local --resume-loops`: the real planner and real agents."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import RANKS, Run, run_python
from disttrain.local.directory import JOB_FILE, STATE


class OwnLoop:
    """disttrain with a user's own loop."""

    name = "disttrain"

    def find_missing_requirement(self) -> str | None:
        return None

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start a local job with one rank per worker."""
        spec = {
            "image": "none", "workers": RANKS, "processesPerWorker": 1,
            "command": [sys.executable, "-m", "benchmarks.recovery.systems.torchrun_script"],
            "checkpoint": {"volume": {"size": "10Gi"}, "everySteps": run.every_steps, "keep": 2},
            "recovery": {"budget": {"failures": 1000}, "resumeLoops": True},
        }  # fmt: skip
        job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "bench"}}
        file = run.folder / "job.json"
        output = run.folder / "job"
        file.write_text(json.dumps(job | {"spec": spec}))
        argv = ["-m", "disttrain.cli.main", "run", "--local", "--output-dir", str(output), "-f", str(file)]
        with run_python(argv, run.environment(), run.folder / "disttrain.log") as child:
            yield _RunningJob(child, output / STATE / JOB_FILE)


class _RunningJob:
    def __init__(self, child: subprocess.Popen[bytes], job_file: Path) -> None:
        self._child = child
        self._job_file = job_file

    def last_recovery(self) -> Mapping[str, Any]:
        last = json.loads(self._job_file.read_text()).get("status", {}).get("recovery", {}).get("last", {})
        return {k: last.get(k) for k in ("detectSeconds", "recoverSeconds", "lostSteps", "source", "class")}

    def delete_pod(self, rank: int, pid: int) -> None:
        raise NotImplementedError("a local job runs without pods")

    def is_alive(self) -> bool:
        return self._child.poll() is None
