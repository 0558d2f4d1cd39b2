"""Measure goodput under Poisson-distributed faults, with the same trace for every system: `make bench NAME=trace`.

Goodput is the number of new steps in the window, divided by the number that the same job would finish at the fault-free
rate measured just before. A fault has no effect if its rank is still down from the previous one, which favors slow
systems. The results go to goodput.json, .md and .png.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import report
from benchmarks.recovery.__main__ import EVERY_STEPS, OUT, SYSTEM_NAMES, available_systems
from benchmarks.recovery.session import RECOVERY_SECONDS, START_SECONDS, wait_for_step, wait_until
from benchmarks.recovery.step_log import StepLog, complete_steps
from benchmarks.recovery.systems.base import RANKS, Run, System
from dev.cluster.progress import step

CALIBRATION_SECONDS = 20.0
"""Time over which the fault-free step rate is measured."""


@dataclass(frozen=True, slots=True)
class Kill:
    """A SIGKILL of `rank`, `after` seconds into the window."""

    after: float
    rank: int


def draw_trace(seed: int, mtbf: float, seconds: float) -> list[Kill]:
    """Draw a trace with a mean time between failures of `mtbf` seconds."""
    rng = random.Random(seed)
    at = 0.0
    results = []
    while (at := at + rng.expovariate(1 / mtbf)) < seconds:
        results.append(Kill(at, rng.randrange(RANKS)))
    return results


def run_trace(system: System, run: Run, trace: list[Kill], seconds: float) -> dict[str, Any]:
    """Run one system through a trace and return its goodput."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    hits = 0
    with system.train(run) as job:
        wait_for_step(run.every_steps + 1, START_SECONDS, job, run, step_log)
        calibration_start = time.monotonic_ns()
        time.sleep(CALIBRATION_SECONDS)
        began = time.monotonic_ns()
        for kill in trace:
            time.sleep(max(0.0, kill.after - (time.monotonic_ns() - began) / 1e9))
            with suppress(ProcessLookupError):
                os.kill(step_log.refresh().pid(kill.rank), signal.SIGKILL)
                hits += 1
        time.sleep(max(0.0, seconds - (time.monotonic_ns() - began) / 1e9))
        ended = time.monotonic_ns()
        # Check that the job is still training.
        wait_until(lambda: step_log.refresh().records[-1].at > ended, RECOVERY_SECONDS, job, run)
    step_rate = new_steps(step_log, calibration_start, began) / ((began - calibration_start) / 1e9)
    new = new_steps(step_log, began, ended)
    return {
        "arm": system.name, "hits": hits, "strikes": len(trace), "new_steps": new, "steps_per_second_quiet": step_rate,
        "goodput": new / (step_rate * (ended - began) / 1e9),
    }  # fmt: skip


def new_steps(step_log: StepLog, begin: int, end: int) -> int:
    """Count the steps that first completed between two times, given in nanoseconds."""
    first: dict[int, int] = {}
    for at, number, _ in complete_steps(step_log.records):
        first.setdefault(number, at)
    return sum(begin < at <= end for at in first.values())


def build_report(results: list[dict[str, Any]]) -> report.Report:
    """Tabulate the goodput by MTBF and system."""
    ordered = sorted(results, key=lambda f: (-f["mtbf"], f["arm"]))
    groups: dict[str, list[float]] = {}
    for f in ordered:
        groups.setdefault(f"{f['arm']}\nMTBF {f['mtbf']:.0f} s", []).append(f["goodput"])
    return report.Report(
        columns=("MTBF", "system", "faults that hit", "new steps", "goodput"),
        rows=[
            (f"{f['mtbf']:.0f} s", f["arm"], f"{f['hits']} of {f['strikes']}", f["new_steps"], f"{f['goodput']:.1%}")
            for f in ordered
        ],
        groups=groups,
        label="new steps, as a share of those without faults",
    )


def main() -> None:
    """Run every system through the same traces and write the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.trace", description=__doc__)
    parser.add_argument("--mtbf", type=float, nargs="+", default=[60.0, 15.0])
    parser.add_argument("--seconds", type=float, default=300.0)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--megabytes", type=int, default=4, choices=sorted(EVERY_STEPS))
    parser.add_argument("--systems", "--arms", nargs="+", default=list(SYSTEM_NAMES), choices=SYSTEM_NAMES)
    parser.add_argument("--out", type=Path, default=OUT)
    args = parser.parse_args()
    results: list[dict[str, Any]] = []
    scratch = Path(tempfile.mkdtemp(prefix="goodput-"))
    for seed in args.seeds:
        for mtbf in args.mtbf:
            trace = draw_trace(seed, mtbf, args.seconds)
            for system in available_systems(args.systems):
                folder = scratch / f"{seed}-{mtbf}-{system.name}"
                run = Run(folder=folder, megabytes=args.megabytes, every_steps=EVERY_STEPS[args.megabytes])
                with step(f"MTBF {mtbf:.0f} s, seed {seed}, {system.name}: {len(trace)} faults") as current:
                    result = run_trace(system, run, trace, args.seconds)
                    current.note = f"goodput {result['goodput']:.1%}"
                results.append(
                    {"mtbf": mtbf, "seed": seed, "megabytes": args.megabytes, "seconds": args.seconds, **result}
                )
                shutil.rmtree(folder, ignore_errors=True)
                report.write("goodput", results, build_report(results), args.out)
    scratch.rmdir()
    print(report.table(build_report(results)))


if __name__ == "__main__":
    main()
