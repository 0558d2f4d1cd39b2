"""Measures how long a recovery late in an epoch takes, and how many batches it loads only to reach its position."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import checkout
from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish, record_result
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from tests.support.harness.local_run import LocalRun, build_environment

OURS = "disttrain"
BASELINE = "123cfcef"
"""Version 0.3.0."""
TRIALS = 5
KILL_STEP = 900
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


def time_recovery(folder: Path, source: Path, step: int) -> dict[str, Any]:
    """Measure the time from the kill to the end of the first new step."""
    program = prepare_script(folder, "slow_script.py", step + _LATER_STEPS, step)
    env = {"PYTHONPATH": checkout.build_environment(source)["PYTHONPATH"]}
    restored = run_job(folder, program, env=env, cli=["--workers=2", "--resume-loops", "--", "python", *program])
    log = read_log(folder)
    seconds = float(log[str(step)][0]) - float(log["kill"][0])
    return {"seconds": seconds, "repeated": step - 1 - restored, "digest": log["digest"][0]}


def compare_recoveries(trials: int, step: int) -> None:
    """Measure and publish `late_recovery`."""
    samples = []
    with create_work_directory() as directory, checkout.check_out(BASELINE) as old:
        for trial in range(trials):
            for arm, source in [(OURS, REPOSITORY), (BASELINE, old)][:: -1 if trial % 2 else 1]:
                samples.append({"arm": arm, **time_recovery(directory / f"{arm}-{trial}", source, step)})
                print(f"trial {trial}: {samples[-1]}", flush=True)
                if samples[-1]["digest"] != samples[0]["digest"]:
                    raise SystemExit(f"The runs in {directory} have ended with different weights or losses.")
    groups = {arm: [sample["seconds"] for sample in samples if sample["arm"] == arm] for arm in (OURS, BASELINE)}
    ratio, target = median(groups[OURS]) / median(groups[BASELINE]), "<= 0.15"
    repeated = [sample["repeated"] for sample in samples if sample["arm"] == OURS]
    result = TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target),
        ours=f"{median(groups[OURS]):.1f} s",
        baseline=f"{median(groups[BASELINE]):.1f} s ({BASELINE})",
        n=trials,
        note=f"Includes {min(repeated)} to {max(repeated)} repeated steps.",
        command="make bench NAME=data-position OPTIONS=time",
    )
    rows = [[arm, *(f"{f(times):.1f}" for f in (median, min, max))] for arm, times in groups.items()]
    columns = ("system", "p50 (s)", "fastest", "slowest")
    report = Report(columns=columns, rows=rows, groups=groups, label="seconds to the first new step")
    publish("late_recovery", samples, report, result, is_full_run=(trials, step) == (TRIALS, KILL_STEP))


def count_batches(directory: Path, kind: str, batch: int) -> int:
    """Return how many batches a restarted rank loads without training on them."""
    ours, reference = directory / kind, directory / f"{kind}-torchrun"
    program = prepare_script(ours, "counted_script.py", batch + _LATER_STEPS, batch + _LATER_STEPS - 2, kind)
    recovery = {"resumeLoops": kind == "loop", "snapshotEverySteps": batch, "spares": False}
    restored = run_job(ours, program, workers=1, recovery=recovery)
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
        command="make bench NAME=data-position OPTIONS=count",
    )
    print(f"reloaded_batches: {result.ours} (target {target})")
    if batch == BATCH:
        record_result("reloaded_batches", result)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    parser.add_argument("part", nargs="?", choices=("time", "count"), help="by default, both")
    parser.add_argument("--trials", type=int, default=TRIALS, help="timed jobs per commit")
    parser.add_argument("--step", type=int, help=f"the position; by default, {KILL_STEP} and {BATCH}")
    options = parser.parse_args()
    if options.part in (None, "count"):
        compare_counts(options.step or BATCH)
    if options.part in (None, "time"):
        compare_recoveries(options.trials, options.step or KILL_STEP)


if __name__ == "__main__":
    main()
