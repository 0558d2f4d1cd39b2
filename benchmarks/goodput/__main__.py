"""Measures the useful steps of a paced loop with and without killed ranks, against torchrun and torchft.

The recorded figure is `lost_time_vs_torchrun`.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from dataclasses import replace

from benchmarks.goodput import report
from benchmarks.goodput.analysis import draw_kills
from benchmarks.goodput.jobs import OURS, PASS_SECONDS, REFERENCE, TORCHFT, TUNED, Job, build_system, measure
from benchmarks.goodput.report import REFERENCES
from benchmarks.scripts.parts import BUILD, Results, StoredParts, add_part_options
from benchmarks.scripts.results import announce_result

FULL_RUN = {"seconds": 360, "kills": 3, "quiet_seconds": 45, "megabytes": 1000, "seed": 0}
LOGS = BUILD / "goodput"


def plan_jobs(settings: Mapping[str, int]) -> dict[str, Job]:
    """Return all jobs by name, in the order in which they run. Those that the recorded figure needs come first."""
    seed, seconds, count = settings["seed"], settings["seconds"], settings["kills"]
    quiet = Job(
        system=REFERENCE, megabytes=settings["megabytes"], pass_seconds=PASS_SECONDS, seconds=settings["quiet_seconds"]
    )
    systems = (OURS, TUNED, TORCHFT)
    jobs = {}
    for reference, system in zip(REFERENCES, systems, strict=True):
        jobs[reference] = quiet
        jobs[system] = replace(quiet, system=system, seconds=seconds, kills=draw_kills(seed, seconds, count))
    return jobs


def publish(results: Results, *, is_full_run: bool) -> None:
    """Print the figure if its jobs have run. A full run also records it, and updates the pages."""
    if result := report.summarize(results):
        announce_result("lost_time_vs_torchrun", result, is_full_run=is_full_run, commit=results[OURS]["commit"])
    if is_full_run:
        report.write_pages(results)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, epilog="Only a run with the default sizes is recorded.")
    for name, default in FULL_RUN.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=default, help=f"by default, {default}")
    add_part_options(parser, plan_jobs(FULL_RUN))
    options = parser.parse_args()
    settings = {name: getattr(options, name) for name in FULL_RUN}
    is_full_run = settings == FULL_RUN
    parts = StoredParts("goodput", settings, options, is_full_run=is_full_run)
    results = parts.results
    jobs = plan_jobs(settings)
    for name in parts.select(jobs):
        if reason := build_system(jobs[name]).find_missing_requirement():
            print(f"Skipping {name}: {reason}", flush=True)
            continue
        parts.store(name, measure(jobs[name], LOGS / name))
        print(report.format_breakdown(results, name), flush=True)
        publish(results, is_full_run=is_full_run)
    print(report.format_losses(results) + f"The results are in {parts.file}.")
    if wrong := [name for name, job in results.items() if job.get("has_undisturbed_weights") is False]:
        raise SystemExit(f"The weights of {', '.join(wrong)} differ from those of an undisturbed run. See {LOGS}.")


if __name__ == "__main__":
    main()
