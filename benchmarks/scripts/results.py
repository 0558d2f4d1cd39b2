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
    target: str
    met: bool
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
    print(f"{name}: {result.value:.3f} (target {result.target}, {'met' if result.met else 'not met'}). {result.note}")
    if not is_full_run:
        print("This was not a full run, so nothing was recorded.")
        return
    report.write(name, samples, table)
    record_result(name, result)


def record_result(name: str, result: TargetResult, commit: str | None = None) -> None:
    """Write one row of the table of targets. By default, it describes the commit that is checked out."""
    details = {field: getattr(result, field) for field in ("met", "ours", "baseline", "note", "n", "command")}
    record_target(name, result.value, result.target, commit=commit or read_commit(), **details)


def read_commit() -> str:
    """Return the short ID of the commit that is checked out."""
    command = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False).stdout.strip()
