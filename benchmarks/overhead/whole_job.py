"""`whole_job_time`: a job without faults from its launch to its exit, against torchrun without periodic saves.

A short pair of each client shows which is the worst, and that client then runs the long pairs.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from statistics import median
from typing import Any

from benchmarks.checkout import compile_sources
from benchmarks.goodput.jobs import PASS_SECONDS
from benchmarks.overhead.jobs import CLIENTS, TASK, Job, time_whole_job
from benchmarks.scripts.parts import Results, StoredParts, add_part_options
from benchmarks.scripts.results import TargetResult, announce_result
from benchmarks.scripts.systems import BASELINE, OURS, order_pair
from benchmarks.targets import is_met
from dev.access import REPOSITORY

NAME, TARGET = "whole_job_time", "<= 1.015"
FULL_RUN = {"megabytes": 1000, "pass_seconds": PASS_SECONDS, "short_steps": 80, "long_steps": 1000}
SMOKE_TEST = {"megabytes": 8, "pass_seconds": 0.02, "short_steps": 20, "long_steps": 30}
SHORT_PAIRS = {f"short-{client}": client for client in CLIENTS}
LONG_PAIRS = ("long-1", "long-2", "long-3")
PAIRS = (*SHORT_PAIRS, *LONG_PAIRS)
Pair = Mapping[str, Any]


def run_pair(name: str, client: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Run a client with both systems."""
    steps, save_steps = settings["long_steps"], 0
    if name in SHORT_PAIRS:
        steps = settings["short_steps"]
        save_steps = steps // 2 + 1  # The job ends before the first checkpoint of the default interval.
    pair: dict[str, Any] = {"client": client, "steps": steps}
    for system in order_pair(PAIRS.index(name)):
        job = Job(
            client=client, system=system, megabytes=settings["megabytes"], pass_seconds=settings["pass_seconds"],
            steps=steps, save_steps=save_steps * (system == OURS),
        )  # fmt: skip
        pair[system] = time_whole_job(job)
    # A task orders its samples differently from the loop that is its baseline.
    if client != TASK and pair[OURS]["digest"] != pair[BASELINE]["digest"]:
        raise SystemExit(f"The jobs of {name} have ended with different weights: {pair}")
    return pair


def compute_ratio(pair: Pair) -> float:
    """Return disttrain's time divided by torchrun's."""
    return pair[OURS]["seconds"] / pair[BASELINE]["seconds"]


def compute_adjusted_ratio(pair: Pair) -> float:
    """Return the ratio if torchrun's arithmetic had been as fast as it was in the job of disttrain."""
    drift = pair[OURS]["update_seconds"] - pair[BASELINE]["update_seconds"]
    return pair[OURS]["seconds"] / (pair[BASELINE]["seconds"] + pair["steps"] * drift)


def choose_client(results: Results) -> str:
    """Return the client of the long pairs, which is that of the worst short pair."""
    if missing := [name for name in SHORT_PAIRS if name not in results]:
        raise SystemExit(f"The short pairs choose the client of the long ones, so run {', '.join(missing)} first.")
    return SHORT_PAIRS[max(SHORT_PAIRS, key=lambda name: compute_adjusted_ratio(results[name]))]


def summarize(results: Results) -> TargetResult | None:
    """Return the result of the long pairs that the worst client has run, or None if there are none."""
    pairs = [results[name] for name in LONG_PAIRS if name in results]
    pairs = [pair for pair in pairs if pair["client"] == choose_client(results)]
    if not pairs:
        return None
    value = median(map(compute_ratio, pairs))
    ours, baseline = (median(pair[system]["seconds"] for pair in pairs) for system in (OURS, BASELINE))
    ratios = ", ".join(f"{compute_ratio(pair):.3f}" for pair in pairs)
    short = ", ".join(f"{client} {compute_ratio(results[name]):.2f}" for name, client in SHORT_PAIRS.items())
    return TargetResult(
        value=value, target=TARGET, met=is_met(value, TARGET), n=len(pairs), command="make bench NAME=whole-job",
        ours=f"{ours:.0f} s ({pairs[0]['client']})", baseline=f"{baseline:.0f} s (torchrun without periodic saves)",
        note=f"The pairs have {ratios}. With the adjustment for drift, the median is "
        f"{median(map(compute_adjusted_ratio, pairs)):.3f}. The short pairs have: {short}.",
    )  # fmt: skip


def format_pair(name: str, pair: Pair) -> str:
    """Return a few lines that show where each job of a pair has spent its time."""
    lines = [f"{name} ({pair['client']}): {compute_ratio(pair):.3f}, adjusted {compute_adjusted_ratio(pair):.3f}"]
    for system in (OURS, BASELINE):
        job = pair[system]
        lines.append(
            f"{system}: {job['seconds']:.1f} s, with {job['start_seconds']:.1f} s until the end of the first step and "
            f"{job['exit_seconds']:.1f} s after the last; median step {1000 * job['median_step_seconds']:.1f} ms; "
            f"wrote {job['written_bytes'] / 1e6:.0f} MB and kept {job['stored_bytes'] / 1e6:.0f} MB"
        )
    return "\n  ".join(lines)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--smoke", action="store_true", help="run tiny jobs, and record nothing")
    add_part_options(parser, PAIRS)
    options = parser.parse_args()
    settings = FULL_RUN
    if options.smoke:
        settings = SMOKE_TEST
    compile_sources(REPOSITORY)
    parts = StoredParts(NAME, settings, options, is_full_run=not options.smoke)
    for name in parts.select(PAIRS):
        client = SHORT_PAIRS.get(name) or choose_client(parts.results)
        parts.store(name, run_pair(name, client, settings))
        print(format_pair(name, parts.results[name]), flush=True)
        if result := summarize(parts.results):
            announce_result(NAME, result, is_full_run=not options.smoke, commit=parts.commits)


if __name__ == "__main__":
    main()
