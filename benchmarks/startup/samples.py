"""Runs timed commands, and presents their samples."""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import source_path
from benchmarks.report import Report

Sample = dict[str, Any]
OURS = "disttrain run"
DISTTRAIN = (sys.executable, "-m", "disttrain.cli.main")
TIMEOUT_SECONDS = 600
SCRIPT = Path(__file__).with_name("train.py")


def run_command(command: Sequence[str], directory: Path, environment: Mapping[str, str]) -> str:
    """Run a command with our code, and return its output. Raises SystemExit if it fails."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
    process = subprocess.run(
        command, cwd=directory, env={**environment, "PATH": path, "PYTHONPATH": source_path()}, text=True,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_SECONDS,
    )  # fmt: skip
    if process.returncode != 0:
        raise SystemExit(f"`{' '.join(command)}` failed:\n{process.stdout}")
    return process.stdout


def read_first_step(output: str, ranks: int) -> float:
    """Return the time at which the last rank completed its first step, in seconds since the epoch."""
    times = re.findall(r"first step: rank=\d+ time=([\d.]+)", output)
    if len(times) != ranks:
        raise SystemExit(f"expected one first step from each of {ranks} ranks, but got:\n{output}")
    return max(map(float, times))


def list_seconds(samples: Sequence[Sample], arm: str) -> list[float]:
    """Return the times of one system, in the order of the rounds."""
    return [sample["seconds"] for sample in sorted(samples, key=lambda s: s["round"]) if sample["arm"] == arm]


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the seconds to the first step."""
    groups = {arm: list_seconds(samples, arm) for arm in dict.fromkeys(sample["arm"] for sample in samples)}
    rows = [
        [arm, len(seconds), *(f"{f(seconds):.2f}" for f in (statistics.median, min, max))]
        for arm, seconds in groups.items()
    ]
    columns = ("system", "n", "seconds p50", "fastest", "slowest")
    return Report(columns=columns, rows=rows, groups=groups, label="seconds to the first step")
