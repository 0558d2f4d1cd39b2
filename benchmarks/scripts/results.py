"""Where the benchmarks of this package work, and how they record their results."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import report
from benchmarks.targets import record_target
from dev.access import REPOSITORY


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetResult:
    """One row of the table of targets. `ours` and `baseline` are the absolute figures behind the ratio `value`."""

    value: float
    target: str | None = None
    """None for a figure that is published without a target."""
    met: bool = False
    ours: str
    baseline: str
    n: int
    note: str
    command: str


@contextmanager
def create_work_directory() -> Iterator[Path]:
    """Create a directory for the jobs. It is kept after an error, because it contains their logs."""
    directory = Path(tempfile.mkdtemp(prefix="disttrain-bench-"))
    yield directory
    shutil.rmtree(directory)


def publish(name: str, samples: Any, table: report.Report, result: TargetResult, *, is_full_run: bool) -> None:
    """Print a result. Only a run of the size that was fixed beforehand is recorded in the repository."""
    print(report.table(table))
    if is_full_run:
        report.write(name, samples, table)
    announce_result(name, result, is_full_run=is_full_run)


def announce_result(name: str, result: TargetResult, *, is_full_run: bool, commit: str | None = None) -> None:
    """Print one row of the table of targets, and record it if the run had the full size."""
    verdict = ""
    if result.target is not None:
        verdict = f" (target {result.target}, {'met' if result.met else 'not met'})"
    print(f"{name}: {result.value:.3f}{verdict}. {result.note}", flush=True)
    if is_full_run:
        record_result(name, result, commit)
    else:
        print("This was not a full run, so nothing was recorded.")


def record_result(name: str, result: TargetResult, commit: str | None = None) -> None:
    """Write one row of the table of targets. By default, it describes the commit that is checked out."""
    details = {field: getattr(result, field) for field in ("ours", "baseline", "note", "n", "command")}
    if result.target is not None:
        details["met"] = result.met
    record_target(name, result.value, result.target, commit=commit or read_commit(), **details)


def read_commit() -> str:
    """Return the short ID of the commit that is checked out."""
    command = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False).stdout.strip()
