"""`silent_recoveries`, `noisy_detection` and `false_alarms`: what `RecoveryExact` says after real faults."""

from __future__ import annotations

import argparse
import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict
from pathlib import Path

from benchmarks.detection.jobs import measure_model, measure_program
from benchmarks.detection.models import MODELS
from benchmarks.detection.programs import TRIALS
from benchmarks.detection.results import compute_targets, format_tables
from benchmarks.detection.trial import PRECISIONS
from benchmarks.report import RESULTS
from benchmarks.scripts.results import create_work_directory, record_result

FAULTS = 10


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="An option without values skips that part.")
    parser.add_argument("--programs", nargs="*", choices=TRIALS, default=TRIALS, help="for wrong recoveries")
    parser.add_argument("--models", nargs="*", choices=MODELS, default=MODELS, help="for right recoveries")
    parser.add_argument("--precisions", nargs="*", choices=PRECISIONS, default=PRECISIONS, help="of random sums")
    parser.add_argument("--faults", type=int, default=FAULTS, help="right recoveries for each model and precision")
    parser.add_argument("--jobs", type=int, default=2, help="how many jobs run at the same time")
    parser.add_argument("--output", type=Path, help="a file for the results as JSON, also of a partial run")
    return parser.parse_args()


def main() -> None:
    """Run the jobs, print the tables, and record the targets after a full run."""
    options = parse_options()
    precisions = options.precisions
    context = multiprocessing.get_context("fork")  # Or each worker would import torch again.
    with create_work_directory() as folder, ProcessPoolExecutor(options.jobs, context) as pool:
        futures = {n: pool.submit(measure_model, folder / n, n, precisions, options.faults) for n in options.models}
        futures |= {n: pool.submit(measure_program, folder / n, n, precisions) for n in options.programs}
        for name, future in futures.items():
            print(f"{name}: {future.exception() or 'done'}", flush=True)
        results = {name: future.result() for name, future in futures.items() if not future.exception()}
        programs, models = ({n: results[n] for n in names if n in results} for names in (TRIALS, MODELS))
        samples = json.dumps({"programs": programs, "models": models}, default=asdict) + "\n"
        if options.output:
            options.output.write_text(samples)
        print(page := format_tables(programs, models))
        targets = compute_targets(programs, models)
        for name, result in targets.items():
            print(f"{name}: {result.value:.3g} (target {result.target}), {result.ours}. {result.note}")
        if failed := futures.keys() - results.keys():
            raise SystemExit(f"There is no result for {', '.join(sorted(failed))}. The logs are in {folder}.")
    if {*results, *precisions} != {*TRIALS, *MODELS, *PRECISIONS} or options.faults != FAULTS:
        print("This was not a full run, so nothing was recorded.")
        return
    (RESULTS / "detection.json").write_text(samples)
    (RESULTS / "detection.md").write_text(page)
    for name, result in targets.items():
        record_result(name, result)


if __name__ == "__main__":
    main()
