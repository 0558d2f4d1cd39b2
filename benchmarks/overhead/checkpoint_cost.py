"""`checkpoint_cost`: the time that one periodic checkpoint adds to each client's training, against `async_save`."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from statistics import median
from typing import Any

from benchmarks.goodput.jobs import PASS_SECONDS
from benchmarks.overhead.jobs import CLIENTS, LOOP, Job, time_checkpoints
from benchmarks.scripts.parts import Results, StoredParts, add_part_options
from benchmarks.scripts.results import TargetResult, announce_result
from benchmarks.scripts.systems import BASELINE, OURS
from benchmarks.targets import is_met

NAME, TARGET = "checkpoint_cost", "<= 1"
ASYNC_SAVE = "async-save"
FULL_RUN = {"megabytes": 1000, "pass_seconds": PASS_SECONDS, "window": 14, "save_seconds": 18, "checkpoints": 5}
SMOKE_TEST = {"megabytes": 8, "pass_seconds": 0.04, "window": 8, "save_seconds": 2, "checkpoints": 2}


def plan_jobs(settings: Mapping[str, Any]) -> dict[str, Job]:
    """Return all jobs by name, in the order in which they run."""
    every = 2 * settings["window"] + 2
    # A job ends after its last window. A slow first checkpoint makes disttrain put off the second one.
    steps = 4 * (settings["checkpoints"] + 2) * every
    common = {"megabytes": settings["megabytes"], "pass_seconds": settings["pass_seconds"], "steps": steps}
    # Like the default, the interval is a time. A snapshot between two checkpoints would slow down the steps that count
    # as undisturbed.
    ours = {"system": OURS, "save_seconds": settings["save_seconds"], "snapshot_steps": steps, **common}
    jobs = {client: Job(client=client, **ours) for client in CLIENTS}
    return {ASYNC_SAVE: Job(client=LOOP, system=BASELINE, save_steps=every, **common), **jobs}


def summarize(results: Results, megabytes: int) -> TargetResult | None:
    """Return the result of the worst client, or None until all jobs have run."""
    if results.keys() != {ASYNC_SAVE, *CLIENTS}:
        return None
    costs = {name: median(job["added_seconds"]) for name, job in results.items()}
    baseline = costs.pop(ASYNC_SAVE)
    worst = max(costs, key=costs.__getitem__)
    note = ", ".join(f"{client}: {seconds:.2f} s" for client, seconds in costs.items()) + "."
    late = [name for name, job in results.items() if median(job["bytes"]) < 0.95e6 * megabytes]
    if late:
        note += f" **Not valid**, because {', '.join(late)} did not write the state within one window."
    if baseline <= 0:
        note += " **Not valid**, because the cost of `async_save` is within the noise."
    value = costs[worst] / max(baseline, 0.001)
    return TargetResult(
        value=value, target=TARGET, met=is_met(value, TARGET) and baseline > 0 and not late,
        ours=f"{costs[worst]:.2f} s ({worst})", baseline=f"{baseline:.2f} s (`async_save`)",
        n=len(results[worst]["added_seconds"]), note=note, command="make bench NAME=checkpoint-cost",
    )  # fmt: skip


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--smoke", action="store_true", help="run tiny jobs, and record nothing")
    add_part_options(parser, plan_jobs(FULL_RUN))
    options = parser.parse_args()
    settings = FULL_RUN
    if options.smoke:
        settings = SMOKE_TEST
    parts = StoredParts(NAME, settings, options, is_full_run=not options.smoke)
    jobs = plan_jobs(settings)
    for name in parts.select(jobs):
        min_bytes = settings["megabytes"] * 10**6 // 100
        parts.store(name, time_checkpoints(jobs[name], settings["checkpoints"], settings["window"], min_bytes))
        print(f"{name}: {parts.results[name]}", flush=True)
    if result := summarize(parts.results, settings["megabytes"]):
        announce_result(NAME, result, is_full_run=not options.smoke, commit=parts.commits)


if __name__ == "__main__":
    main()
