"""Counts the seeded schedules of passing errors in a bucket and its token service that cost a job or a checkpoint."""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import tempfile
from pathlib import Path

from benchmarks.scripts.results import TargetResult, record_result

SCHEDULES = 100


def run_seed(seed: int) -> tuple[str, int]:
    """Return what the schedule has cost, if anything, and the number of requests that it has made fail."""
    from support.scenarios.service_faults import draw_schedule, run_schedule

    logging.disable(logging.WARNING)
    schedule, problem = draw_schedule(seed), ""
    with tempfile.TemporaryDirectory(prefix="disttrain-bench-", ignore_cleanup_errors=True) as folder:
        try:
            run_schedule(schedule, Path(folder))
        except Exception as error:
            problem = f"seed {seed}: {error!r} with {schedule}"
    return problem, sum(fault.hits for faults in schedule.values() for fault in faults)


def main() -> None:
    """Run the schedules, and record the result of a full run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=SCHEDULES)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--processes", type=int, default=10, help="They spend most of their time waiting.")
    options = parser.parse_args()
    seeds = range(options.first_seed, options.first_seed + options.schedules)
    lost = errors = 0
    with multiprocessing.get_context("spawn").Pool(options.processes) as pool:
        for problem, hits in pool.imap_unordered(run_seed, seeds):
            lost, errors = lost + bool(problem), errors + hits
            if problem:
                print(problem, flush=True)
    print(f"{lost} of {len(seeds)} schedules lost a job or a checkpoint. {errors} requests failed.")
    if len(seeds) == SCHEDULES:
        result = TargetResult(
            value=lost,
            target="<= 0",
            met=not lost,
            ours=f"{lost} schedules",
            baseline="none",
            n=len(seeds),
            command="make bench NAME=services",
            note=f"An imitation of S3 and STS made {errors} requests fail, for up to 5 s at a time. The storage code "
            "of the agent and of a rank ran without training or an operator, so any error counted as a lost job.",
        )
        record_result("jobs_lost_to_services", result)


if __name__ == "__main__":
    main()
