"""`task_recovery` and `task_throughput_03`: a `Task` in this checkout, relative to an older commit.

Both run the workload of README.md with `disttrain run --local`, take turns, and are observed through the step log.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.checkout import build_environment, check_out
from benchmarks.recovery.session import EVERY_STEPS, START_SECONDS, compute_step_seconds, inject_and_wait, wait_for_step
from benchmarks.recovery.step_log import StepLog
from benchmarks.recovery.systems.base import Run, System
from benchmarks.scripts.results import MEGABYTES, TargetResult, create_work_directory, publish
from benchmarks.scripts.systems import OURS, SHARED_ENV, LocalDisttrain
from benchmarks.scripts.throughput import WARM_UP_STEPS, estimate_ratio, time_steps
from benchmarks.startup.samples import Sample, build_report, list_seconds
from benchmarks.targets import is_met
from dev.access import REPOSITORY
from disttrain_contract.history import RecordKind, decode_records

BASELINE = "6f03d2dd"
RECOVERY_TRIALS = 7
RECOVERY_MEGABYTES = 400
THROUGHPUT_PAIRS = 6
TIMED_STEPS = 80


def publish_recovery(name: str, target: str, samples: Sequence[Sample], note: str) -> None:
    """Publish the ratio of the median times from a fault to the first new step."""
    ours, baseline = (list_seconds(samples, arm) for arm in (OURS, BASELINE))
    ratio = statistics.median(ours) / statistics.median(baseline)
    result = TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target),
        ours=f"{statistics.median(ours):.2f} s",
        baseline=f"{statistics.median(baseline):.2f} s ({BASELINE})",
        n=len(ours),
        note=note,
        command=f"make bench NAME={name.replace('_', '-')}",
    )
    report = replace(build_report(samples), label="seconds to the end of the first new step")
    publish(name, samples, report, result, is_full_run=len(ours) == RECOVERY_TRIALS)


def kill_ranks(system: System, run: Run, trials: Sequence[int]) -> Iterator[Sample]:
    """Run one job, and yield one sample per kill. The checkpoint interval between two kills lets a new spare start."""
    run.folder.mkdir(parents=True)
    step_log = StepLog(run.step_log)
    with system.train(run) as job:
        for interval, trial in enumerate(trials, 1):
            position = trial % RECOVERY_TRIALS
            wait_for_step(interval * run.every_steps + position + 1, START_SECONDS, job, run, step_log)
            step_seconds = compute_step_seconds(step_log)
            time.sleep(step_seconds * (position + 0.5) / RECOVERY_TRIALS)
            recovery = inject_and_wait(job, run, step_log, (trial + 1) % run.ranks)
            yield {"round": trial, "seconds": recovery.new_at, "lost": recovery.recomputed, "step": step_seconds}
    shutil.rmtree(run.folder)


def compare_recovery(systems: Mapping[str, System], directory: Path, count: int) -> None:
    """Measure and publish `task_recovery`."""
    trials = range(count)
    samples = []
    turns = [(OURS, trials[:4]), (BASELINE, trials[:4]), (BASELINE, trials[4:]), (OURS, trials[4:])]
    for turn, (arm, part) in enumerate(turns):
        run = Run(
            folder=directory / str(turn), megabytes=RECOVERY_MEGABYTES, every_steps=EVERY_STEPS[RECOVERY_MEGABYTES]
        )
        for sample in kill_ranks(systems[arm], run, part) if part else ():
            samples.append({"arm": arm, **sample})
            print(samples[-1], flush=True)
    lost = {arm: sum(sample["lost"] for sample in samples if sample["arm"] == arm) for arm in systems}
    step_seconds = statistics.median(sample["step"] for sample in samples)
    note = f"Steps lost: {lost[OURS]}, and {lost[BASELINE]} in the baseline. A step takes {step_seconds:.2f} s."
    publish_recovery("task_recovery", "<= 1.25", samples, note)


def check_cadence(run: Run, steps: int) -> None:
    """Exit unless the job has committed a checkpoint for each interval of the timed steps."""
    (history,) = run.folder.rglob("history.jsonl")
    records = decode_records(history.read_bytes())
    saved = {record.step // run.every_steps for record in records if record.kind == RecordKind.CHECKPOINT}
    if not saved >= set(range(1, (WARM_UP_STEPS + steps) // run.every_steps)):
        raise SystemExit(f"disttrain has skipped a checkpoint, so the disk is too busy; the logs are in {run.folder}")


def compare_throughput(systems: Mapping[str, System], directory: Path, pairs: int) -> None:
    """Measure and publish `task_throughput_03`, which is the median of the pairs' ratios."""
    samples = []
    for pair in range(pairs):
        for arm in (OURS, BASELINE) if pair % 2 == 0 else (BASELINE, OURS):
            run = Run(folder=directory / f"{arm}-{pair}", megabytes=MEGABYTES, every_steps=EVERY_STEPS[MEGABYTES])
            samples.append({"arm": arm, "round": pair, "seconds": time_steps(systems[arm], run, TIMED_STEPS)})
            check_cadence(run, TIMED_STEPS)
            print(samples[-1], flush=True)
    ours, baseline = ([TIMED_STEPS / seconds for seconds in list_seconds(samples, arm)] for arm in (OURS, BASELINE))
    ratio = statistics.median(a / b for a, b in zip(ours, baseline, strict=True))
    mean, low, high = estimate_ratio(ours, baseline)
    target = ">= 0.98"
    result = TargetResult(
        value=ratio,
        target=target,
        met=is_met(ratio, target),
        ours=f"{statistics.median(ours):.2f} steps/s",
        baseline=f"{statistics.median(baseline):.2f} steps/s ({BASELINE})",
        n=pairs,
        note=f"Geometric mean {mean:.3f}, 95 % interval {low:.3f} to {high:.3f}.",
        command="make bench NAME=task-throughput-03",
    )
    report = replace(build_report(samples), label=f"seconds for {TIMED_STEPS} steps")
    publish("task_throughput_03", samples, report, result, is_full_run=pairs == THROUGHPUT_PAIRS)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measure", choices=("recovery", "throughput"))
    recorded = f"only {RECOVERY_TRIALS} kills or {THROUGHPUT_PAIRS} pairs are recorded"
    parser.add_argument("--trials", type=int, help=f"samples per commit; {recorded}")
    options = parser.parse_args()
    with create_work_directory() as directory, check_out(BASELINE) as old:
        checkouts = {OURS: REPOSITORY, BASELINE: old}
        systems = {arm: LocalDisttrain(None, build_environment(path) | SHARED_ENV) for arm, path in checkouts.items()}
        if options.measure == "recovery":
            compare_recovery(systems, directory, options.trials or RECOVERY_TRIALS)
        else:
            compare_throughput(systems, directory, options.trials or THROUGHPUT_PAIRS)


if __name__ == "__main__":
    main()
