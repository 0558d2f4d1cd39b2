"""Runs a program with `disttrain run --local`, behind the interface of `benchmarks.recovery`."""

from __future__ import annotations

import json
import math
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import LaunchedJob, Run, run_python
from disttrain.local.directory import JOB_FILE, STATE
from disttrain_contract import labels

OURS = "disttrain"
BASELINE = "torchrun"
SHARED_ENV = {"CUDA_VISIBLE_DEVICES": "", "THP_MEM_ALLOC_ENABLE": "1"}
"""The agent turns on huge pages for its ranks, so torchrun gets them too."""


def order_pair(index: int) -> tuple[str, str]:
    """Return the order of the systems in a pair. It alternates, so that a drift of the machine affects both alike."""
    return (OURS, BASELINE) if index % 2 == 0 else (BASELINE, OURS)


def estimate_ratio(ours: Sequence[float], baseline: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of the pairs' ratios and its 95 % interval (Student's t; NaN for one pair)."""
    from scipy import stats

    logs = [math.log(a / b) for a, b in zip(ours, baseline, strict=True)]
    mean = statistics.mean(logs)
    count = len(logs)
    margin = float(stats.t.ppf(0.975, count - 1)) * statistics.stdev(logs) / math.sqrt(count) if count > 1 else math.nan
    return math.exp(mean), math.exp(mean - margin), math.exp(mean + margin)


class LocalDisttrain:
    """disttrain with one rank per worker and its default settings, except for a failure budget that lasts.

    Args:
        program: The script and its arguments.
        environment: Further variables for all processes.
        recovery: Further fields of `spec.recovery`.
        spec: Further fields of the job's spec.
    """

    name = OURS

    def __init__(
        self,
        program: Sequence[str],
        environment: Mapping[str, str],
        recovery: Mapping[str, Any] | None = None,
        spec: Mapping[str, Any] | None = None,
    ) -> None:
        self._program = program
        self._environment = dict(environment)
        self._recovery = dict(recovery or {})
        self._spec = dict(spec or {})

    def find_missing_requirement(self) -> str | None:
        return None

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start the operator, the agents and the ranks on this machine."""
        spec = {
            "image": "local", "workers": run.ranks, "processesPerWorker": 1, "command": ["python", *self._program],
            "checkpoint": {"volume": {"size": "10Gi"}}, "recovery": {"budget": {"failures": 1000}, **self._recovery},
            **self._spec,
        }  # fmt: skip
        job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "bench"}, "spec": spec}
        (file := run.folder / "job.json").write_text(json.dumps(job))
        argv = ["-m", "disttrain.cli.main", "run", "--local", "-f", str(file), "--output-dir", str(run.folder / "job")]
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = run.environment() | self._environment | {"PATH": path}
        with run_python(argv, environment, run.folder / "disttrain.log") as child:
            yield _RunningJob(child, run.folder / "job" / STATE / JOB_FILE)


class _RunningJob(LaunchedJob):
    def __init__(self, child: subprocess.Popen[bytes], job_file: Path) -> None:
        super().__init__(child)
        self._job_file = job_file

    def last_recovery(self) -> Mapping[str, Any]:
        recovery = json.loads(self._job_file.read_text()).get("status", {}).get("recovery", {})
        names = ("detectSeconds", "recoverSeconds", "lostSteps", "source", "class", "method", "fallback")
        return {name: recovery.get("last", {}).get(name) for name in names} | {"snapshot": recovery.get("snapshot")}
