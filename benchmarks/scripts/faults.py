"""`steps_under_faults`: the steps that an unchanged Trainer script completes in ten minutes with a kill every 30 s.

Trainer counts its checkpoint interval in steps, so a short run under torchrun first finds the number of steps in 10 s,
which both systems then use. The systems take turns, and the clock of each turn starts at its first step.
"""

from __future__ import annotations

import argparse
import os
import signal
import time
from collections.abc import Sequence
from typing import Any

from benchmarks.recovery.session import START_SECONDS, wait_for_step
from benchmarks.recovery.step_log import StepLog, StepRecord, complete_steps
from benchmarks.recovery.systems.base import RANKS, Run, System
from benchmarks.report import Report
from benchmarks.scripts.results import MEGABYTES, TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import BASELINE, OURS, build_systems, order_pair
from benchmarks.scripts.throughput import time_steps
from benchmarks.targets import is_met

Sample = dict[str, Any]
SECONDS = 600
TURNS = 2
FAULT_SECONDS = 30
SAVE_SECONDS = 10
CALIBRATION_STEPS = 25
TARGET = ">= 1.2"


def count_steps(records: Sequence[StepRecord], start: int, end: int) -> tuple[int, int]:
    """Return the new steps and the repeated steps that were completed between two times, in nanoseconds."""
    completed = complete_steps(records)
    highest = max((step for at, step, _ in completed if at <= start), default=0)
    first = highest
    repeated = 0
    for step in (step for at, step, _ in completed if start < at <= end):
        repeated += step <= highest
        highest = max(highest, step)
    return highest - first, repeated


def run_turn(system: System, run: Run, seconds: int) -> Sample:
    """Train for `seconds` and kill ranks 1, 2 and 0 in rotation, each in the middle of its period."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    kills = 0
    with system.train(run) as job:
        wait_for_step(2, START_SECONDS, job, run, step_log)
        start = time.monotonic_ns()
        for number in range(seconds // FAULT_SECONDS):
            _sleep_until(start, (number + 0.5) * FAULT_SECONDS)
            try:
                os.kill(step_log.refresh().pid((number + 1) % RANKS), signal.SIGKILL)
                kills += 1
            except ProcessLookupError:  # The system is still recovering, so it is spared this fault.
                pass
        _sleep_until(start, seconds)
        if not job.is_alive():
            raise SystemExit(f"the job stopped training; its logs are in {run.folder}")
    steps, repeated = count_steps(step_log.refresh().records, start, start + seconds * 10**9)
    counts = {"steps": steps, "repeated": repeated, "faults": kills}
    return {"arm": system.name, "seconds": seconds, "every_steps": run.every_steps, **counts}


def _sleep_until(start: int, seconds: float) -> None:
    time.sleep(max(0.0, seconds - (time.monotonic_ns() - start) / 1e9))


def measure(seconds: int) -> list[Sample]:
    """Give each system `seconds` in total, and return one sample per turn."""
    systems = build_systems("trainer")
    samples = []
    turns = TURNS if seconds >= 2 * TURNS * FAULT_SECONDS else 1
    with create_work_directory() as directory:
        calibration = Run(folder=directory / "calibration", megabytes=MEGABYTES, every_steps=10**6)
        step_seconds = time_steps(systems[BASELINE], calibration, CALIBRATION_STEPS) / CALIBRATION_STEPS
        every_steps = max(1, round(SAVE_SECONDS / step_seconds))
        for turn in range(turns):
            for name in order_pair(turn):
                run = Run(folder=directory / f"{name}-{turn}", megabytes=MEGABYTES, every_steps=every_steps)
                samples.append(run_turn(systems[name], run, seconds // turns))
                print(samples[-1], flush=True)
    return samples


def _add_up(samples: Sequence[Sample], name: str, key: str) -> int:
    return sum(sample[key] for sample in samples if sample["arm"] == name)


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Compare the steps of all turns."""
    ours, baseline = (_add_up(samples, name, "steps") for name in (OURS, BASELINE))
    ratio = ours / max(1, baseline)
    faults, repeated = ([_add_up(samples, name, key) for name in (OURS, BASELINE)] for key in ("faults", "repeated"))
    return TargetResult(
        value=ratio,
        target=TARGET,
        met=is_met(ratio, TARGET),
        ours=f"{ours} steps",
        baseline=f"{baseline} steps (torchrun)",
        n=1,
        note=f"{faults[0]} faults and {repeated[0]} lost steps; torchrun had {faults[1]} and lost {repeated[1]}. Both "
        f"save every {samples[0]['every_steps']} steps, which is {SAVE_SECONDS} s.",
        command="make bench NAME=steps-under-faults",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the totals of each system, and plot the steps of each turn."""
    keys = ("seconds", "faults", "steps", "repeated")
    names = (OURS, BASELINE)
    return Report(
        columns=("system", "seconds", "faults", "steps completed", "steps lost"),
        rows=[[name, *(_add_up(samples, name, key) for key in keys)] for name in names],
        groups={name: [sample["steps"] for sample in samples if sample["arm"] == name] for name in names},
        label="steps completed in one turn",
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=SECONDS, help=f"per system; only {SECONDS} is recorded")
    seconds = parser.parse_args().seconds
    samples = measure(seconds)
    publish("steps_under_faults", samples, build_report(samples), summarize(samples), is_full_run=seconds == SECONDS)


if __name__ == "__main__":
    main()
