"""Measures how many batches a recovery late in an epoch loads only to reach its position."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

from benchmarks.scripts.results import TargetResult, create_work_directory, record_result
from benchmarks.targets import is_met
from support.harness.local_run import LocalRun, build_environment

BATCH = 5000
_LATER_STEPS = 10
_TIMEOUT_SECONDS = 900


def prepare_script(folder: Path, name: str, *arguments: object) -> list[str]:
    """Copy a script into a new folder, and return its command line."""
    folder.mkdir()
    return [str(part) for part in (shutil.copy(Path(__file__).with_name(name), folder), folder / "log.txt", *arguments)]


def read_log(folder: Path) -> dict[str, list[str]]:
    """Return the values that a script has logged under each name."""
    values: dict[str, list[str]] = {}
    for name, value in map(str.split, (folder / "log.txt").read_text().splitlines()):
        values.setdefault(name, []).append(value)
    return values


def run_job(folder: Path, program: list[str], **options: Any) -> int:
    """Run a job that must recover once from memory, and return the restored step."""
    with redirect_stdout(None), LocalRun(folder, ["python", *program], **options) as run:
        run.process.wait(_TIMEOUT_SECONDS)
        status = run.wait()["status"]
    last = status.get("recovery", {}).get("last", {})
    if (status["state"], status["incarnation"], last.get("method")) != ("Succeeded", 2, "Memory"):
        raise SystemExit(f"The job in {folder} has not recovered from memory in one attempt: {last}")
    return int(last["restoredStep"])


def count_batches(directory: Path, kind: str, batch: int) -> int:
    """Return how many batches a restarted rank loads without training on them."""
    ours, reference = directory / kind, directory / f"{kind}-torchrun"
    program = prepare_script(ours, "counted_script.py", batch + _LATER_STEPS, batch + _LATER_STEPS - 2, kind)
    recovery = {"resumeLoops": kind == "loop"}
    restored = run_job(ours, program, workers=1, recovery=recovery, snapshot_steps=batch)
    program = prepare_script(reference, "counted_script.py", batch + _LATER_STEPS, 0, kind)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", *program]
    subprocess.run(command, cwd=reference, env=build_environment(), timeout=_TIMEOUT_SECONDS, check=False)
    log = read_log(ours)
    if restored != batch or log["digest"] != read_log(reference)["digest"]:
        raise SystemExit(f"The job in {ours} has resumed at step {restored} of {batch}, or differs from torchrun.")
    return len(log["load"]) - sum(int(step) >= batch for step in log["step"])


def compare_counts(batch: int) -> None:
    """Measure and record `reloaded_batches`."""
    with create_work_directory() as directory:
        counts = {kind: count_batches(directory, kind.lower(), batch) for kind in ("loop", "Trainer", "Lightning")}
    worst, target = max(counts.values()), "<= 10"
    result = TargetResult(
        value=worst,
        target=target,
        met=is_met(worst, target),
        ours=", ".join(f"{kind} {count}" for kind, count in counts.items()),
        baseline="none",
        n=1,
        note="One rank with two workers. Each job ended with torchrun's weights.",
        command="make bench NAME=data-position",
    )
    print(f"reloaded_batches: {result.ours} (target {target})")
    if batch == BATCH:
        record_result("reloaded_batches", result)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    parser.add_argument("--step", type=int, default=BATCH, help=f"the position; by default, {BATCH}")
    compare_counts(parser.parse_args().step)


if __name__ == "__main__":
    main()
