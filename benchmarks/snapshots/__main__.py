"""Measures what snapshots cost in time and memory, and how long a restart from one takes."""

from __future__ import annotations

import argparse

from benchmarks.snapshots import pause, restart, step_time


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=("lora", "restart", "loop", "pause"), help="by default, all")
    parser.add_argument("--trials", type=int, default=restart.TRIALS, help="kills")
    parser.add_argument("--pairs", type=int, default=step_time.PAIRS, help="pairs of runs of the loop")
    parser.add_argument("--steps", type=int, default=step_time.STEPS, help="steps of the loop")
    parser.add_argument("--workload", choices=pause.WORKLOADS, default=pause.PACED, help="the program of `pause`")
    parser.add_argument("--snapshots", type=int, help="timed snapshots in each job of `pause`")
    parser.add_argument("--megabytes", type=int, help="another size of the state in `pause`, with random weights")
    parser.add_argument("--pass-seconds", type=float, help="another sleep in each pass of `pause`")
    parser.epilog = "Only a run with the default sizes is recorded."
    options = parser.parse_args()
    is_full_run = (options.trials, options.pairs, options.steps) == (restart.TRIALS, step_time.PAIRS, step_time.STEPS)
    if options.part in (None, "lora"):
        restart.measure_lora(is_full_run=is_full_run)
    if options.part in (None, "restart"):
        restart.measure_restarts(options.trials, is_full_run=is_full_run)
    if options.part in (None, "loop"):
        step_time.compare_steps(options.pairs, options.steps, is_full_run=is_full_run)
    if options.part in (None, "pause"):
        pause.compare_pauses(options.workload, options.snapshots, options.megabytes, options.pass_seconds)


if __name__ == "__main__":
    main()
