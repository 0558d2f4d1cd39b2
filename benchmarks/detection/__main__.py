"""`silent_recoveries`, `wrong_called_exact`, `right_called_exact` and `false_alarms`: verdicts after real faults."""

from __future__ import annotations

import argparse
import json
import multiprocessing
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import asdict, replace
from pathlib import Path

from benchmarks.detection.jobs import MEGATRON, JobResult, run_trial
from benchmarks.detection.models import MODELS
from benchmarks.detection.programs import TRIALS
from benchmarks.detection.results import Results, compute_targets, format_tables
from benchmarks.detection.trial import BACKWARD, BOTH, PRECISIONS, Trial
from benchmarks.report import RESULTS
from benchmarks.scripts.results import create_work_directory, record_result

FAULTS = 10
PROGRAMS = TRIALS | {name: Trial(program=name, ranks=2, precision="bfloat16") for name in MEGATRON}
NOISES = (BACKWARD, BOTH)


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="An option without values skips that part.")
    parser.add_argument("--programs", nargs="*", choices=PROGRAMS, default=PROGRAMS, help="for wrong recoveries")
    parser.add_argument("--models", nargs="*", choices=MODELS, default=MODELS, help="for right recoveries")
    parser.add_argument("--noises", nargs="*", choices=NOISES, default=NOISES, help="the passes with random sums")
    parser.add_argument("--jobs", type=int, default=2, help="how many jobs run at the same time")
    parser.add_argument("--keep", type=Path, help="keeps the jobs' folders, and continues an interrupted run")
    return parser.parse_args()


def measure(folder: Path, pool: Executor, options: argparse.Namespace) -> Results:
    """Run each program and model without noise, and then the models and the wrong programs with noise."""
    trials = {name: Trial(model=name) for name in options.models} | {name: PROGRAMS[name] for name in options.programs}
    results: dict[str, list[JobResult]] = {name: [] for name in trials}

    def run_all(named: list[tuple[str, Trial]]) -> None:
        futures = [pool.submit(run_trial, folder / f"{name}-{t.noise}-{t.precision}", t) for name, t in named]
        for (name, trial), future in zip(named, futures, strict=True):
            results[name].append(job := future.result())
            print(name, trial.noise, trial.precision, *job.verdicts, flush=True)

    run_all(list(trials.items()))
    noisy = {}
    for name, (job,) in results.items():
        if name not in TRIALS and job.has_changed != (name in MEGATRON):
            raise SystemExit(f"The recovery of {name} should not be {'wrong' if job.has_changed else 'right'}.")
        if name in MODELS or (name in TRIALS and job.has_changed):
            noisy[name] = replace(job.trial, faults=FAULTS if name in MODELS else 1)
    for noise in options.noises:
        run_all([(name, replace(t, noise=noise, precision=each)) for name, t in noisy.items() for each in PRECISIONS])
    return results


def main() -> None:
    """Run the jobs, print the tables, and record the targets after a full run."""
    options = parse_options()
    context = multiprocessing.get_context("fork")  # Or each worker would import torch again.
    directory = nullcontext(options.keep.resolve()) if options.keep else create_work_directory()
    with directory as folder, ProcessPoolExecutor(options.jobs, context) as pool:
        results = measure(folder, pool, options)
    print(page := format_tables(results))
    targets = compute_targets(results)
    for name, result in targets.items():
        print(f"{name}: {result.value:.3g} (target {result.target}), {result.ours}.")
    if {*results, *options.noises} != {*PROGRAMS, *MODELS, *NOISES}:
        print("This was not a full run, so nothing was recorded.")
        return
    (RESULTS / "detection.json").write_text(json.dumps(results, default=asdict) + "\n")
    (RESULTS / "detection.md").write_text(page)
    for name, result in targets.items():
        record_result(name, result)


if __name__ == "__main__":
    main()
